"""Files of format 1, and files written by release 0.1.0 (format 2), open without loss.

`version_1.sql` is a dump with every kind of message, deliveries and a dead letter.
"""

from __future__ import annotations

import json
import os
import signal
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from embedq import Broker
from embedq.broker.host import open_engine
from embedq.clock import VirtualClock
from embedq.errors import SchemaTooNew, StoreFull
from embedq.storage import schema
from embedq.storage.inspect import check
from embedq.storage.salvage import salvage
from embedq.storage.sqlite import open_store
from embedq.storage.staged import Part
from tests.processes import TIMEOUT_S, kill
from tests.storage.sample_store import DUMP, version_of


@pytest.fixture
def old(tmp_path: Path) -> Path:
    path = tmp_path / "old.db"
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.executescript(DUMP.read_text(encoding="utf-8"))
        connection.execute("PRAGMA journal_mode=WAL")
    path.chmod(0o600)
    return path


def contents(path: Path) -> dict[str, list[tuple]]:
    """Return the tables and columns of format 1."""
    found = {}
    with (
        schema.empty_database(1) as first,
        closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as connection,
    ):
        for table in set(schema.FIRST_TABLES) - {"meta"}:
            columns = ",".join(row[1] for row in first.execute(f"PRAGMA table_info({table})"))
            found[table] = connection.execute(f"SELECT {columns} FROM {table}").fetchall()
    return found


def test_format_1_is_migrated_once_with_every_row(old: Path) -> None:
    before = contents(old)
    assert version_of(old) == 1
    for _ in range(2):
        open_store(old).close(clean=True)
        assert version_of(old) == schema.VERSION
        assert contents(old) == before
    assert check(old).findings == []


def test_format_1_messages_are_delivered(old: Path) -> None:
    with open_engine(old, clock=VirtualClock(), maintenance=False) as engine:
        queue = engine.queues["orders"]
        bodies = [lease.message.body for lease in engine.claim(queue.groups[0], 99)]
    assert {f"plain {n}".encode() for n in range(2, 12)} <= set(bodies)


def test_format_1_can_be_checked_and_salvaged_without_migration(old: Path, tmp_path: Path) -> None:
    assert check(old).findings == []
    assert version_of(old) == 1
    new = tmp_path / "new.db"
    salvaged = salvage(old, new)
    assert salvaged.whole
    assert contents(new)["msg"] == contents(old)["msg"]
    assert version_of(new) == schema.VERSION


@pytest.mark.slow
def test_kill_during_migration_leaves_format_1_intact(
    old: Path,
) -> None:
    before = contents(old)
    died = subprocess.run([sys.executable, "-c", KILLED, str(old)], check=False, timeout=60)
    assert died.returncode == -signal.SIGKILL
    assert version_of(old) == 1
    assert contents(old) == before
    open_store(old).close(clean=True)
    assert (version_of(old), contents(old)) == (schema.VERSION, before)


#: Kills itself before the migration commits.
KILLED = """
import os, signal, sys
from embedq.storage import schema
from embedq.storage import sqlite

def killed(database):
    schema.MIGRATIONS[1].run(database.conn)
    os.kill(os.getpid(), signal.SIGKILL)

schema.migrate.__defaults__ = ((schema.MIGRATIONS[0], killed),)
sqlite.open_store(sys.argv[1])
"""


@pytest.mark.slow
def test_concurrent_opens_of_format_1_lose_nothing(old: Path) -> None:
    start, go = os.pipe()
    command = [sys.executable, "-c", CONTENDER, str(old)]
    with ExitStack() as stack:
        programs = []
        for _ in range(4):
            program = subprocess.Popen(command, stdin=start, stdout=subprocess.PIPE)
            stack.callback(kill, program)
            programs.append(program)
        os.close(start)
        os.close(go)
        ids = [id for each in programs for id in each.communicate(timeout=TIMEOUT_S)[0].split()]
    assert [each.returncode for each in programs] == [0] * 4
    assert len(set(ids)) == 40
    assert version_of(old) == schema.VERSION
    with closing(sqlite3.connect(old)) as connection:
        found = "SELECT count(*) FROM msg JOIN queue ON queue.id = queue WHERE name = 'many'"
        assert connection.execute(found).fetchone() == (40,)
    assert check(old).findings == []


#: The first process becomes the host and migrates; the others become clients.
CONTENDER = """
import sys
from embedq import Broker

broker = Broker(sys.argv[1])
sys.stdin.read()
with broker:
    for _ in range(10):
        print(broker.queue("many").put(b"x").id)
"""


def test_format_1_reader_rejects_a_migrated_file(
    old: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_store(old).close(clean=True)
    message = f"schema version {schema.VERSION}; this embedq reads versions up to 1"
    monkeypatch.setattr(schema, "VERSION", 1)
    with pytest.raises(SchemaTooNew, match=message):
        open_store(old)


WRITE_EVERY_TABLE = """
import os, signal, sys
from embedq import ErrorInfo, QueuePolicy
from embedq.broker.chunks import PlainBodies, encode
from embedq.broker.host import open_engine
from embedq.clock import VirtualClock
from embedq.message import draft
from embedq.storage.staged import Part

engine = open_engine(sys.argv[1], clock=VirtualClock(), upkeep=False)
queue = engine.queue("q", QueuePolicy(retain_ms=3_600_000))
group = engine.group(queue)
engine.put_many(queue, [b"acked", b"dead", b"retry", b"leased"])
acked, dead, retry, _ = engine.claim(group, 4)
engine.ack(acked)
engine.reject(dead, "invalid")
engine.fail(retry, ErrorInfo("ValueError", "no"), 5)
engine.put_drafts(queue, [
    draft(b"options", priority=9, ordering_key="k", dedup_key="d", headers={"a": "b"}),
    draft(b"delayed", available_at_ms=engine.now_ms() + 5000),
])
engine.office.stage_put("q", "sink", "one", 0, encode(PlainBodies(0, [b"published"])))
engine.office.stage_publish("q", "sink", 0, [Part("one", 1, 1)])
engine.office.stage_put("q", "sink", "two", 0, encode(PlainBodies(0, [b"staged"])))
if sys.argv[2] == "kill":
    os.kill(os.getpid(), signal.SIGKILL)
engine.close()
"""


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["close", "kill"])
def test_file_written_by_the_release_opens_complete(path, clock, released_env, ending):
    command = [sys.executable, "-c", WRITE_EVERY_TABLE, path, ending]
    done = subprocess.run(command, cwd=path.parent, env=released_env, check=False, timeout=120)
    assert done.returncode == (-signal.SIGKILL if ending == "kill" else 0)
    before = contents(path)
    assert version_of(path) == 2
    assert all(before.values())
    store = open_store(path)
    assert (store.previous.clean, store.previous.epoch) == (ending == "close", 1)
    store.close(clean=True)
    assert contents(path) == before
    assert check(path).findings == []

    clock.advance(60)
    with open_engine(path, clock=clock, maintenance=False) as engine:
        queue, received = engine.queue("q"), []
        assert engine.store.sink(queue.id, "sink").batch == 0
        engine.admin.stage_publish("q", "sink", 1, [Part("two", 1, 1)])
        while leases := engine.claim(engine.group(queue)):
            received += [lease.message.body for lease in leases]
            engine.ack(*leases)
    assert sorted(received) == b"delayed leased options published retry staged".split()
    with Broker(path) as broker:
        assert [letter.reason for letter in broker.queue("q").dead.list()] == ["rejected"]


def test_failed_migration_keeps_the_evidence_of_a_reboot(old, monkeypatch):
    record = {"pid": 7, "started_ms": 0, "clean": False, "epoch": 1, "boot_id": "earlier"}
    Path(f"{old}.lock").write_text(json.dumps(record), encoding="utf-8")
    Path(f"{old}.lock").chmod(0o600)
    with monkeypatch.context() as patch:
        patch.setattr(schema, "migrate", Mock(side_effect=StoreFull("the disk is full")))
        with pytest.raises(StoreFull):
            open_store(old)
    with open_engine(old, maintenance=False) as engine:
        assert engine.store.previous.pid == 7
        assert engine.maintenance.verifier is not None
