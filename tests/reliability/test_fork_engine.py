"""A forked child cannot use, block or corrupt the engine that it inherited."""

from __future__ import annotations

import os
import sqlite3
import sys
from contextlib import closing

import pytest

from embedq.broker.host import open_engine
from tests.platforms import needs
from tests.processes import TIMEOUT_S, line_of
from tests.storage.lock_contenders import program, read_json, run

pytestmark = [pytest.mark.reliability, pytest.mark.slow, needs("fork")]

_HOST = """
import json, os, sys, warnings
from embedq.broker.host import open_engine
from embedq.errors import EmbedqError, ForkedBroker
from embedq.message import draft

warnings.filterwarnings("ignore", ".* is multi-threaded", DeprecationWarning)

def line(**facts):
    print(json.dumps(facts), flush=True)

engine = open_engine(sys.argv[1], maintenance=len(sys.argv) > 2)
queue = engine.queue("orders")
group = engine.group(queue)
engine.put_many(queue, [b"x"] * 20)
held = engine.claim(group, 3)

def uses():
    yield "put", lambda: engine.put(queue, b"child")
    yield "put_many", lambda: engine.put_many(queue, [b"child"] * 5)
    yield "put_drafts", lambda: engine.put_drafts(queue, [draft(b"child", priority=1)])
    yield "claim", lambda: engine.claim(group)
    yield "ack", lambda: engine.ack(*held)
    yield "fail", lambda: engine.fail(held[0])
    yield "release", lambda: engine.release(held)
    yield "cancel", lambda: engine.cancel(queue, 10)
    yield "queue", lambda: engine.queue("new")
    yield "group", lambda: engine.group(queue, "new")
    yield "extend", lambda: engine.extend(held[0], 60)
    yield "peek", lambda: engine.peek(queue)

def error_codes():
    codes = {}
    for name, use in uses():
        try:
            use()
            codes[name] = "done"
        except EmbedqError as error:
            codes[name] = error.code
    return codes
"""

_CALLS_IN_CHILD = """
child = os.fork()
if child == 0:
    line(codes=error_codes())
    engine.close()
    sys.exit(0)  # run the full interpreter shutdown
line(status=os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
engine.ack(*held)
engine.put(queue, b"parent")
line(stored=queue.stored)
engine.close()
"""


@pytest.mark.parametrize("flags", [(), ("on",)], ids=["no maintenance", "maintenance"])
def test_child_calls_are_refused_and_the_parent_continues(tmp_path, flags):
    path = tmp_path / "q.db"
    with program(_HOST + _CALLS_IN_CHILD, path, *flags) as host:
        codes = read_json(host)["codes"]
        assert codes == dict.fromkeys(codes, "forked_broker")
        assert read_json(host) == {"status": 0}
        assert read_json(host) == {"stored": 18}
    with open_engine(path, maintenance=False) as engine:
        queue = engine.queue("orders")
        bodies = [lease.message.body for lease in engine.claim(engine.group(queue), 100)]
        assert bodies == [b"x"] * 17 + [b"parent"]


_OUTLIVES = """
child = os.fork()
if child == 0:
    sys.stdin.readline()
    codes = error_codes()
    engine.close()
    line(codes=codes)
    sys.exit(0)
line(child=child)
os.kill(os.getpid(), 9)
"""


def test_child_that_outlives_its_host_does_not_block_the_next_host(tmp_path):
    path = tmp_path / "q.db"
    with program(_HOST + _OUTLIVES, path) as host:
        assert read_json(host)["child"]
        assert host.wait(TIMEOUT_S) == -9
        with open_engine(path, maintenance=False) as engine:
            queue = engine.queue("orders")
            group = engine.group(queue)
            engine.put(queue, b"new host")
            print(file=host.stdin, flush=True)  # resume the child while the new host runs
            codes = read_json(host)["codes"]
            assert codes == dict.fromkeys(codes, "forked_broker")
            assert not line_of(host), "the child has ended"
            seqs = []
            while leases := engine.claim(group, 100):
                seqs += [lease.seq for lease in leases]
                engine.ack(*leases)
            assert len(set(seqs)) == len(seqs) == 21
            engine.put(queue, b"after the child")
    with closing(sqlite3.connect(path)) as database:
        assert database.execute("PRAGMA integrity_check").fetchone() == ("ok",)
        assert database.execute("SELECT body FROM msg").fetchall() == [(b"after the child",)]


_KEEPS_LOCKS = """
import ctypes
libc = ctypes.PyDLL(None)
sys.setswitchinterval(1000)
if libc.fork() == 0:  # skips the hooks that close the inherited locks
    libc.getchar()
    os._exit(0)
os.kill(os.getpid(), 9)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only on Linux")
def test_inherited_locks_of_an_unreaped_host_do_not_block_the_next_host(tmp_path):
    path = tmp_path / "q.db"
    with program(_HOST + _KEEPS_LOCKS, path) as host:
        assert os.waitid(os.P_PID, host.pid, os.WEXITED | os.WNOWAIT).si_status == 9
        try:
            with open_engine(path, maintenance=False) as engine:
                assert engine.admin.queues() == ["orders"]
        finally:
            print(file=host.stdin, flush=True)


_OWN = """
from pathlib import Path
child = os.fork()
if child == 0:
    own = open_engine(Path(sys.argv[1]).with_name("own.db"), maintenance=False)
    mine = own.queue("mine")
    own.put(mine, b"child")
    line(stored=mine.stored)
    own.close()
    sys.exit(0)
os.waitpid(child, 0)
line(stored=queue.stored)
engine.close()
"""


def test_child_can_open_its_own_engine(tmp_path):
    with program(_HOST + _OWN, tmp_path / "q.db") as host:
        assert read_json(host) == {"stored": 1}
        assert read_json(host) == {"stored": 20}


_BUSY = """
import threading
stop = threading.Event()
def noise():
    while not stop.is_set():
        engine.put(queue, b"noise")
threads = [threading.Thread(target=noise) for _ in range(3)]
for thread in threads:
    thread.start()
statuses = []
for _ in range(20):
    child = os.fork()
    if child == 0:
        codes = set(error_codes().values())
        os._exit(0 if codes == {"forked_broker"} else 1)
    statuses.append(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
stop.set()
for thread in threads:
    thread.join()
line(statuses=statuses)
engine.close()
"""


def test_fork_during_commits_does_not_deadlock_the_child(tmp_path):
    """Locks that other threads held at the fork are never released in the child."""
    result, _ = run(_HOST + _BUSY, tmp_path / "q.db")
    assert result == {"statuses": [0] * 20}
