"""A forked child harms neither the database nor the lock of its parent."""

import sqlite3
from contextlib import closing

import pytest

from embedq.support import fork
from tests.platforms import needs
from tests.storage import lock_contenders
from tests.storage.lock_contenders import OWNER, program, read_json, try_lock_in_subprocess

pytestmark = needs("fork")

_AWARE = """
import gc, sqlite3, threading, warnings, weakref
from embedq.support import fork

class Aware:
    def __init__(self, does=lambda: None):
        self.does = does
        self.calls = 0

    def forked_in_child(self):
        self.calls += 1
        self.does()
"""


def run(body, *arguments):
    return lock_contenders.run(OWNER + _AWARE + body, *arguments)


def test_hook_runs_once_in_the_child_only():
    output, _ = run("""
one, two = Aware(), Aware()
for obj in (one, two, one):
    fork.on_fork(obj)
code = in_child(lambda: sys.exit(f"{one.calls}{two.calls}" != "11"))
print(json.dumps([code, one.calls, two.calls]))
""")
    assert output == [0, 0, 0]


def test_hook_runs_in_a_grandchild():
    output, _ = run("""
one = Aware()
fork.on_fork(one)
code = in_child(lambda: sys.exit(in_child(lambda: sys.exit(one.calls != 2))))
print(json.dumps(code))
""")
    assert output == 0


def test_registering_does_not_keep_an_object_alive():
    output, _ = run("""
one = Aware()
gone = weakref.ref(one)
fork.on_fork(one)
del one
gc.collect()
print(json.dumps([gone() is None, in_child()]))
""")
    assert output == [True, 0]


def test_failing_hook_does_not_skip_the_others():
    output, errors = run("""
def fail():
    raise RuntimeError("on purpose")
first, last = Aware(fail), Aware()
fork.on_fork(first)
fork.on_fork(last)
print(json.dumps(in_child(lambda: sys.exit(last.calls != 1))))
""")
    assert output == 0
    assert "on purpose" in errors  # the failure is reported


def test_stale_reference_does_not_unregister_a_reused_id():
    class Aware:
        def forked_in_child(self):
            """Nothing to do."""

    obj = Aware()
    fork.on_fork(obj)
    stale = fork._registered[id(obj)]
    fork.on_fork(obj)
    stale.__callback__(stale)
    assert fork._registered[id(obj)]() is obj
    key = id(obj)
    del obj
    assert key not in fork._registered


def test_child_releases_the_locks_of_other_threads_and_keeps_its_own():
    output, _ = run("""
from embedq.support.locks import new_lock, new_rlock
warnings.simplefilter("ignore")  # Python 3.12 warns about forking with threads
plain, other, own = new_lock(), new_rlock(), new_rlock()
thread = threading.Thread(target=lambda: (plain.acquire(), other.acquire()))
thread.start()
thread.join()

def child():
    assert own._is_owned()
    assert plain.acquire(blocking=False) and other.acquire(blocking=False)
    assert fork.was_held_at_fork(plain) and not fork.was_held_at_fork(own)

with own:
    print(json.dumps(in_child(child)))
""")
    assert output == 0


def test_hooks_run_although_the_child_collects_unused_locks():
    output, errors = run("""
from embedq.support.locks import new_lock
one = Aware()
fork.on_fork(one)
gc.disable()
garbage = [new_lock() for _ in range(10_000)]
garbage.append(garbage)
del garbage
release_locks = fork._release_locks

def release_with_collections():
    gc.set_threshold(gc.get_count()[0] + 100)
    gc.enable()
    release_locks()

fork._release_locks = release_with_collections
print(json.dumps(in_child(lambda: sys.exit(one.calls != 1))))
""")
    assert output == 0, errors


def test_no_hook_is_installed_without_fork():
    output, _ = lock_contenders.run("""
import json, logging, os, random, threading
del os.register_at_fork
from embedq.support import fork
fork.on_fork(aware := type("Aware", (), {"forked_in_child": lambda self: None})())
fork.finish_before_fork(threading.current_thread())
print(json.dumps(fork._registered[id(aware)]() is aware))
""")
    assert output is True


@pytest.mark.parametrize("immortal", [True, False])
def test_immortal_object_is_not_finalized_at_exit(tmp_path, immortal):
    trace = tmp_path / "trace"
    trace.touch()
    run(
        """
class Dying:
    def __del__(self, path=sys.argv[1], write=os.write, open=os.open, flags=os.O_WRONLY):
        write(open(path, flags), b"destroyed")
obj = Dying()
obj.itself = obj
if sys.argv[2] == "True":
    fork.immortalise(obj)
print(json.dumps(None))
""",
        trace,
        immortal,
    )
    assert trace.read_text() == ("" if immortal else "destroyed")


# The parent forks during a transaction that has spilled to the WAL, and is in another one when the
# child exits. If the child closed its connection, the rollback would clear the shared WAL index.
_PARENT_WRITES = """
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
execute = connection.execute
execute("PRAGMA journal_mode=wal")
execute("PRAGMA wal_autocheckpoint=0")
execute("PRAGMA cache_size=5")
execute("CREATE TABLE msg (seq INTEGER PRIMARY KEY, body BLOB)")

def write(letter):
    execute("BEGIN")
    for seq in range(200):
        execute("INSERT OR REPLACE INTO msg VALUES (?, ?)", (seq, letter * 2000))

if sys.argv[2] == "immortal":
    guard = Aware(lambda: fork.immortalise(connection))
    fork.on_fork(guard)

write("a")
end, tell = os.pipe()
pid = os.fork()
if pid == 0:
    os.close(tell)
    os.read(end, 1)
    sys.exit(0)  # normal interpreter shutdown, which runs finalizers
execute("COMMIT")
write("b")
os.write(tell, b"x")
assert os.waitpid(pid, 0)[1] == 0, "the child failed"
try:
    seen = execute("SELECT count(*) FROM msg WHERE substr(body, 1, 1) = 'b'").fetchone()[0]
    execute("COMMIT")
    write("c")
    execute("COMMIT")
    execute("PRAGMA wal_checkpoint(TRUNCATE)")
    intact = execute("PRAGMA integrity_check").fetchone()[0]
except sqlite3.DatabaseError as error:
    print(json.dumps([str(error), 0]))
else:
    print(json.dumps([intact, seen]))
"""


def test_child_exit_leaves_the_parent_wal_intact(tmp_path):
    output, _ = run(_PARENT_WRITES, tmp_path / "shop.db", "immortal")
    assert output == ["ok", 200]
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        counted = connection.execute("SELECT count(*), min(substr(body, 1, 1)) FROM msg")
        assert counted.fetchone() == (200, "c")


@pytest.mark.slow
def test_harness_detects_a_child_that_closes_the_connection(tmp_path):
    output, _ = run(_PARENT_WRITES, tmp_path / "shop.db", "planted bug")
    assert output != ["ok", 200]


_HOST = """
lock = attempt()
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
connection.execute("PRAGMA journal_mode=wal")
connection.execute("CREATE TABLE msg (seq INTEGER PRIMARY KEY)")
guard = Aware(lambda: fork.immortalise(connection))
fork.on_fork(guard)

def put(count):
    for _ in range(count):
        connection.execute("INSERT INTO msg DEFAULT VALUES")

put(10)
codes = [in_child(lock.release) for _ in range(3)]
line(children=codes)
sys.stdin.readline()
put(10)
intact = connection.execute("PRAGMA integrity_check").fetchone()[0]
count = connection.execute("SELECT count(*) FROM msg").fetchone()[0]
connection.close()
lock.release()
line(intact=intact, count=count)
"""


@pytest.mark.slow
def test_parent_keeps_the_lock_after_its_children_exit(tmp_path):
    path = tmp_path / "shop.db"
    with program(OWNER + _AWARE + _HOST, path) as host:
        assert read_json(host)["code"] == "owner"
        assert read_json(host) == {"children": [0, 0, 0]}
        reported = try_lock_in_subprocess(path)
        assert (reported["code"], reported["pid"]) == ("store_in_use", host.pid)
        host.stdin.write("go on\n")
        host.stdin.flush()
        assert read_json(host) == {"intact": "ok", "count": 20}
    assert try_lock_in_subprocess(path)["previous"][0] is True
