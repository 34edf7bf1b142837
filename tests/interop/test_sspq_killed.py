"""Killing an SSPQ host under load loses no message and repeats few.

SSPQ confirms nothing, so the tests check that each connection's stored messages have no gaps, that
unconfirmed deliveries are repeated, and that confirmed ones are not, except for the last few.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from embedq import Broker
from tests.interop.host import hosting
from tests.interop.sspq_client import Sspq

pytestmark = pytest.mark.slow

URL = "sspq://127.0.0.1:0?queue=q"
SENDERS, RECEIVERS = 3, 2
#: Confirmations per connection that a kill may lose: one being committed, and the next.
LATE = 2


class Load:
    """The size of the workload."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.capacity = threading.Semaphore(30)
        self.enough = threading.Event()
        self.finished = threading.Event()


class Receiver:
    """Receives and confirms in a loop, like the original command-line client."""

    def __init__(self, client: Sspq) -> None:
        self.client = client
        self.confirmed: list[bytes] = []
        self.held: bytes | None = None
        #: A message whose confirmation is in flight may or may not be redelivered.
        self.in_doubt: bytes | None = None

    def hold(self, load: Load) -> None:
        """Receive one message and never confirm it."""
        with suppress(OSError, EOFError):
            self.held = self.client.receive()
            load.finished.wait(60)

    def run(self, load: Load) -> None:
        with suppress(OSError, EOFError):
            self.held = self.client.receive()
            while True:
                confirmed, self.held = self.held, None
                self.in_doubt = confirmed
                self.held = self.client.confirm_and_receive()
                self.confirmed.append(confirmed)
                self.in_doubt = None
                load.capacity.release()
                if len(self.confirmed) >= load.count:
                    load.enough.set()


def send(client: Sspq, number: int, load: Load) -> None:
    position = 0
    with suppress(OSError):
        while not load.finished.is_set():
            if load.capacity.acquire(timeout=0.1):
                client.send(b"%d-%d" % (number, position), 255)
                position += 1


@contextmanager
def closing_all(clients: Iterable[Sspq]) -> Iterator[None]:
    try:
        yield
    finally:
        for client in clients:
            client.close()


def killed_under_load(folder: Path, count: int, planted: str) -> list[Receiver]:
    """Run senders and receivers until the host is killed. Return what was received."""
    with hosting(folder / "q.db", URL, planted=planted) as host:
        (address,) = host.addresses
        clients = [Sspq(address) for _ in range(SENDERS + RECEIVERS + 1)]
        with closing_all(clients):
            holder, *receivers = [Receiver(client) for client in clients[SENDERS:]]
            load = Load(count)
            threads = [
                threading.Thread(target=send, args=(client, number, load))
                for number, client in enumerate(clients[:SENDERS])
            ]
            threads += [threading.Thread(target=each.run, args=(load,)) for each in receivers]
            threads += [threading.Thread(target=holder.hold, args=(load,))]
            for thread in threads:
                thread.start()
            enough = load.enough.wait(20)
            host.kill()
            load.finished.set()
            assert enough
            for thread in threads:
                thread.join(60)
    return [holder, *receivers]


def left_over(folder: Path) -> list[bytes]:
    """Return the messages that remain after a restart."""
    with Broker(folder / "q.db") as broker:
        return [message.body for message in broker.queue("q", bytes).peek(10_000)]


def find_violations(folder: Path, count: int = 60, planted: str = "") -> list[str]:
    """Return the violations found after a kill."""
    receivers = killed_under_load(folder, count, planted)
    again = Counter(left_over(folder))
    violations = [f"{body!r} is duplicated" for body, times in again.items() if times > 1]
    seen = set(again)
    for receiver in receivers:
        if receiver.held is not None and receiver.held not in again:
            violations.append(f"{receiver.held!r} was not confirmed, and is lost")
        safe = receiver.confirmed[:-LATE]
        violations += [f"{body!r} was confirmed but redelivered" for body in safe if body in again]
        seen |= {*receiver.confirmed}
        if receiver.in_doubt is not None:
            seen.add(receiver.in_doubt)
    for number in range(SENDERS):
        mine = sorted(
            int(body.split(b"-")[1]) for body in seen if body.startswith(b"%d-" % number)
        )
        if mine != list(range(len(mine))):
            violations.append(f"messages of sender {number} are missing")
    return violations


def test_a_kill_loses_no_message_and_repeats_no_confirmed_one(tmp_path: Path) -> None:
    for attempt in range(2):
        folder = tmp_path / str(attempt)
        folder.mkdir()
        assert find_violations(folder) == []


PLANTED = {
    "a message is skipped": (
        """
from embedq_transports.sspq.session import SspqSession
def skip(session, packet, put=SspqSession._put):
    if not packet.payload.endswith(b"7"):
        put(session, packet)
SspqSession._put = skip
""",
        "are missing",
    ),
    "a confirmation is forgotten": (
        """
from embedq.net import Delivery, Released
def forget(delivery, then=None):
    delivery.settle(Released(tail=True), then)
Delivery.ack = forget
""",
        "redelivered",
    ),
    "messages are acked on delivery": (
        """
from embedq_transports.sspq.session import SspqSession
def early(session, delivery, deliver=SspqSession._deliver):
    delivery.ack()
    deliver(session, delivery)
SspqSession._deliver = early
""",
        "is lost",
    ),
}


@pytest.mark.parametrize("fault", PLANTED)
def test_planted_fault_is_detected(tmp_path: Path, fault: str) -> None:
    planted, word = PLANTED[fault]

    def is_detected(attempt: int) -> bool:
        folder = tmp_path / str(attempt)
        folder.mkdir()
        return any(word in each for each in find_violations(folder, planted=planted))

    # A premature ack loses the message only if it was committed before the kill.
    assert any(is_detected(attempt) for attempt in range(10)), fault
