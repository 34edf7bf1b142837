"""The retry schedule and batch collection shared by all pools."""

import pytest

from embedq.broker.state import Lease, Waiter
from embedq.errors import NoHost, StoreBusy, StoreClosed
from embedq.workers.calling.runner import Runner
from embedq.workers.claiming.claims import Backoff, Claimer
from embedq.workers.consumer.spec_factory import make_spec


@pytest.fixture
def runner(engine):
    spec = make_spec(lambda batch: None, queue="orders", batch=2, linger="1m")
    return Runner(engine, engine.group(engine.queue("orders")), spec)


@pytest.mark.parametrize(("error", "longest", "reports"), [(StoreBusy, 5, 12), (NoHost, 0.25, 3)])
def test_backoff_is_capped(runner, clock, error, longest, reports):
    backoff, delays = Backoff(runner), []
    for _ in range(12):
        delays.append(backoff.next_delay(error("unavailable"), closed=False))
        clock.advance(1)
    assert (delays[:2], max(delays)) == ([0.05, 0.1], longest)
    assert runner.backend.events.count("consumer_error") == reports


def test_retries_stop_on_a_permanent_error_and_are_limited_after_close(runner):
    assert Backoff(runner).next_delay(StoreClosed("closed"), closed=False) is None
    backoff = Backoff(runner)
    delays = [backoff.next_delay(StoreBusy("busy"), closed=True) for _ in range(11)]
    assert delays == [0.05] * 10 + [None]


def test_crash_suspect_claimed_during_linger_runs_alone(runner, engine, monkeypatch):
    queue = runner.group.queue
    engine.put(queue, b"healthy")
    monkeypatch.setattr(Lease, "is_suspect", property(lambda x: x.message.body == b"suspect"))
    settle_and_claim = engine.settle_and_claim

    def put_during_linger(*args, timeout, **options):
        if timeout is not None:
            engine.put(queue, b"suspect")
        return settle_and_claim(*args, timeout=timeout, **options)

    monkeypatch.setattr(engine, "settle_and_claim", put_during_linger)
    claimer = Claimer(
        runner, Waiter(), is_closed=lambda: False, close=pytest.fail, wait=pytest.fail
    )
    assert [lease.message.body for lease in claimer.claim_batch([], 2)] == [b"suspect"]
    (released,) = engine.claim(runner.group)
    assert (released.message.body, released.attempt) == (b"healthy", 1)
