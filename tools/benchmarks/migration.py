"""The first start on a database of format 2 with one million waiting jobs and as many results."""

import sqlite3
from contextlib import closing
from functools import partial
from time import perf_counter, time
from zlib import crc32

from benchmarks.measure import Case, Run
from embedq import Broker, QueuePolicy
from embedq.storage import format2, schema

_CALL = b'{"job":"bench","args":["%s"]}' % (b"x" * 100)
#: Finished jobs have the seqs up to `count`, and waiting jobs the following ones.
_ROWS = """
CREATE TEMP TABLE n AS
  WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i+1 FROM n WHERE i<:count) SELECT i FROM n;
INSERT INTO meta VALUES
  ('store_key',randomblob(16)),('clean',1),('seq_reserved',2*:count),('jobs:bench',1);
INSERT INTO queue VALUES (1,'bench',:policy,0,0,:count,0,2*:count);
INSERT INTO consumer_group VALUES (1,1,'default',:count,0);
INSERT INTO job SELECT
  i,'succeeded','bench','bench',:now,:now,:now,:now+86400000,1,0,NULL,:crc,NULL,:call,:call FROM n;
INSERT INTO msg(seq,queue,put_at,kind,crc,body) SELECT :count+i,1,:now,0,:crc,:call FROM n;
INSERT INTO job_key SELECT :count+i,1,:prefix||i FROM n WHERE :keys
"""


def _create(run: Run, count: int, *, keys: bool) -> None:
    values = {"count": count, "now": round(1000 * time()), "call": _CALL, "crc": crc32(_CALL)}
    values.update(policy=QueuePolicy().encode().decode(), prefix=format2.UNIQUE_PREFIX, keys=keys)
    run.path.touch(0o600)
    with (
        schema.empty_database(format2.VERSION, jobs=True) as empty,
        closing(sqlite3.connect(run.path)) as db,
    ):
        empty.backup(db)
        with db:
            for statement in _ROWS.split(";"):
                db.execute(statement, values)
        db.execute("PRAGMA journal_mode=WAL")


def _start_ms(run: Run, count: int) -> float:
    started = perf_counter()
    with Broker(run.path) as broker:
        elapsed = perf_counter() - started
        if broker.queue("bench").stats().stored != count:
            raise RuntimeError(f"the queue does not have its {count} messages after the migration")
    return 1000 * elapsed


def migrate(label: str, run: Run, *, keys: bool) -> dict[str, float]:
    """Time the start that migrates the database, and the next start."""
    count = run.count(1_000_000)
    _create(run, count, keys=keys)
    with Broker(run.folder / "other.db"):  # excludes the imports from the measurement
        pass
    return {label: _start_ms(run, count), f"{label}, next start": _start_ms(run, count)}


_LABELS = {"migration ms": False, "migration with unique keys ms": True}
CASES: dict[str, Case] = {
    label: partial(migrate, label, keys=keys) for label, keys in _LABELS.items()
}
RATIOS = [(label, f"{label}, next start") for label in _LABELS]
