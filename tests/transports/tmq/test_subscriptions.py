"""Delivery to slow, disconnected and late members, using fakes instead of sockets."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from embedq.net import ACK, RELEASED, Nack, Rejected
from embedq.net.timers import Timer
from embedq_transports.tmq.frames import LITTLE, TMQ_LIMITS, Frame, encode_frame
from embedq_transports.tmq.options import ListenerConfig
from embedq_transports.tmq.payloads import QueueOptions, QueueStatus
from embedq_transports.tmq.subscriptions import Channel, PendingAcks, Queue


class Subscription:
    """A fake broker subscription."""

    def __init__(self, deliver: Callable[[Any], object], window: int) -> None:
        self.deliver = deliver
        self.window = window
        self.is_open = True

    def close(self) -> None:
        self.is_open = False


class Site:
    """A fake listener with a manual clock and event loop."""

    is_draining = False
    protocol, peer = "tmq", "listener"

    def __init__(self) -> None:
        self.broker = self
        self.time = 0.0
        self.timers: list[Timer] = []
        self.turns: list[Callable[[], object]] = []
        self.subscriptions: list[Subscription] = []

    def subscribe(self, _queue: str, deliver: Any, *, window: int, **_: object) -> Subscription:
        self.subscriptions.append(Subscription(deliver, window))
        return self.subscriptions[-1]

    def share(self, make: Callable[[], Any]) -> Any:
        return make()

    def now(self) -> float:
        return self.time

    def later(self, seconds: float, call: Callable[[], object]) -> Timer:
        self.timers.append(Timer(self.time + seconds, call))
        return self.timers[-1]

    def soon(self, call: Callable[[], object]) -> None:
        self.turns.append(call)

    def turn(self) -> None:
        turns, self.turns = self.turns, []
        for call in turns:
            call()

    def advance(self, seconds: float) -> None:
        self.time += seconds
        due = [timer for timer in self.timers if timer.at <= self.time]
        self.timers = [timer for timer in self.timers if timer.at > self.time]
        for timer in due:
            if timer.call is not None:
                timer.call()


class Delivery:
    """A leased message."""

    priority = seq = 0
    id = "f" * 32

    def __init__(self, site: Site, body: bytes = b"x", attempt: int = 1, **headers: str) -> None:
        self.holder = site
        self.body = body
        self.attempt = attempt
        self.headers = {name.replace("_", "-"): value for name, value in headers.items()}
        self.dispositions: list[Any] = []

    def detach(self) -> None:
        """Do nothing, because the fake subscription enforces no window."""

    def settle(
        self, disposition: object, callback: Callable[[None], object] | None = None
    ) -> None:
        assert not self.dispositions, "it is settled twice"
        self.dispositions.append(disposition)
        if callback is not None:
            callback(None)

    def release(self) -> None:
        self.settle(RELEASED)


class Client:
    """A fake member. Writes are flushed by `reads`."""

    dialect = LITTLE
    is_backpressured = is_full = False

    def __init__(self, name: str) -> None:
        self.client_id = name.encode()
        self.peer = f"{name}.test"
        self.pending_acks = PendingAcks()
        self.joined: dict[Channel, None] = {}
        self.got: list[bytes] = []
        self.unsent: list[Callable[[bool], object]] = []

    def may(self, _right: str, _queue: str | None) -> bool:
        return True

    def encode(self, frame: Frame) -> bytes:
        return encode_frame(frame)

    def write(self, data: bytes, left: Callable[[bool], object] | None) -> None:
        self.got.append(data)
        if left is not None:
            self.unsent.append(left)

    def reads(self, flushed: bool = True) -> None:  # noqa: FBT001, FBT002
        unsent, self.unsent = self.unsent, []
        for left in unsent:
            left(flushed)


@pytest.fixture
def site() -> Site:
    return Site()


@pytest.fixture
def make(site):
    def make(*members: Any, config: dict[str, Any] | None = None, **options: Any) -> Queue:
        channel = Channel("ch", b"ch")
        listener = ListenerConfig(
            TMQ_LIMITS, QueueOptions(acknowledge_timeout=15_000), **(config or {})
        )
        queue = channel.queues[1] = Queue(site, channel, 1, listener)
        queue.set_options(QueueOptions(**options))
        for member in members:
            assert channel.join(member)
        return queue

    return make


def deliver_all(site: Site, *deliveries: Delivery) -> Delivery:
    for delivery in deliveries:
        site.subscriptions[-1].deliver(delivery)
    return deliveries[0]


def test_first_flushed_copy_acks_the_message(site, make):
    one, two = Client("c1"), Client("c2")
    make(one, two)
    delivery = deliver_all(site, Delivery(site))
    assert delivery.dispositions == []
    two.reads()
    assert delivery.dispositions == [ACK]
    one.reads()


def test_message_is_released_if_no_copy_is_flushed(site, make):
    one, two = Client("c1"), Client("c2")
    make(one, two)
    delivery = deliver_all(site, Delivery(site))
    one.reads(flushed=False)
    assert delivery.dispositions == []
    two.reads(flushed=False)
    assert delivery.dispositions == [RELEASED]


def test_flushed_message_stays_leased_until_acked(site, make):
    one = Client("c1")
    queue = make(one, request_acknowledge=True)
    delivery = deliver_all(site, Delivery(site, wire_id="m1"))
    one.reads()
    assert delivery.dispositions == []
    in_flight = one.pending_acks.find(queue.name, b"m1")
    assert in_flight is not None
    in_flight.ack(lambda _: None)
    assert delivery.dispositions == [ACK]
    assert one.pending_acks.messages() == []


def test_message_without_an_id_is_acked_on_flush(site, make):
    one = Client("c1")
    make(one, request_acknowledge=True, use_message_id=False)
    delivery = deliver_all(site, Delivery(site))
    assert one.pending_acks.messages() == []
    one.reads()
    assert delivery.dispositions == [ACK]


def test_last_leave_unsubscribes_and_releases_late_claims(site, make):
    one = Client("c1")
    queue = make(one)
    deliver = site.subscriptions[-1].deliver
    queue.channel.leave(one)
    assert not site.subscriptions[-1].is_open
    late = Delivery(site)
    deliver(late)
    assert late.dispositions == [RELEASED]


def flags(client: Client) -> list[bool]:
    return [bool(data[0] & 0x80) for data in client.got]


def test_only_the_first_member_of_a_first_delivery_is_a_first_acquirer(site, make):
    one, two = Client("c1"), Client("c2")
    make(one, two)
    deliver_all(site, Delivery(site), Delivery(site, attempt=2))
    assert (flags(one), flags(two)) == ([True, False], [False, False])


@pytest.mark.parametrize("needs_ack", [True, False])
@pytest.mark.parametrize("flushed", [True, False])
def test_released_message_loses_fa_because_it_may_have_been_read(site, make, needs_ack, flushed):
    members: list[Any] = [Client("c1"), Client("c2")]
    queue = make(*members, request_acknowledge=needs_ack)
    first = deliver_all(site, Delivery(site, wire_id="m"))
    for each in members:
        each.reads(flushed)
    for each in members:
        queue.channel.leave(each)
        for in_flight in each.pending_acks.messages():
            in_flight.remove_holder(each)
    assert first.dispositions == [ACK if flushed and not needs_ack else RELEASED]
    three = Client("c3")
    queue.channel.join(three)
    deliver_all(site, Delivery(site, wire_id="m"), Delivery(site, wire_id="m"))
    assert flags(three) == [flushed and not needs_ack, True]


def test_claims_pause_while_all_members_are_backpressured(site, make):
    one, two = Client("c1"), Client("c2")
    make(one, two, config={"window": 7})
    (subscription,) = site.subscriptions
    deliver_all(site, Delivery(site))
    one.is_backpressured = True
    site.turn()
    assert subscription.window == 7
    deliver_all(site, Delivery(site))
    two.is_backpressured = True
    site.turn()
    assert subscription.window == 0
    two.is_backpressured = False
    two.reads()
    assert subscription.window == 7


def test_claims_pause_immediately_when_send_buffers_are_full(site, make):
    one = Client("c1")
    make(one)
    one.is_full = one.is_backpressured = True
    deliver_all(site, Delivery(site))
    assert site.subscriptions[-1].window == 0
    one.is_full = one.is_backpressured = False
    one.reads()
    assert site.subscriptions[-1].window > 0


def test_round_robin_skips_a_full_member(site, make):
    members = [Client(f"c{number}") for number in range(3)]
    make(*members, queue_status=QueueStatus.ROUND_ROBIN)
    members[1].is_full = True
    deliver_all(site, *(Delivery(site) for _ in range(4)))
    assert [len(member.got) for member in members] == [2, 0, 2]
    members[1].is_full = False
    deliver_all(site, *(Delivery(site) for _ in range(3)))
    assert [len(member.got) for member in members] == [3, 1, 3]


def test_round_robin_continues_after_a_member_leaves(site, make):
    members = [Client(f"c{number}") for number in range(3)]
    queue = make(*members, queue_status=QueueStatus.ROUND_ROBIN)
    deliver_all(site, Delivery(site))
    queue.channel.leave(members[0])
    deliver_all(site, Delivery(site), Delivery(site))
    assert [len(member.got) for member in members] == [1, 1, 1]


def test_ack_timeout_is_per_message(site, make):
    one = Client("c1")
    queue = make(one, config={"redeliveries": 0}, request_acknowledge=True)
    first = deliver_all(site, Delivery(site, wire_id="m1"))
    site.advance(10)
    second, third = Delivery(site, wire_id="m2"), Delivery(site, wire_id="m3")
    deliver_all(site, second, third)
    in_flight = one.pending_acks.find(queue.name, b"m2")
    assert in_flight is not None
    in_flight.ack(lambda _: None)
    site.advance(5)
    assert isinstance(first.dispositions[0], Rejected)
    assert first.dispositions[0].detail == "tmq c1.test (c1): no Delivery within 15 seconds"
    assert (second.dispositions, third.dispositions) == ([ACK], [])
    site.advance(10)
    assert isinstance(third.dispositions[0], Rejected)


def test_message_is_dead_lettered_after_its_redeliveries(site, make):
    one, two = Client("c1"), Client("c2")
    make(one, two, config={"redeliveries": 1}, request_acknowledge=True)
    first, last = Delivery(site, wire_id="m"), Delivery(site, attempt=2, wire_id="n")
    deliver_all(site, first, last)
    site.advance(15)
    assert isinstance(first.dispositions[0], Nack)
    assert first.dispositions[0].error is not None
    assert first.dispositions[0].error.message.startswith(
        "c1.test (c1), c2.test (c2): no Delivery"
    )
    assert isinstance(last.dispositions[0], Rejected)


def test_shortened_timeout_overtakes_earlier_deadlines(site, make):
    queue = make(Client("c1"), config={"redeliveries": 0}, request_acknowledge=True)
    first = deliver_all(site, Delivery(site, wire_id="m1"))
    queue.set_options(QueueOptions(request_acknowledge=True, acknowledge_timeout=1_000))
    second = deliver_all(site, Delivery(site, wire_id="m2"))
    site.advance(1)
    assert isinstance(second.dispositions[0], Rejected)
    assert first.dispositions == []
    site.advance(14)
    assert isinstance(first.dispositions[0], Rejected)
    assert "within 15 seconds" in first.dispositions[0].detail


def test_zero_disables_the_ack_timeout(site, make):
    make(Client("c1"), request_acknowledge=True, acknowledge_timeout=0)
    delivery = deliver_all(site, Delivery(site, wire_id="m"))
    site.advance(1_000_000)
    assert delivery.dispositions == []


@pytest.mark.parametrize(
    "headers",
    [
        {"wire_id": "x" * 300},
        {"wire_id": "100%"},
        {"tmq_source": "%zz", "tmq_target": "y" * 256},
        {"tmq_ttl": "-1", "tmq_flags": "all"},
        {"tmq_ttl": "99999999999"},
        {"tmq_ttl": "²"},
    ],
)
def test_invalid_headers_are_ignored(site, make, headers):
    one = Client("c1")
    make(one)
    deliver_all(site, Delivery(site, **headers))
    assert one.got == [encode_frame(Frame(0x11, 1, b"f" * 32, b"", b"ch", b"x", True, ttl=15))]
