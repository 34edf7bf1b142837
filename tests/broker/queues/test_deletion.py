"""Deletion of a queue."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from embedq.broker.dead_letters import DeadLetterFilter
from embedq.broker.dispositions import AckWithResult
from embedq.broker.jobs.suspension import Children, Opening, WaitRequest
from embedq.broker.limits.options import parse_limits
from embedq.broker.puts.staging import PlainBodies
from embedq.broker.queues import deletion
from embedq.broker.queues.registry import DeclareGroupTask
from embedq.broker.waiting.join import join
from embedq.errors import GroupNotFound, QueueNotFound, StaleLease
from embedq.message import Draft, ErrorInfo, draft
from embedq.policy import QueuePolicy
from embedq.storage.ops import PutPlain
from embedq.storage.read.job_logs import LogChunk, LogLine, encode_lines
from embedq.storage.read.jobs import JobProgress, ScheduleDefinition
from embedq.storage.read.journal import StepError
from embedq.storage.read.timeline import StepFailure
from embedq.storage.staged import Part
from tests.broker.support import TIMEOUT_S, die, open_test_engine, plain, rows
from tests.polling import wait_until


def count(engine, table):
    return engine.store.query(lambda db: db.execute(f"SELECT count(*) FROM {table}").fetchone()[0])


def test_deletes_all_rows_of_the_queue_and_no_others(engine, queue, group):
    other = engine.group(engine.queue("other"))
    engine.admin.feed_register("orders", "spark")
    engine.admin.set_limits("orders", "default", parse_limits(concurrency_per_key=5))
    for each in (group, other):
        engine.put_drafts(each.queue, [draft(b"x", dedup_key=key) for key in "abc"])
        engine.reject(*engine.claim(each))
    held, kept = engine.claim(group), engine.claim(other)
    assert engine.admin.delete_queue("orders") == 3
    expected = {"queue": 1, "consumer_group": 1, "msg": 2, "delivery": 1, "dead": 1, "dedup": 3}
    assert {table: count(engine, table) for table in expected} == expected
    with pytest.raises(StaleLease):
        engine.ack(*held)
    engine.ack(*kept)
    engine.maintenance.run_once()
    stats = engine.admin.stats()
    assert (stats.trouble, stats.events["put"], len(stats.queues)) == (None, 6, 1)
    engine.queue("orders")
    assert "dead" not in engine.admin.queue_stats("orders").events


@pytest.mark.parametrize(
    "use",
    [
        lambda engine, queue: engine.put(queue, b"x"),
        lambda engine, queue: engine.put_many(queue, [b"x", b"y"]),
        lambda engine, queue: engine.put_drafts(queue, [draft(b"x", priority=1)]),
        lambda engine, queue: asyncio.run(engine.aput(queue, b"x")),
        lambda engine, queue: engine.group(queue),
        lambda engine, queue: engine.pause(queue),
        lambda engine, queue: engine.writer.run(DeclareGroupTask(engine, queue, "g", "auto")),
    ],
    ids=["put", "put_many", "put_drafts", "aput", "group", "pause", "concurrent group"],
)
def test_old_handle_raises(engine, queue, group, use):
    engine.admin.delete_queue("orders")
    engine.queue("orders")
    with pytest.raises(QueueNotFound):
        use(engine, queue)
    assert count(engine, "msg") == count(engine, "consumer_group") == 0


def test_waiting_calls_end(engine):
    queue = engine.queue("orders", QueuePolicy(max_length=1, when_full="block"))
    group = engine.group(queue)
    engine.put(queue, b"x")
    engine.claim(group)
    with ThreadPoolExecutor(3) as pool:
        claim = pool.submit(engine.wait_claim, group, 1, TIMEOUT_S)
        put = pool.submit(engine.put_drafts, queue, [draft(b"y")], TIMEOUT_S)
        joined = pool.submit(join, engine, None, TIMEOUT_S)
        wait_until(lambda: group.waiters and queue.blocked_puts and queue.joiners)
        engine.writer.run(deletion._DeleteQueueTask(engine, queue))
        assert isinstance(claim.exception(), GroupNotFound)
        assert isinstance(put.exception(), QueueNotFound)
        assert joined.exception() is None
    assert count(engine, "msg") == count(engine, "delivery") == 0


def test_inline_put_that_races_with_the_deletion_leaves_no_rows(engine, queue):
    engine.admin.delete_queue("orders")
    assert engine.writer.put(PutPlain(queue.id, 0, 0, [0, b""], 1), queue.put_applied)
    wait_until(lambda: count(engine, "msg") == 0)


def test_put_queued_behind_the_deletion_needs_no_second_commit(engine, queue, monkeypatch):
    late = [plain(engine, queue, b"x"), rows(engine, queue, draft(b"y", dedup_key="k"))]
    engine.admin.delete_queue("orders")
    monkeypatch.setattr(queue, "discard_put", lambda _: None)  # as if the host were killed
    for task in late:
        engine.writer.run(task)
        assert count(engine, "msg") == count(engine, "dedup") == 0


def test_id_is_not_reused_after_a_crash(path, clock):
    first = open_test_engine(path, clock)
    deleted = first.queue("orders")
    first.admin.delete_queue("orders")
    die(first)
    with open_test_engine(path, clock) as second:
        assert second.admin.queues() == []
        assert second.queue("other").id > deleted.id


def test_ids_are_reserved_without_a_placeholder(engine):
    for expected in (1, 2, 3):
        assert engine.queue("temporary").id == expected
        engine.admin.delete_queue("temporary")
        assert count(engine, "queue") == 0


def test_interruption_after_the_commit(engine, queue, group, monkeypatch):
    def interrupt(_):
        raise KeyboardInterrupt

    monkeypatch.setattr(deletion._DeleteQueueTask, "apply", interrupt)
    with pytest.raises(KeyboardInterrupt):
        engine.admin.delete_queue("orders")
    engine.queue("other")
    assert engine.admin.queues() == ["other"]


def all_rows(engine):
    """Return the rows of every table in the database, and the keys of `meta`."""
    execute = engine.store.connection.execute
    tables = execute("SELECT name FROM sqlite_schema WHERE type='table'").fetchall()
    rows = {name: execute(f"SELECT * FROM {name}").fetchall() for (name,) in tables}
    return rows | {"meta": [key for key, _ in rows["meta"]]}


def use_every_table(engine, clock, name):
    admin = engine.admin
    queue = engine.queue(name, QueuePolicy(retain_ms=60_000))
    admin.job_register(name)
    group = engine.group(queue)
    engine.put(queue, b"pruned")
    engine.ack(*engine.claim(group))
    clock.advance(61)
    engine.maintenance.run_once()  # records in `meta` what retention has deleted
    engine.put(queue, b"{}")
    engine.fail(*engine.claim(group), delay_s=0)
    engine.settle([(*engine.claim(group), AckWithResult(("job", b"1", engine.now_ms(), 0)))])
    engine.maintenance.run_once()  # the result expires, and the failure remains
    admin.feed_register(name, "spark")
    admin.set_limits(name, "default", parse_limits(rate="100/h", rate_per_key="100/h"))
    keys = [name + letter for letter in "abcdefg"]
    engine.put_drafts(queue, [Draft(b"{}", dedup_key=key, unique_key=key) for key in keys])
    leases = engine.claim(group, 6, 3600)
    for lease in leases:
        admin.job_start_step(name, lease.seq, lease.counter, "step")
        admin.job_save_step(name, lease.seq, lease.counter, "step", b"1")
        errors = [StepError("failed", 1, "caught", b"{}")]
        admin.job_save_step_errors(name, lease.seq, lease.counter, errors)
        failures = [StepFailure("plain", 1, engine.now_ms(), ErrorInfo("ValueError", "no"))]
        admin.job_save_step_failures(name, lease.seq, lease.counter, 1, failures)
        admin.job_save_progress(name, lease.seq, lease.counter, JobProgress(1))
        admin.job_save_logs([(lease.seq, LogChunk(1, 1, 0, 1, encode_lines([LogLine(1)])))])
    succeeded, redriven, failed, cancelled, retried, parent = leases
    admin.job_signal(parent.seq, "signal", b"1")
    children = Children([(name, draft(b""))], [0], [b"{}"])
    waits = [Opening(WaitRequest("all", "gather", None, 1), children)]
    admin.job_open_waits(name, parent.seq, parent.counter, waits, [], suspends=True)
    engine.settle([(succeeded, AckWithResult(("job", b"1", engine.now_ms(), 3_600_000)))])
    engine.reject(redriven)
    admin.redrive(name, DeadLetterFilter(), "test")
    engine.reject(failed)
    admin.job_cancel(cancelled.seq, force=True)
    engine.fail(retried, delay_s=3600)
    definition = ScheduleDefinition("job", name, "@daily", "UTC", "latest", "allow", draft(b"{}"))
    admin.schedule_declare(name, definition, engine.now_ms(), None)
    admin.schedule_run(name, "request")
    admin.schedule_run(name, "overlapping request")
    chunk = msgspec.msgpack.encode(PlainBodies(0, [b"{}"]))
    admin.stage_put(name, name, "published", 0, chunk)
    admin.stage_publish(name, name, 0, [Part("published", 1, 1)])
    admin.stage_put(name, name, "staged", 0, chunk)
    engine.history.save()


def test_no_table_keeps_a_row_of_the_queue(engine, clock):
    use_every_table(engine, clock, "other")
    before = all_rows(engine)
    use_every_table(engine, clock, "orders")
    used = all_rows(engine)
    # A new table must be filled by `use_every_table` or listed here.
    # The key of an outbox row must outlive its message.
    shared = {
        "failure_handler",
        "outbox_key",
        "outbox_report",
        "job_cancellation",
        "job_signature",
        "quota",
        "redaction",
        "session",
        "sqlite_sequence",
    }
    assert {table for table in used if len(used[table]) == len(before[table])} <= shared
    engine.admin.delete_queue("orders")
    after = all_rows(engine)
    assert set(after.pop("meta")) ^ set(before["meta"]) == {"deleted:queue", "deleted:group"}
    other = {0, engine.queue("other").id}  # 0 has the totals, which include deleted queues
    assert {row[0] for row in after.pop("queue_history")} == other
    assert after.pop("schedule") == used["schedule"]  # its next tick creates the queue again
    assert {table: len(rows) for table, rows in after.items()} == {
        table: len(before[table]) for table in after
    }
    for table in after.keys() - shared - {"queue", "consumer_group"}:  # these store counts
        assert after[table] == before[table], table


def test_recreated_queue_has_no_jobs_limits_or_keys(engine, clock):
    use_every_table(engine, clock, "orders")
    engine.admin.delete_queue("orders")
    queue = engine.group(engine.queue("orders")).queue
    key = "ordersg"
    (receipt,) = engine.put_drafts(queue, [Draft(b"text", dedup_key=key, unique_key=key)])
    assert not receipt.duplicate
    assert engine.admin.job_list(None, None, None, None, 9) == []
    assert engine.admin.limits("orders", "default") == []
