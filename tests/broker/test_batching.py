"""Bulk and background work: its commits, its due times and its interruption."""

import itertools

import pytest

from embedq import Broker
from embedq.broker import batching
from embedq.broker.core import StoreOnlyTask
from embedq.broker.dispositions import AckWithResult
from embedq.broker.limits.options import parse_limits
from embedq.broker.maintenance.purge import collect_settled
from embedq.broker.puts.staging import PlainBodies, encode_messages, put_through
from embedq.broker.queues.group_removal import RemoveGroupTask, remove_group
from embedq.message import Draft
from embedq.policy import QueuePolicy
from embedq.storage.inspect import check
from embedq.storage.ops import DeleteJobs, SaveStep, Stage
from embedq.storage.ops.bulk import EXPIRED_ROWS
from embedq.storage.salvage import salvage
from tests.broker.support import die, open_test_engine

DAY_S = 24 * 3600


@pytest.fixture
def small_batches(monkeypatch):
    monkeypatch.setattr(batching, "BATCH_ROWS", 2)
    monkeypatch.setattr(batching, "SCAN_ROWS", 4)


@pytest.fixture
def stored(storage, clock):
    """An engine on each kind of database."""
    with storage.database() as database, open_test_engine(database, clock) as engine:
        yield engine


def rows(engine, table, columns="*"):
    return engine.store.query(lambda db: db.execute(f"SELECT {columns} FROM {table}").fetchall())


def put_keys(engine, count, name="orders"):
    keys = [Draft(b"{}", dedup_key=str(n), dedup_window_ms=1_000) for n in range(count)]
    engine.put_drafts(engine.queue(name), keys)


def add_steps(engine, seqs, count=1):
    for seq, step in itertools.product(seqs, range(count)):
        engine.writer.run(StoreOnlyTask(SaveStep(seq, f"step{step}", 0, b"1")))


def finish_jobs(engine, name, count):
    engine.queue(name)
    engine.admin.job_register(name)
    put_keys(engine, count, name)
    leases = engine.claim(engine.group(engine.queue(name)), count)
    add_steps(engine, [lease.seq for lease in leases])
    result = AckWithResult(("job", b"1", engine.now_ms(), 3_600_000))
    engine.settle([(lease, result) for lease in leases])


def record_commits(engine, monkeypatch):
    """Return a list that receives the operations of each commit."""
    commits, commit = [], engine.store.commit
    monkeypatch.setattr(engine.store, "commit", lambda ops: (commits.append(ops), commit(ops)))
    return commits


@pytest.mark.usefixtures("small_batches")
def test_rows_are_deleted_when_they_expire(stored, clock):
    finish_jobs(stored, "orders", 5)
    queue = stored.queue("orders")
    stored.admin.set_limits("orders", "default", parse_limits(rate="100/h"))
    put_through(stored, queue, "task", 0, encode_messages(PlainBodies(0, [b"{}"])))
    stored.ack(*stored.claim(stored.group(queue)))
    tables = ("dedup", "rate_usage", "sink")
    for seconds, kept in [(61, tables[1:]), (2 * DAY_S, ())]:
        clock.advance(seconds)
        stored.maintenance.run_once()
        assert stored.maintenance.last_error is None
        assert tuple(table for table in tables if rows(stored, table)) == kept


def test_save_deletes_two_expired_intervals_of_the_job_history(stored, clock):
    for seconds in (60, 60, 60, 60, 60, DAY_S):
        clock.advance(seconds)
        finish_jobs(stored, "orders", 1)
        stored.history.save()
    assert rows(stored, "job_history", "step").count((60_000,)) == 5 - 2 + 1


def test_key_that_is_used_again_after_the_search_is_kept(stored, clock):
    put_keys(stored, 2)
    clock.advance(2)
    task = next(batching.delete_rows(stored, EXPIRED_ROWS[0], stored.now_ms()))
    put_keys(stored, 1)
    stored.writer.run(task)
    assert rows(stored, "dedup", "key") == [("0",)]


def test_pass_with_nothing_to_delete_makes_no_commit(engine, clock, monkeypatch):
    queue = engine.queue("kept", QueuePolicy(retain_ms=DAY_S * 1000))
    engine.put(queue, b"")
    engine.ack(*engine.claim(engine.group(queue)))
    clock.advance(61)
    engine.maintenance.run_once()  # saves the counts and the history
    commits = record_commits(engine, monkeypatch)
    clock.advance(61)
    engine.maintenance.run_once()
    assert commits == []


def test_lightly_used_host_releases_free_pages(engine, queue, path):
    engine.put_many(queue, [b"x" * 4_000] * 600)
    engine.store.checkpoint()
    full = path.stat().st_size
    engine.admin.purge("orders")
    for count, is_released in [(1_000, False), (1, True)]:
        for _ in range(4):
            engine.put_many(queue, [b""] * count)
            engine.maintenance.run_once()
        assert (path.stat().st_size < full / 2) == is_released


def test_due_time_outlives_the_host(path, clock):
    with open_test_engine(path, clock) as engine:
        clock.advance(60)
        engine.maintenance.run_once()
        put_keys(engine, 3)
    left = []
    for _ in range(3):
        with open_test_engine(path, clock) as engine:
            clock.advance(25)
            engine.maintenance.run_once()
            left.append(len(rows(engine, "dedup")))
    assert left == [3, 3, 0]


def test_clean_up_is_due_after_the_clock_was_set_back(engine, clock):
    clock.advance(61)
    engine.maintenance.run_once()
    clock.jump(-DAY_S)
    put_keys(engine, 1)
    clock.advance(2)
    engine.maintenance.run_once()
    assert rows(engine, "dedup") == []


@pytest.mark.slow
@pytest.mark.parametrize(("consumes", "left"), [(True, 0), (False, 3)])
def test_short_lived_host_cleans_up_unless_it_only_enqueues(path, clock, consumes, left):
    with open_test_engine(path, clock) as engine:
        put_keys(engine, 3)
    clock.advance(3_600)
    broker = Broker(path, clock=clock)
    broker.queue("orders").put(b"")
    if consumes:
        broker.queue("orders").get(timeout=20).ack()
    broker.stop()
    with open_test_engine(path, clock) as engine:
        assert len(rows(engine, "dedup")) == left


@pytest.mark.slow
def test_short_lived_consumer_releases_free_pages(path, clock):
    with open_test_engine(path, clock) as engine:
        engine.put_many(engine.queue("orders"), [b"x" * 4_000] * 600)
        engine.admin.purge("orders")
    full = path.stat().st_size
    broker = Broker(path, clock=clock)
    broker.queue("orders").put(b"")
    broker.queue("orders").get(timeout=20).ack()
    broker.stop()
    assert path.stat().st_size < full / 2


@pytest.mark.usefixtures("small_batches")
def test_next_host_continues_the_search_for_rows_of_purged_jobs(path, clock):
    with open_test_engine(path, clock) as engine:
        queue = engine.queue("orders")
        seqs = engine.put_many(queue, [b"{}"] * 6)
        add_steps(engine, seqs)
        engine.cancel(queue, seqs[-1])
    left = []
    for _ in range(2):
        with open_test_engine(path, clock) as engine:
            clock.advance(61)
            engine.maintenance.run_once()
            left.append(len(rows(engine, "job_step")))
    assert left == [6, 5]


@pytest.mark.usefixtures("small_batches")
def test_next_host_continues_to_delete_settled_messages(path, clock, monkeypatch):
    monkeypatch.setattr(batching, "BATCHES_PER_PASS", 2)
    with open_test_engine(path, clock) as engine:
        queue = engine.queue("orders", QueuePolicy(retain_ms=60_000))
        engine.put_many(queue, [b""] * 12)
        engine.ack(*engine.claim(engine.group(queue), 12))
        engine.queue("orders", QueuePolicy())
        engine.maintenance.run_once()
        assert queue.stored == 4
    with open_test_engine(path, clock) as engine:
        engine.maintenance.run_once()
        assert rows(engine, "msg") == []


@pytest.mark.usefixtures("small_batches")
def test_deliveries_below_a_floor_are_deleted_after_the_save(stored, clock):
    queue = stored.queue("orders")
    fast, slow = stored.group(queue), stored.group(queue, "slow")
    stored.put_many(queue, [b""] * 6)
    *settled, leased = stored.claim(fast, 6, lease_s=DAY_S)
    stored.ack(*settled)
    for _ in range(2):
        clock.advance(61)
        stored.maintenance.run_once()
    assert rows(stored, "delivery", "seq") == [(leased.seq,)]
    assert (len(stored.claim(fast, 9)), len(stored.claim(slow, 9))) == (0, 6)


@pytest.mark.usefixtures("small_batches")
def test_removed_group_leaves_no_delivery(stored, clock):
    queue = stored.queue("orders", QueuePolicy(retain_ms=DAY_S * 1000))
    kept, removed = stored.group(queue), stored.group(queue, "removed")
    stored.put_many(queue, [b""] * 9)
    stored.ack(*stored.claim(kept, 9))
    leases = stored.claim(removed, 9, lease_s=DAY_S)
    stored.ack(*leases[:4], *leases[6:])
    stored.fail(leases[4], delay_s=DAY_S)
    clock.advance(61)
    stored.maintenance.run_once()
    remove_group(stored, removed)
    assert rows(stored, "delivery", "grp") == [(kept.id,)] * 9


@pytest.mark.usefixtures("small_batches")
def test_job_with_many_steps_is_deleted_alone(stored, monkeypatch):
    finish_jobs(stored, "orders", 4)
    seqs = sorted(seq for (seq,) in rows(stored, "job", "seq"))
    add_steps(stored, seqs[:1], 4)
    commits = record_commits(stored, monkeypatch)
    stored.admin.delete_queue("orders")
    deleted = [op.seqs for ops in commits for op in ops if isinstance(op, DeleteJobs)]
    assert deleted == [seqs[:1], seqs[1:2], seqs[2:]]
    assert rows(stored, "job") == rows(stored, "job_step") == rows(stored, "dedup") == []


def test_result_that_is_stored_during_the_deletion_is_deleted(engine):
    finish_jobs(engine, "orders", 1)
    finish_jobs(engine, "other", 1)
    engine.put(engine.queue("orders"), b"{}")
    run = engine.writer.run

    def finish_one_more(task):
        if type(task).__name__ == "_DeleteQueueTask":
            finish_jobs(engine, "orders", 2)
        run(task)

    engine.writer.run = finish_one_more
    engine.admin.delete_queue("orders")
    assert rows(engine, "job", "queue") == [("other",)]
    assert len(rows(engine, "job_step")) == 1


class KilledError(Exception):
    pass


def kill_after(engine, commits):
    remaining, run = iter(range(commits)), engine.writer.run

    def run_until_killed(task):
        if next(remaining, None) is None:
            raise KilledError
        run(task)

    engine.writer.run = run_until_killed


def read_by_two_groups(engine, policy):
    """Return a group that has settled five messages and leased one. Another has settled all."""
    queue = engine.queue("orders", policy)
    kept, removed = engine.group(queue), engine.group(queue, "removed")
    engine.admin.set_limits("orders", "removed", parse_limits(rate="100/h"))
    engine.put_many(queue, [b""] * 7)
    engine.ack(*engine.claim(kept, 7))
    engine.ack(*engine.claim(removed, 6, lease_s=DAY_S)[:5])
    return removed


@pytest.mark.slow
@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("retain_ms", [100_000, None])
def test_group_removal_can_be_killed_before_any_commit(tmp_path, clock, retain_ms):
    for allowed in itertools.count():
        path = tmp_path / f"{allowed}.db"
        engine = open_test_engine(path, clock)
        group = read_by_two_groups(engine, QueuePolicy(retain_ms=retain_ms))
        clock.advance(61)
        engine.maintenance.run_once()  # saves the floors
        before = [rows(engine, table) for table in ("delivery", "rate_usage")]
        kill_after(engine, allowed)
        try:
            remove_group(engine, group)
            break
        except KilledError:
            after = [rows(engine, table) for table in ("delivery", "rate_usage")]
            assert group not in group.queue.groups or after == before
        finally:
            die(engine)
        assert not check(path).findings
        with open_test_engine(path, clock) as engine:
            for _ in range(2):
                clock.advance(61)
                engine.maintenance.run_once()
            left = [rows(engine, table) for table in ("msg", "delivery", "rate_usage")]
            assert any(left) == (allowed == 0)
            keys = [key for (key,) in rows(engine, "meta", "key") if key.startswith("removed")]
            assert keys == ["removed_name:1:removed"] * (allowed > 0)  # no put recreates the group
    assert allowed > 3


def test_salvage_does_not_recreate_a_group_whose_removal_was_killed(tmp_path, path, clock):
    engine = open_test_engine(path, clock)
    group = read_by_two_groups(engine, QueuePolicy(retain_ms=60_000))
    kill_after(engine, 1)
    with pytest.raises(KilledError):
        remove_group(engine, group)
    die(engine)
    salvage(path, tmp_path / "new.db")
    with open_test_engine(tmp_path / "new.db", clock) as engine:
        assert rows(engine, "consumer_group", "name") == [("default",)]


def test_retention_skips_a_group_that_is_removed_after_the_search(stored, clock):
    group = read_by_two_groups(stored, QueuePolicy(retain_ms=1_000))
    stored.admin.remove_group("orders", "default")
    stored.group(group.queue, "late", start="end")
    clock.advance(2)
    task = next(stored.maintenance._apply_retention())
    stored.writer.run(RemoveGroupTask(group))
    stored.writer.run(task)
    assert task.op.reached is None


def test_collection_skips_a_queue_that_is_deleted_after_the_search(stored):
    queue = read_by_two_groups(stored, QueuePolicy()).queue
    batches = collect_settled(stored, queue)
    task = next(batches)
    stored.admin.delete_queue("orders")
    stored.writer.run(task)
    assert list(batches) == []


@pytest.mark.usefixtures("small_batches")
def test_abort_deletes_only_the_chunks_of_its_tokens(stored):
    queue = stored.queue("orders")
    for token, number in itertools.product("ab", range(5)):
        stored.writer.run(StoreOnlyTask(Stage(queue.id, "sink", token, number, 1, 0, b"x")))
    assert stored.admin.stage_abort("sink", ["a"]) == 5
    assert rows(stored, "stage", "token") == [("b",)] * 5


def test_history_that_is_saved_in_parts_survives_a_failed_commit(engine, monkeypatch):
    monkeypatch.setattr(batching, "BATCH_QUEUES", 2)
    for name in "abcde":
        engine.put(engine.queue(name), b"")
    engine.history.sample()
    engine.history.end_save(engine.history.take_unsaved(), committed=False)
    commits = record_commits(engine, monkeypatch)
    engine.history.save()
    assert len(commits) == 3
    assert sorted(rows(engine, "queue_history WHERE step=60000", "put")) == [(1,)] * 5 + [(5,)]


@pytest.mark.slow
@pytest.mark.usefixtures("small_batches")
def test_deletion_can_be_killed_before_any_commit(tmp_path, clock):
    for allowed in itertools.count():
        path = tmp_path / f"{allowed}.db"
        engine = open_test_engine(path, clock)
        finish_jobs(engine, "orders", 5)
        finish_jobs(engine, "other", 1)
        kill_after(engine, allowed)
        try:
            engine.admin.delete_queue("orders")
            break
        except KilledError:
            pass
        finally:
            die(engine)
        with open_test_engine(path, clock) as engine:
            assert sorted(rows(engine, "job", "seq")) == sorted(rows(engine, "job_step", "seq"))
            engine.admin.delete_queue("orders")
            assert [len(rows(engine, table)) for table in ("job", "job_step", "dedup")] == [1] * 3
    assert allowed > 6
