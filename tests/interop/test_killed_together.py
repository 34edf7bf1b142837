"""No message is lost when the host is killed under load from all protocols.

Each confirmed message must have been consumed or still be stored. For protocols without
confirmations, a stored message implies that the connection's earlier messages were stored too.
pytestmark = pytest.mark.slow

EMBEDQ_TEST_LONG=1 runs more kills.
"""

from __future__ import annotations

import os
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from embedq import Broker
from tests.interop.adapters import CHANNEL, CONTENT, QUEUE, TIMEOUT_S
from tests.interop.host import hosting
from tests.interop.mmqp_client import Mack, Poller, messages
from tests.interop.phpmq_client import ClientError, PhpmqClient
from tests.interop.sspq_client import Sspq
from tests.interop.tmq_client import ClientError as TmqDied, TmqClient

KILLS = 20 if os.environ.get("EMBEDQ_TEST_LONG") else 1
#: Minimum number of messages per client before the kill.
MIN_MESSAGES = 20
#: Maximum number of messages per producer, so that all can be inspected afterwards.
MAX_MESSAGES = 2_000
#: Allowed losses: one MMQP response that was sent but never read.
ALLOWED_LOSSES = 1
URLS = (
    f"sspq://127.0.0.1:0?queue={QUEUE}",
    "phpmq://127.0.0.1:0?receipts=1",
    "mmqp://127.0.0.1:0?create=1",
    "tmq://127.0.0.1:0?acknowledge=1&deliveries=stored&window=1",
)
DISCONNECT_ERRORS = (OSError, EOFError, ClientError, TmqDied, AssertionError)


class Load:
    """What the clients observed before the kill."""

    def __init__(self) -> None:
        self.over = threading.Event()
        #: Confirmed puts, and all sent messages in order by connection.
        self.confirmed: set[bytes] = set()
        self.sent: dict[str, list[bytes]] = {}
        #: Messages that consumers received.
        self.consumed: set[bytes] = set()
        self.busy: dict[str, int] = {}
        self._changed = threading.Condition()

    def count_operation(self, client_name: str) -> None:
        """Count one operation of a client."""
        with self._changed:
            self.busy[client_name] = self.busy.get(client_name, 0) + 1
            self._changed.notify()

    def wait(self, workers: Sequence[str]) -> bool:
        """Wait until every client has reached the minimum count."""

        def enough() -> bool:
            return all(self.busy.get(client_name, 0) >= MIN_MESSAGES for client_name in workers)

        with self._changed:
            return self._changed.wait_for(enough, 60)


Worker = Callable[[Any, str, Load], None]


def bodies(load: Load, client_name: str) -> Iterator[bytes]:
    """Yield a producer's bodies, recording each one before it is sent."""
    sent = load.sent.setdefault(client_name, [])
    for number in range(MAX_MESSAGES):
        if load.over.is_set():
            return
        body = b"%s-%d" % (client_name.encode(), number)
        sent.append(body)
        yield body
        load.count_operation(client_name)


def put_sspq(address: Any, client_name: str, load: Load) -> None:
    client = Sspq(address)
    with suppress(*DISCONNECT_ERRORS):
        for body in bodies(load, client_name):
            client.send(body, 255)
            load.over.wait(0.002)  # There are no responses to pace this producer.
    client.close()


def put_phpmq(address: Any, client_name: str, load: Load) -> None:
    client = PhpmqClient(address, timeout=TIMEOUT_S)
    with suppress(*DISCONNECT_ERRORS):
        for body in bodies(load, client_name):
            client.publish(QUEUE.encode(), body)
            client.receipt()
            load.confirmed.add(body)
    client.close()


def put_mmqp(address: Any, client_name: str, load: Load) -> None:
    with suppress(*DISCONNECT_ERRORS):
        for body in bodies(load, client_name):
            assert Mack(address).send(QUEUE, body.decode(), "main") == ""
            load.confirmed.add(body)


def put_tmq(address: Any, client_name: str, load: Load) -> None:
    client = TmqClient(address, timeout=TIMEOUT_S)
    with suppress(*DISCONNECT_ERRORS):
        client.accepted()
        for body in bodies(load, client_name):
            client.put(CHANNEL, CONTENT, body)
            load.confirmed.add(body)
    client.close()


def get_sspq(address: Any, client_name: str, load: Load) -> None:
    client = Sspq(address)
    with suppress(*DISCONNECT_ERRORS):
        body = client.receive()
        while True:
            load.consumed.add(body)
            load.count_operation(client_name)
            body = client.confirm_and_receive()
    client.close()


def get_phpmq(address: Any, client_name: str, load: Load) -> None:
    client = PhpmqClient(address, timeout=TIMEOUT_S)
    with suppress(*DISCONNECT_ERRORS):
        client.consume(QUEUE.encode(), 1)
        while True:
            message = client.receive()
            load.consumed.add(message.content)
            load.count_operation(client_name)
            client.ack(QUEUE.encode(), message.id)
    client.close()


def get_mmqp(address: Any, client_name: str, load: Load) -> None:
    poller = Poller(address)
    one = poller.head(b"P", QUEUE) + b"\x01\0"
    with suppress(*DISCONNECT_ERRORS):
        while not load.over.is_set():
            for found in messages(poller.ask(one)):
                load.consumed.add(found.body.encode())
                load.count_operation(client_name)


def get_tmq(address: Any, client_name: str, load: Load) -> None:
    client = TmqClient(address, timeout=TIMEOUT_S)
    with suppress(*DISCONNECT_ERRORS):
        client.accepted()
        assert client.join(CHANNEL) == 200
        while True:
            message = client.message()
            load.consumed.add(message.body)
            load.count_operation(client_name)
            client.ack(message)
    client.close()


#: The producer and consumer for each URL scheme.
WORKERS: dict[str, tuple[Worker, Worker]] = {
    "sspq": (put_sspq, get_sspq),
    "phpmq": (put_phpmq, get_phpmq),
    "mmqp": (put_mmqp, get_mmqp),
    "tmq": (put_tmq, get_tmq),
}


def killed_under_load(folder: Path, planted: str) -> Load:
    """Run all clients until the host is killed, and return their observations."""
    load = Load()
    with hosting(folder / "q.db", *URLS, planted=planted) as host:
        threads = [
            threading.Thread(target=work, args=(address, f"{name}-{role}", load))
            for (name, pair), address in zip(WORKERS.items(), host.addresses, strict=True)
            for role, work in zip(("put", "get"), pair, strict=True)
        ]
        for thread in threads:
            thread.start()
        enough = load.wait([f"{name}-{role}" for name in WORKERS for role in ("put", "get")])
        host.kill()
        load.over.set()
        for thread in threads:
            thread.join(60)
        assert enough, load.busy
    return load


def violations(folder: Path, planted: str = "") -> list[str]:
    """Return the guarantee violations after a kill."""
    load = killed_under_load(folder, planted)
    with Broker(folder / "q.db") as broker:
        queue = broker.queue(QUEUE, bytes)
        stored = Counter(message.body for message in queue.peek(len(WORKERS) * MAX_MESSAGES))
        dead = queue.stats().dead
    wrong = [f"{body!r} is duplicated" for body, times in stored.items() if times > 1]
    if dead:
        wrong.append(f"{dead} are dead")
    seen = load.consumed | stored.keys()
    every = {body for sent in load.sent.values() for body in sent}
    wrong += [f"{body!r} was never sent" for body in seen - every]
    lost = load.confirmed - seen
    for sent in load.sent.values():
        last = max((at for at, body in enumerate(sent) if body in seen), default=-1)
        lost |= set(sent[:last]) - seen
    if len(lost) > ALLOWED_LOSSES:
        wrong.append(f"{len(lost)} messages are lost: {sorted(lost)[:5]}")
    return wrong


@pytest.mark.slow
def test_kill_under_mixed_load_loses_no_confirmed_message(tmp_path: Path) -> None:
    for attempt in range(KILLS):
        folder = tmp_path / str(attempt)
        folder.mkdir()
        assert violations(folder) == []


# Planted fault: PHPMQ confirms puts before they are committed.
EARLY_CONFIRMATION = """
from embedq_transports.phpmq.session import PhpmqSession
from embedq_transports.phpmq.wire import Receipt
def hasty(session, event, publish=PhpmqSession._publish):
    session._send(Receipt(event.queue, b"0" * 32))
    session._connection.site.later(60, lambda: publish(session, event))
PhpmqSession._publish = hasty
"""


@pytest.mark.slow
def test_confirmation_before_commit_is_detected(tmp_path: Path) -> None:
    assert any("are lost" in each for each in violations(tmp_path, planted=EARLY_CONFIRMATION))
