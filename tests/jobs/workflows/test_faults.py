"""Failed and interrupted commits, and many workflows at once with a small ready index."""

import random
from dataclasses import replace

import pytest

from embedq import LIMITS, Broker, RetryPolicy, StorageError, StoreBusy, gather, sleep, wait_for
from embedq.storage.workflow_tracker import WorkflowTracker
from tests.processes import TIMEOUT_S


@pytest.fixture
def app(app, sandbox_storage):
    return app


def fail_once(monkeypatch, owner, name, error, when):
    """Raise `error` after the first call of a method that leaves `when()` true."""
    original = getattr(owner, name)

    def failing(*args):
        original(*args)
        if when():
            monkeypatch.setattr(owner, name, original)
            raise error

    monkeypatch.setattr(owner, name, failing)


def test_failed_suspension_stores_no_child(app, box, monkeypatch):
    child = app.job(lambda: 1, name="child")
    handle = app.job(lambda: gather("all", [child.call()]), name="parent").enqueue()
    tracker = app.backend.store.workflows
    fail_once(monkeypatch, WorkflowTracker, "flush", StorageError("bug"), lambda: tracker.queues)
    assert [each.outcome for each in box.run_until_idle()] == ["retry"]
    assert app.jobs.list(name="child") == []
    assert (handle.result(), len(app.jobs.list(name="child"))) == ([1], 1)


@pytest.mark.parametrize("key", [None, "k"])
def test_rolled_back_signal_does_not_resume_the_job(app, box, monkeypatch, key):
    handle = app.job(lambda: wait_for("ok"), name="job").using(ordering_key=key).enqueue()
    box.run_until_idle()
    tracker = app.backend.store.workflows
    fail_once(monkeypatch, WorkflowTracker, "flush", StoreBusy("busy"), lambda: tracker.resumed)
    with pytest.raises(StoreBusy):
        handle.signal("ok", 1)
    handle.signal("other")  # a commit that succeeds
    assert box.run_until_idle() == []
    handle.signal("ok", 2)
    assert handle.result() == 2


@pytest.mark.parametrize("key", [None, "k"])
def test_interruption_after_the_commit_does_not_lose_the_resumption(app, box, monkeypatch, key):
    handle = app.job(lambda: wait_for("ok"), name="job").using(ordering_key=key).enqueue()
    box.run_until_idle()
    store = app.backend.store
    fail_once(monkeypatch, store, "commit", KeyboardInterrupt(), lambda: store.workflows.resumed)
    with pytest.raises(KeyboardInterrupt):
        handle.signal("ok", 1)
    assert [each.outcome for each in box.run_until_idle()] == ["acked"]


@pytest.mark.slow
def test_concurrent_workflows_finish_with_an_index_that_holds_few_jobs(location):
    limits = replace(LIMITS, head_max=4, load_chunk=3)
    broker = Broker(location, durability="normal", limits=limits)
    rng, leaves = random.Random(1), []
    options = {"queue": "q", "concurrency": 4, "retry": RetryPolicy(max_attempts=1)}
    leaf = broker.job(lambda n, k: leaves.append((n, k)) or k, name="leaf", **options)

    @broker.job(**options)
    def parent(n: int) -> int:
        sleep("pause", n % 3 / 100)
        calls = [leaf.using(priority=k % 2).call(n, k) for k in range(3)]
        return sum(gather("all", calls)) + wait_for("extra", int)

    with broker:
        handles = [
            parent.using(
                priority=rng.choice([0, 0, 5]),
                ordering_key=rng.choice([None, None, "a", "b", str(n)]),
                delay=rng.choice([None, 0.01]),
            ).enqueue(n)
            for n in range(100)
        ]
        for n in rng.sample(range(100), 100):
            assert handles[n].signal("extra", n)
        assert [each.result(TIMEOUT_S) for each in handles] == [3 + n for n in range(100)]
    assert sorted(leaves) == [(n, k) for n in range(100) for k in range(3)]
