"""Unique keys that end when a job starts, and unique keys of redriven jobs."""

import pytest

from embedq import (
    Broker,
    InvalidOption,
    QueueFull,
    Reject,
    RetryPolicy,
    UniqueKeyHeld,
    current_job,
)
from embedq.cli.exits import Exit
from embedq.testing import Sandbox
from tests.cli.conftest import Command


def settle(amount: int) -> int:
    if amount < 0:
        raise Reject("negative amount")
    return amount


def fail(broker, *keys, **options):
    """Return the job and one failed call for each key."""
    job, handles = broker.job(settle, name="settle", **options), []
    queue = broker.queue("settle")
    for key in keys:
        handles.append(job.using(unique_key=key).enqueue(-1))
        queue.get(timeout=0).reject("failed")
    return job, handles


def states(handles):
    return [handle.status().state for handle in handles]


def test_redrive_skips_calls_whose_key_is_held_and_moves_the_others(idle):
    job, failed = fail(idle, "a", "b", "b", "c")
    holder, dead, events = job.using(unique_key="a").enqueue(1), idle.queue("settle").dead, []
    idle.on("redrive_skipped", events.append)
    with pytest.raises(UniqueKeyHeld) as caught:
        dead.redrive(failed[0].id, failed[3].id, strict=True)
    details = {"skipped": 1, "redriven": 1, "id": failed[0].id, "holder": holder.id}
    assert caught.value.details == details
    assert len(dead.redrive(all=True)) == 1
    assert states(failed) == ["failed", "queued", "failed", "queued"]
    idle.backend.events.flush()
    assert [event.fields["count"] for event in events] == [1, 2]
    (skipped,) = dead.redrive(failed[0].id)
    assert (skipped.id, skipped.duplicate, failed[0].status().state) == (holder.id, True, "failed")
    holder.cancel()
    (receipt,) = dead.redrive(failed[0].id)
    assert job.using(unique_key="a").enqueue(2).id == receipt.id


@pytest.mark.parametrize(("keys", "has_totals"), [(["a"], False), (["a", "b"], True)])
def test_redrive_error_has_totals_only_for_several_calls(idle, keys, has_totals):
    job, _ = fail(idle, *keys)
    job.using(unique_key="a").enqueue(1)
    with pytest.raises(UniqueKeyHeld) as caught:
        idle.queue("settle").dead.redrive(all=True, strict=True)
    assert ("1 skipped" in caught.value.message) is has_totals


def test_edited_call_respects_and_keeps_its_key(idle):
    job, (failed,) = fail(idle, "a")
    unique, dead = job.using(unique_key="a"), idle.queue("settle").dead
    holder, body = unique.enqueue(1), b'{"job":"settle","args":[5]}'
    with pytest.raises(UniqueKeyHeld):
        dead.redrive_edited(failed.id, body)
    assert failed.status().args == [-1]
    holder.cancel()
    receipt = dead.redrive_edited(failed.id, body)
    assert unique.enqueue(2).id == receipt.id


def test_edited_call_gets_the_limit_key_of_its_new_arguments():
    with Sandbox() as sandbox:
        broker = Broker("app.db")
        job = broker.job(settle, name="settle", rate_per_key="1/h", limit_key=str)
        failed, _ = job.enqueue(-1), job.enqueue(5)
        sandbox.advance("1h")
        job.enqueue(5)
        broker.queue("settle").dead.redrive_edited(failed.id, b'{"job":"settle","args":[5]}')
        assert [len(sandbox.advance(each)) for each in (0, "1h")] == [1, 1]


def test_command_reports_skipped_calls(idle, path):
    job, failed = fail(idle, "a", "b")
    job.using(unique_key="a").enqueue(1)
    idle.wait_until_served()
    assert Command(path).error("dead", "redrive", "settle", "--all", "--strict")[0] == Exit.STORE
    assert states(failed) == ["failed", "queued"]
    done = Command(path)("dead", "redrive", "settle", "--all")
    assert "0 dead letters redriven" in done.stdout
    assert "skipped 1 job" in done.stderr


@pytest.mark.parametrize("until", ["start", "finish"])
def test_job_enqueues_its_successor_once(until):
    with Sandbox() as sandbox:
        broker, finished = Broker("app.db"), []

        @broker.job(retry=RetryPolicy(base=1))
        def poll():
            unique.using(delay="1h").enqueue()
            if current_job().attempt == 1:
                raise OSError
            finished.append(current_job().id)

        unique = poll.using(unique_key="feed", unique_until=until)
        assert [unique.enqueue().duplicate for _ in range(2)] == [False, True]
        sandbox.advance("210m")
        assert len(finished) == 4
        assert unique.enqueue().duplicate


@pytest.mark.parametrize(
    "options", [{"unique_until": "start"}, {"unique_key": "a", "unique_until": "end"}]
)
def test_invalid_unique_until(idle, options):
    with pytest.raises(InvalidOption) as caught:
        idle.job(settle).using(**options)
    assert caught.value.details["argument"] == "unique_until"


@pytest.mark.parametrize("when_full", ["drop_oldest", "reject", "block"])
@pytest.mark.parametrize("options", [{}, {"debounce": "1h"}])
def test_duplicate_needs_no_capacity(location, when_full, options):
    broker = Broker(location, durability="normal")
    try:
        broker.queue("settle", max_length=2, when_full=when_full)
        job = broker.job(settle, name="settle")
        unique = job.using(unique_key="a", **options)
        oldest, holder = job.enqueue(1), unique.enqueue(2)
        assert unique.enqueue(3).id == holder.id
        assert (oldest.status().state, holder.status().args) == ("queued", [3 if options else 2])
        if when_full == "reject":
            with pytest.raises(QueueFull):
                unique.using(unique_key="b").enqueue(4)
    finally:
        broker.stop()


@pytest.mark.parametrize("options", [{}, {"debounce": "1h"}])
def test_batch_does_not_drop_the_holder_of_its_key(location, options):
    broker = Broker(location, durability="normal")
    try:
        broker.queue("settle", max_length=2, when_full="drop_oldest")
        job = broker.job(settle, name="settle")
        unique = job.using(unique_key="a", **options)
        unique.enqueue(1)
        job.enqueue(2)
        broker.jobs.enqueue_many([unique.call(3), job.call(4)])
        kept = [each.args for each in broker.jobs.list() if not each.finished]
        assert kept == [[4], [3 if options else 1]]
    finally:
        broker.stop()
