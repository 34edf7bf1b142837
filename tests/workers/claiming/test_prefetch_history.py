"""The history of a retained queue has the times of the handler, although it is prefetched."""

import pytest

from embedq import Delivery, Reject, RetryPolicy
from embedq.ipc.progress.times import TimesFile
from tests.workers.prefetching import BLOCKED, TOTAL, consumer, deterministic_sizes, env

__all__ = ["consumer", "deterministic_sizes", "env"]  # fixtures
HISTORY = "SELECT seq,attempt,started,ended FROM delivery WHERE ended IS NOT NULL"


@pytest.fixture(autouse=True)
def _retain(env):
    env.engine.declare("orders", {"retain_ms": 3_600_000})


@pytest.mark.parametrize("kind", ["thread", "task"])
@pytest.mark.parametrize("settled_by", ["consumer", "host"])
def test_history_has_the_times_of_each_call(env, monkeypatch, kind, settled_by):
    now, calls, leased = [env.engine.now_ms()], {}, []
    for backend in {env.engine, env.backend}:
        monkeypatch.setattr(backend, "now_ms", lambda: now[0])

    def thread(number: int, delivery: Delivery):
        leased.append(len(env.group.leases))
        if settled_by == "host":
            env.engine.peek(env.queue)
        started, now[0] = now[0], now[0] + 1 + number % 3
        calls[delivery.lease.seq, delivery.attempt] = (started, now[0])
        if number % 20 == 9:
            delivery.ack()
        elif number % 20 == 13:
            raise Reject("rejected")
        elif number % 20 == 17 and delivery.attempt == 1:
            raise ValueError(number)

    async def task(number: int, delivery: Delivery):
        thread(number, delivery)

    env.put(*[b"%d" % number for number in range(TOTAL)])
    env.consume(thread if kind == "thread" else task, concurrency=1, **env.prefetching)
    env.until(lambda: len(calls) == TOTAL + 3 and env.drained())
    rows = env.engine.store.query(lambda db: db.execute(HISTORY).fetchall())
    assert {row[:2]: row[2:] for row in rows} == calls
    assert max(leased) > 10


@pytest.mark.parametrize("env", ["remote"], indirect=True)
@pytest.mark.parametrize("offset_ms", [-3_600_000, 2**63])
def test_clock_of_a_client_cannot_move_a_call_outside_its_delivery(env, consumer, offset_ms):
    consumer.fails, before = BLOCKED + 1, env.engine.now_ms()
    env.backend._clock_offset_ms = offset_ms
    consumer.start_prefetched(retry=RetryPolicy(give_up_on=ValueError))
    consumer.finish()
    rows = env.engine.store.query(lambda db: db.execute(HISTORY).fetchall())
    assert len(rows) == TOTAL
    assert all(before <= started <= ended <= env.engine.now_ms() for *_, started, ended in rows)


@pytest.mark.parametrize("env", ["client"], indirect=True)
def test_outcome_is_committed_at_once_if_its_times_cannot_be_saved(consumer, monkeypatch):
    def disk_full(_):
        raise OSError("simulated")

    monkeypatch.setattr(TimesFile, "_create", disk_full)
    consumer.start_prefetched()
    assert consumer.leased[BLOCKED][0] == BLOCKED
