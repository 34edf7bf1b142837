"""Kills a TMQ host under load: confirmed messages survive and acked ones are not repeated.

The server does not confirm acks, so each consumer's last acks may not have been stored.
"""

from __future__ import annotations

import threading
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from embedq import Broker
from tests.interop.host import hosting
from tests.interop.tmq_client import ClientError, TmqClient

# With one message in flight, the next delivery shows that the previous ack was stored.
pytestmark = pytest.mark.slow

URL = "tmq://127.0.0.1:0?acknowledge=1&deliveries=stored&window=1&create=1"
PRODUCERS, CONSUMERS, COUNT = 2, 2, 40
#: Acks per consumer that a kill may lose: the one being committed and the next.
UNSTORED_ACKS = 2


class Load:
    """What the clients observed before the kill."""

    def __init__(self) -> None:
        self.window = threading.Semaphore(20)
        self.confirmed: list[bytes] = []
        self.acknowledged: dict[bytes, list[bytes]] = {}
        self.held: dict[bytes, bytes] = {}
        self.enough = threading.Event()
        self.over = threading.Event()

    def produce(self, client: TmqClient) -> None:
        with suppress(ClientError, OSError):
            for number in range(100_000):
                while not self.window.acquire(timeout=0.1):
                    if self.over.is_set():
                        return
                body = b"%s-%d" % (client.id, number)
                client.put("ch", 1, body)
                self.confirmed.append(body)

    def consume(self, client: TmqClient) -> None:
        mine = self.acknowledged.setdefault(client.id, [])
        with suppress(ClientError, OSError):
            while True:
                message = client.message()
                self.held[client.id] = message.body
                client.ack(message)
                mine.append(message.body)
                self.window.release()
                if len(mine) >= COUNT:
                    self.enough.set()


def killed_under_load(folder: Path, planted: str) -> Load:
    """Run the clients until the host is killed, and return their observations."""
    load = Load()
    with hosting(folder / "q.db", URL, planted=planted) as host, ExitStack() as stack:
        consumers = [TmqClient(host.addresses[0], f"c{number}") for number in range(CONSUMERS)]
        producers = [TmqClient(host.addresses[0], f"p{number}") for number in range(PRODUCERS)]
        for client in (*consumers, *producers):
            stack.callback(client.close)
        for client in consumers:
            assert client.join("ch") == 200
        threads = [threading.Thread(target=load.produce, args=(each,)) for each in producers]
        threads += [threading.Thread(target=load.consume, args=(each,)) for each in consumers]
        for thread in threads:
            thread.start()
        enough = load.enough.wait(60)
        host.kill()
        load.over.set()
        for thread in threads:
            thread.join(60)
        assert enough
    return load


def violations(folder: Path, planted: str = "") -> list[str]:
    """Return the guarantee violations after a kill."""
    load = killed_under_load(folder, planted)
    with Broker(folder / "q.db") as broker:
        left = Counter(each.body for each in broker.queue("ch/1", bytes).peek(10_000))
    wrong = [f"{body!r} is duplicated" for body, times in left.items() if times > 1]
    acknowledged = {body for bodies in load.acknowledged.values() for body in bodies}
    wrong += [
        f"{body!r} was confirmed, and is lost"
        for body in {*load.confirmed, *load.held.values()} - acknowledged - set(left)
    ]
    # Only the first ack counts, so require an old enough ack from both consumers.
    safe = set.intersection(
        *(set(bodies[:-UNSTORED_ACKS]) for bodies in load.acknowledged.values())
    )
    wrong += [f"{body!r} was acknowledged, and was redelivered" for body in safe & set(left)]
    return wrong


def test_kill_loses_no_confirmed_message_and_repeats_no_acked_message(tmp_path: Path) -> None:
    assert violations(tmp_path) == []


PLANTED = {
    "a confirmed put is dropped": (
        """
from embedq.net import Access
def put(access, queue, draft, then=None, *, create=True, put=Access.put):
    if not draft.body.endswith(b"7"):
        put(access, queue, draft, then, create=create)
    else:
        put(access, "elsewhere", draft, then)
Access.put = put
""",
        "is lost",
    ),
    "an acknowledgement is forgotten": (
        """
from embedq.net import RELEASED
from embedq_transports.tmq.subscriptions import InFlightMessage
def forget(message, ending, then=None, end=InFlightMessage._settle):
    end(message, RELEASED if message.delivery.body.endswith(b"3") else ending, then)
InFlightMessage._settle = forget
""",
        "was redelivered",
    ),
}


@pytest.mark.parametrize("fault", PLANTED)
def test_planted_fault_is_detected(tmp_path: Path, fault: str) -> None:
    planted, word = PLANTED[fault]

    def is_detected(attempt: int) -> bool:
        folder = tmp_path / str(attempt)
        folder.mkdir()
        return any(word in each for each in violations(folder, planted))

    # Detection depends on the timing of the kill.
    assert any(is_detected(attempt) for attempt in range(10)), fault


def test_held_message_is_redelivered_after_a_kill(
    tmp_path: Path,
) -> None:
    path = tmp_path / "q.db"
    with hosting(path, URL) as host:
        client = TmqClient(host.addresses[0], "c")
        client.create("ch", 7, queue_status="roundrobin", request_acknowledge=True)
        client.join("ch")
        client.put("ch", 7, b"x")
        assert client.message().body == b"x"
        host.kill()
        client.close()
    with hosting(path, URL) as host:
        client = TmqClient(host.addresses[0], "d")
        client.join("ch")
        again = client.message()
        assert (again.body, again.source, again.first) == (b"x", b"c", False)
        client.ack(again)
        assert client.command(602, "nothing") == 404
        client.close()
    with Broker(path) as broker:
        assert broker.queue("ch/7").stats().stored == 0
