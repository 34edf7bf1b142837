"""A delivery exposes its message and is settled once, explicitly or by its context manager."""

import asyncio
import threading
from dataclasses import dataclass

import pytest

from embedq.broker.engine import Engine
from embedq.broker.settlement.delivery import CancelToken, Delivery
from embedq.broker.state import GroupState, QueueState
from embedq.clock import VirtualClock
from embedq.decisions import Reject, Retry
from embedq.errors import InvalidOption, InvalidPayload, StaleLease
from embedq.message import draft
from embedq.payload import encode
from embedq.policy import RetryPolicy

PLAIN = RetryPolicy(base="10s", jitter="none", give_up_on=LookupError)


@dataclass
class Order:
    number: int


@pytest.fixture
def delivery(engine: Engine, queue: QueueState, group: GroupState) -> Delivery[Order]:
    kind, body = encode(Order(7))
    engine.put_drafts(queue, [draft(body, kind, {"a": "b"}, priority=2, ordering_key="k")])
    (lease,) = engine.claim(group)
    return Delivery(engine, lease, Order, retry=PLAIN)


def again(engine: Engine, group: GroupState) -> list[int]:
    return [lease.attempt for lease in engine.claim(group)]


def test_properties(engine: Engine, delivery: Delivery[Order], clock: VirtualClock) -> None:
    assert delivery.body == Order(7)
    assert delivery.body is delivery.body
    assert (delivery.raw, delivery.kind) == (b'{"number":7}', 2)
    assert (delivery.queue, delivery.group, delivery.seq) == ("orders", "default", 1)
    assert delivery.id == engine.ids.encode(1)
    assert (delivery.headers, delivery.content_type) == ({"a": "b"}, "application/json")
    assert (delivery.priority, delivery.ordering_key) == (2, "k")
    assert (delivery.attempt, delivery.max_attempts, delivery.redelivered) == (1, 5, False)
    assert delivery.put_at.timestamp() == clock.time()
    clock.advance(3)
    assert delivery.age_s == 3
    assert delivery.lease_deadline == clock.monotonic() + 27
    assert delivery.id in repr(delivery)


def test_body_of_the_wrong_type_raises_on_access(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put(queue, b"\xff", 2)
    (lease,) = engine.claim(group)
    delivery: Delivery[Order] = Delivery(engine, lease, Order)
    assert delivery.raw == b"\xff"
    with pytest.raises(InvalidPayload):
        _ = delivery.body


def test_delivery_is_settled_once(queue: QueueState, delivery: Delivery[Order]) -> None:
    delivery.ack()
    assert delivery.settled
    assert queue.stored == 0
    for settle in (delivery.ack, delivery.nack, delivery.reject, delivery.release):
        with pytest.raises(StaleLease, match="already settled"):
            settle()


def test_expired_lease_raises_stale_lease(
    engine: Engine, delivery: Delivery[Order], clock: VirtualClock
) -> None:
    clock.advance(31)
    engine.expire_leases()
    with pytest.raises(StaleLease, match=delivery.id):
        delivery.ack()
    assert not delivery.settled
    with pytest.raises(StaleLease, match=delivery.id):
        delivery.extend("1m")


def test_settled_delivery_cannot_be_extended(delivery: Delivery[Order]) -> None:
    delivery.ack()
    for extend in (delivery.extend, lambda span: asyncio.run(delivery.aextend(span))):
        with pytest.raises(StaleLease, match=r"\(ack\)"):
            extend("1m")


def test_nack_without_a_delay_follows_the_policy(
    engine: Engine, group: GroupState, delivery: Delivery[Order], clock: VirtualClock
) -> None:
    delivery.nack(error="not yet")
    clock.advance(9)
    assert again(engine, group) == []
    clock.advance(1)
    assert again(engine, group) == [2]


def test_nack_with_a_delay_uses_it(
    engine: Engine, group: GroupState, delivery: Delivery[Order], clock: VirtualClock
) -> None:
    delivery.nack("1m")
    clock.advance(59)
    assert again(engine, group) == []
    clock.advance(1)
    assert again(engine, group) == [2]


def test_reject_release_and_extend(
    engine: Engine,
    queue: QueueState,
    group: GroupState,
    delivery: Delivery[Order],
    clock: VirtualClock,
) -> None:
    delivery.extend("5m")
    clock.advance(200)
    assert engine.expire_leases() == 0
    delivery.release()
    (lease,) = engine.claim(group)
    assert lease.attempt == 1
    Delivery(engine, lease).reject("no good")
    (dead,) = engine.store.dead(queue.id, 0, 9)
    assert (dead.reason, dead.detail) == ("rejected", "no good")


def test_leaving_a_block_acks_and_raising_nacks(
    engine: Engine,
    queue: QueueState,
    group: GroupState,
    delivery: Delivery[Order],
    clock: VirtualClock,
) -> None:
    with pytest.raises(ValueError, match="broken"), delivery:
        raise ValueError("broken")
    clock.advance(10)
    (lease,) = engine.claim(group)
    assert lease.attempt == 2
    last: Delivery[object] = Delivery(engine, lease)
    with last as second:
        assert second.attempt == 2
    assert queue.stored == 0


def test_block_does_not_settle_twice(queue: QueueState, delivery: Delivery[Order]) -> None:
    def late() -> None:
        with delivery:
            delivery.ack()
            raise ValueError("late")

    with pytest.raises(ValueError, match="late"):
        late()
    assert queue.stored == 0


def test_non_retryable_error_dead_letters_the_message(
    queue: QueueState, delivery: Delivery[Order]
) -> None:
    with pytest.raises(KeyError), delivery:
        raise KeyError("gone")
    assert queue.dead == 1


def test_retry_and_reject_do_not_propagate_from_a_block(
    engine: Engine,
    queue: QueueState,
    group: GroupState,
    delivery: Delivery[Order],
    clock: VirtualClock,
) -> None:
    with delivery:
        raise Retry("3s")
    clock.advance(3)
    (lease,) = engine.claim(group)
    with Delivery(engine, lease):
        raise Reject("enough")
    (dead,) = engine.store.dead(queue.id, 0, 9)
    assert dead.detail == "enough"


@pytest.mark.parametrize("end", [KeyboardInterrupt, SystemExit])
def test_program_exit_releases_the_message(
    engine: Engine, group: GroupState, delivery: Delivery[Order], end: type[BaseException]
) -> None:
    with pytest.raises(end), delivery:
        raise end
    assert again(engine, group) == [1]


def test_in_a_block_the_lease_is_renewed(
    engine: Engine, delivery: Delivery[Order], clock: VirtualClock
) -> None:
    with delivery:
        clock.advance(100)
        assert engine.expire_leases() == 0


def leave_block(delivery, style):
    async def main():
        async with delivery:
            pass

    if style == "async with":
        asyncio.run(main())
    else:
        with delivery:
            pass


def before_settlement(monkeypatch, action):
    for name in ("settle", "asettle"):
        original = getattr(Engine, name)

        def settle(*args, original=original):
            action()
            return original(*args)

        monkeypatch.setattr(Engine, name, settle)


@pytest.mark.parametrize("style", ["with", "async with"])
def test_lease_is_renewed_until_the_block_has_settled(engine, delivery, clock, monkeypatch, style):
    def pass_the_deadline():
        monkeypatch.undo()
        clock.advance(100)
        expired.append(engine.expire_leases())

    expired = []
    before_settlement(monkeypatch, pass_the_deadline)
    leave_block(delivery, style)
    assert expired == [0]


@pytest.mark.parametrize("style", ["with", "async with"])
def test_lease_expires_if_the_block_cannot_settle(engine, delivery, clock, monkeypatch, style):
    def fail():
        monkeypatch.undo()
        raise OSError("no commit")

    before_settlement(monkeypatch, fail)
    with pytest.raises(OSError, match="no commit"):
        leave_block(delivery, style)
    assert delivery.lease.liveness_check is None
    clock.advance(100)
    assert engine.expire_leases() == 1


def test_late_ack_raises_without_masking_another_error(
    engine: Engine, queue: QueueState, group: GroupState, delivery: Delivery[Order]
) -> None:
    def mine() -> None:
        with delivery:
            engine.settle_by_id(group, 1)
            raise ValueError("mine")

    with pytest.raises(ValueError, match="mine"):
        mine()
    engine.put(queue, b"x")
    (lease,) = engine.claim(group)
    with pytest.raises(StaleLease), Delivery(engine, lease):
        engine.settle_by_id(group, lease.seq)


def test_async_variants(
    engine: Engine,
    queue: QueueState,
    group: GroupState,
    delivery: Delivery[Order],
    clock: VirtualClock,
) -> None:
    async def main() -> None:
        await delivery.aextend("1m")
        await delivery.anack(0)
        clock.advance(0.001)
        (lease,) = engine.claim(group)
        await Delivery(engine, lease).arelease()
        (lease,) = engine.claim(group)
        with pytest.raises(ValueError, match="x"):
            async with Delivery(engine, lease):
                raise ValueError("x")
        (lease,) = engine.claim(group)
        async with Delivery(engine, lease):
            assert lease.attempt == 3
        engine.put(queue, b"x")
        await Delivery(engine, engine.claim(group)[0]).areject("no")
        engine.put(queue, b"x")
        await Delivery(engine, engine.claim(group)[0]).aack()

    asyncio.run(main())
    assert (queue.stored, queue.dead) == (0, 1)


def test_cancelled_coroutine_releases_the_message(
    engine: Engine, group: GroupState, delivery: Delivery[Order]
) -> None:
    async def main() -> None:
        entered = asyncio.Event()

        async def work() -> None:
            async with delivery:
                entered.set()
                await asyncio.Event().wait()

        task = asyncio.create_task(work())
        await entered.wait()
        task.cancel()
        await asyncio.wait([task])

    asyncio.run(main())
    assert again(engine, group) == [1]


@pytest.mark.parametrize(
    ("call", "argument"),
    [
        (lambda d: d.nack("soon"), "delay"),
        (lambda d: d.nack("400d"), "delay"),
        (lambda d: d.extend("13h"), "duration"),
        (lambda d: d.extend(0), "duration"),
        (lambda d: d.reject(3), "reason"),
    ],
    ids=["words", "too long", "long lease", "no lease", "number"],
)
def test_invalid_arguments_settle_nothing(delivery: Delivery[Order], call, argument: str) -> None:
    with pytest.raises(InvalidOption, match=argument.split("uration", maxsplit=1)[0]):
        call(delivery)
    delivery.ack()


def test_cancel_token_keeps_the_first_reason() -> None:
    token = CancelToken()
    assert not token
    assert not token.wait(0)
    thread = threading.Thread(target=token.wait)
    thread.start()
    token.set("drain")
    token.set("timeout")
    thread.join(20)
    assert not thread.is_alive()
    assert token.wait()
    assert (bool(token), token.reason) == (True, "drain")
    assert "drain" in repr(token)
