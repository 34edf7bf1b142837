"""The search for the next deadline of a wait, and costs beside an open PostgreSQL snapshot."""

import random
from contextlib import closing, contextmanager

import pytest

import embedq
from embedq import Broker
from embedq.broker.host import open_engine
from embedq.storage import ops
from embedq.storage.postgres.connection import PostgresConnection
from embedq.storage.read.workflows import get_wait
from embedq.testing import Sandbox


@pytest.mark.parametrize("seed", range(3))
def test_each_wait_ends_at_its_deadline_whatever_the_clock_does(path, seed):
    choose, now, expected = random.Random(seed), 10_000, {}
    with open_engine(path, durability="normal", maintenance=False) as engine:
        store, tracker = engine.store, engine.store.workflows
        tracker.now_ms = lambda: now
        for seq in range(1, 300):
            now += choose.choice([0, 0, 0, 1, 2, 20, -15])
            expected[seq] = now + choose.choice([1, 1, 5, choose.randrange(1, 2000)])
            wait = ops.OpenWait(seq, "w", "signal", now, expected[seq], 0, "", [])
            store.commit([wait, ops.CheckWaits([wait])])
            if choose.random() < 0.3:
                del expected[ended := choose.choice(list(expected))]
                tracker.finish(get_wait(store.connection, ended, "w").id, ended, "done")
            if choose.random() < 0.01:
                tracker.reload()
            if tracker.next_due is not None and tracker.next_due <= now:
                store.commit([ops.ExpireWaits()])
                expected = {each: due for each, due in expected.items() if due > now}
                assert tracker.next_due == min(expected.values(), default=None)
            assert all(due > now for due in expected.values())
            rows = store.connection.execute("SELECT seq,deadline FROM job_wait WHERE state='open'")
            assert dict(rows) == expected


@contextmanager
def index_reads(broker):
    """Hold a snapshot. Yield a function that counts the index entries which a call reads."""
    engine = broker.holder.backend
    query = (
        "SELECT CAST(sum(idx_tup_read) AS BIGINT) FROM pg_stat_user_indexes "
        "WHERE schemaname=current_schema()"
    )

    def read_total(db):
        db.execute("SELECT pg_stat_force_next_flush()").fetchall()
        return db.execute(query).fetchone()[0]

    def total():
        return engine.store._query_writer(read_total)

    def count(call):
        before = total()
        call()
        return total() - before

    with closing(PostgresConnection(engine.store.connection.url)) as dump:
        dump.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        dump.execute("SELECT 1").fetchall()
        yield count


def signalled(broker, sandbox):
    def job():
        embedq.wait_for("go", timeout="30d")
        embedq.sleep("pause", 1)

    def run():
        handle = declared.enqueue()
        sandbox.run_until_idle()
        handle.signal("go")
        handle.result()

    declared = broker.job(job, name="job")
    return run


def debounced(broker, _):
    job, keys = broker.job(lambda: None, name="job"), map(str, range(1000))

    def run():
        job.using(unique_key="key", debounce=1).enqueue()
        job.using(unique_key="key", debounce=1).enqueue().result()
        job.using(unique_key=next(keys), debounce=1).enqueue().result()

    return run


@pytest.mark.slow
@pytest.mark.parametrize("storage", ["postgres"], indirect=True)
@pytest.mark.parametrize("scenario", [signalled, debounced])
def test_cost_does_not_grow_while_a_snapshot_is_open(sandbox_storage, scenario):
    with Sandbox() as sandbox:
        broker = Broker("app.db")
        run = scenario(broker, sandbox)
        run()
        with index_reads(broker) as count:
            counts = [count(run) for _ in range(40)]
    # A pool's connection reports its counts late, which adds to some of these.
    assert 0 < min(counts[30:]) <= min(counts[5:15]) + 10, counts
