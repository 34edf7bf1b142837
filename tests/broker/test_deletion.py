"""Deletion of a queue."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from embedq.broker import deletion
from embedq.broker.join import join
from embedq.broker.limits.options import parse_limits
from embedq.broker.registry import DeclareGroupTask
from embedq.errors import GroupNotFound, QueueNotFound, StaleLease
from embedq.message import draft
from embedq.policy import QueuePolicy
from embedq.storage.ops import PutPlain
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
    assert count(engine, "meta WHERE key LIKE 'held:%' OR key LIKE 'limits:%'") == 0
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
