"""Runs healthy clients against a host process while the clients of offenders.py misbehave."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from embedq import Broker
from tests.interop.host import ROOT, Host, hosting
from tests.interop.mmqp_client import Mack, Poller
from tests.interop.phpmq_client import PhpmqClient
from tests.interop.sspq_client import SEND, Whole, packet
from tests.interop.tmq_client import CHANNEL, HELLO, JOIN, PREAMBLE, SERVER, Frame, TmqClient

#: Messages for the clients that never read. Each queue holds more than a socket buffer.
BULK: Final = {
    "phpmq-bulk": [b"b" * 200_000] * 70,
    "mmqp-bulk": [b"b" * 14_000_000],
    "bulk/1": [b"b" * 14_000_000],  # of TMQ
}
URLS: Final = (
    "sspq://127.0.0.1:0?queue=sspq",
    "phpmq://127.0.0.1:0",
    "mmqp://127.0.0.1:0?create=1",
    "tmq://127.0.0.1:0?create=1&acknowledge=1",
)
LIMITS: Final = {"frame_s": 0.5, "stall_s": 0.5, "connections_per_peer": 200, "linger_s": 0.5}
TIMEOUT_S: Final = 30.0


class Sspq:
    """Puts, receives and confirms on one connection."""

    def __init__(self, address: Any) -> None:
        self.client = Whole(address, TIMEOUT_S)

    def round_trip(self, body: str) -> str:
        self.client.send(body.encode())
        got = self.client.receive()
        self.client.confirm()
        return got.decode()

    def close(self) -> None:
        self.client.close()


class Phpmq:
    """Publishes, receives and acks on one connection."""

    def __init__(self, address: Any) -> None:
        self.client = PhpmqClient(address, timeout=TIMEOUT_S)
        self.client.consume(b"phpmq", 1)

    def round_trip(self, body: str) -> str:
        self.client.publish(b"phpmq", body.encode())
        message = self.client.receive()
        self.client.ack(b"phpmq", message.id)
        return message.content.decode()

    def close(self) -> None:
        self.client.close()


class Mmqp:
    """Sends and polls, with a connection for each."""

    def __init__(self, address: Any) -> None:
        self.mack, self.poller = Mack(address), Poller(address)

    def round_trip(self, body: str) -> str:
        assert self.mack.send("mmqp", body, "main") == ""
        (found,) = self.poller.poll("mmqp", 9)
        return found.body

    def close(self) -> None:
        """Nothing stays open."""


class Tmq:
    """Pushes, receives, acknowledges, and waits for the producer's acknowledgement."""

    def __init__(self, address: Any) -> None:
        self.client = TmqClient(address, timeout=TIMEOUT_S)
        self.client.accepted()
        self.client.join("tmq")

    def round_trip(self, body: str) -> str:
        id = self.client.push("tmq", 1, body.encode(), wants_delivery=True)
        got = self.client.message()
        self.client.ack(got)
        self.client.delivery(id)
        return got.body.decode()

    def close(self) -> None:
        self.client.close()


@dataclass
class Healthy:
    """Runs round trips with a well-behaved client and records their durations."""

    client: Any
    pause_s: float
    latencies_s: list[float] = field(default_factory=list)
    #: The error that stopped the client, if any.
    broken: str = ""

    def run(self, stop: threading.Event) -> None:
        try:
            while not stop.wait(self.pause_s):
                body = f"turn-{len(self.latencies_s)}"
                begin = time.monotonic()
                got = self.client.round_trip(body)
                self.latencies_s.append(time.monotonic() - begin)
                assert got == body
        except Exception as error:  # noqa: BLE001  # checked by the caller
            self.broken = repr(error)
        finally:
            self.client.close()


@contextmanager
def healthy(addresses: Sequence[Any], pause_s: float) -> Iterator[list[Healthy]]:
    """Run one healthy client per protocol in the background."""
    kinds: Sequence[Callable[[Any], Any]] = (Sspq, Phpmq, Mmqp, Tmq)
    every = [Healthy(kind(at), pause_s) for kind, at in zip(kinds, addresses, strict=True)]
    stop = threading.Event()
    threads = [threading.Thread(target=each.run, args=(stop,)) for each in every]
    for thread in threads:
        thread.start()
    try:
        yield every
    finally:
        stop.set()
        for thread in threads:
            thread.join()


@dataclass
class Outcome:
    """The result of a round. `closed` counts the disconnected offenders by kind."""

    closed: dict[str, int]
    #: Host events during the round.
    cut: int
    refused: int
    faulty: int
    #: BULK messages that are leased or missing afterwards.
    leased: int
    lost: int
    #: Memory growth of the host.
    grown_mib: float
    #: CPU time used until the report.
    host_cpu_s: float
    offenders_cpu_s: float


def sockets(host: Host) -> int:
    """Count the sockets that a host has open."""
    found = 0
    for each in Path(f"/proc/{host.process.pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # closed meanwhile
            found += str(each.readlink()).startswith("socket:")
    return found


def resident_mib(host: Host) -> float:
    pages = int(Path(f"/proc/{host.process.pid}/statm").read_text().split()[1])
    return pages * 4_096 / (1 << 20)


def cpu_s(pid: int) -> float:
    """Return the CPU time that a process has used."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def eventually(condition: Callable[[], object], timeout: float) -> bool:
    """Return whether a condition becomes true within the timeout."""
    deadline = time.monotonic() + timeout
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.02)
    return True


def targets(addresses: Sequence[Any]) -> str:
    """Return the TARGETS argument for offenders.py."""
    mack, poller = Mack(("", 0)), Poller(("", 0))
    phpmq = object.__new__(PhpmqClient)
    phpmq.width, phpmq.separator, phpmq.speaks_ttl = 32, b"", False
    wide = phpmq.message(2, (1, b"phpmq-bulk"), (4, b"1000"))
    hello = PREAMBLE + Frame(SERVER, HELLO, body=b"CONNECT /\r\n").bytes()
    rows = [
        # An SSPQ consumer may legitimately hold its single message without reading it.
        (packet(SEND, 3, b"x" * 500)[:-1], b""),
        (phpmq.publishing(b"phpmq", b"x" * 500)[:-1], wide),
        (mack.request("mmqp", "x" * 200)[:-2], poller.head(b"P", "mmqp-bulk") + b"\xff"),
        (
            hello + Frame(CHANNEL, 1, target=b"tmq", body=b"x" * 200).bytes()[:-1],
            hello + Frame(SERVER, JOIN, target=b"bulk").bytes(),
        ),
    ]
    return json.dumps(
        [
            [at, fragment.hex(), greedy.hex()]
            for at, (fragment, greedy) in zip(addresses, rows, strict=True)
        ]
    )


@contextmanager
def loaded_host(folder: Path, planted: str = "") -> Iterator[tuple[Host, Broker]]:
    """Start a host process, fill the BULK queues and connect to it as a client."""
    path = folder / "q.db"
    with (
        hosting(path, *URLS, planted=planted, limits=LIMITS) as host,
        Broker(path, role="client") as broker,
    ):
        for queue, bodies in BULK.items():
            broker.queue(queue, bytes).put_many(bodies)
        yield host, broker


def swarm(
    host: Host,
    broker: Broker,
    count: int,
    timeout: float = TIMEOUT_S,
    *,
    command_prefix: Sequence[str] = (),
) -> Outcome:
    """Start `count` offenders per kind and protocol, and wait until the host closes them.

    `command_prefix` is prepended to their command line, for example `nice -n 19`.
    """
    memory, before, taken_s = resident_mib(host), events(broker), cpu_s(host.process.pid)
    command = [sys.executable, "-m", "tests.net.offenders", targets(host.addresses)]
    process = subprocess.Popen(
        [*command_prefix, *command, str(count), str(LIMITS["connections_per_peer"])],
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert process.stdin is not None
    assert process.stdout is not None
    reader = LineReader(process.stdout.readline)
    try:
        # Each slow sender and each stalled reader runs into a timeout.
        awaited = before["connection_cut"] + len(URLS) * count + len(BULK)

        def are_ended() -> bool:
            return bool(reader.line) and events(broker)["connection_cut"] >= awaited

        eventually(are_ended, timeout)
        eventually(lambda: not leased(broker), timeout)
        after = events(broker)
        return Outcome(
            closed=json.loads(reader.line or b"{}"),
            cut=after["connection_cut"] - before["connection_cut"],
            refused=after["connection_refused"] - before["connection_refused"],
            faulty=after["connection_faulty"] - before["connection_faulty"],
            leased=leased(broker),
            lost=sum(
                len(each) - broker.queue(queue).stats().stored for queue, each in BULK.items()
            ),
            grown_mib=resident_mib(host) - memory,
            host_cpu_s=cpu_s(host.process.pid) - taken_s,
            offenders_cpu_s=cpu_s(process.pid),
        )
    finally:
        process.kill()
        process.wait(30)
        reader.thread.join()
        process.stdin.close()
        process.stdout.close()


class LineReader:
    """Reads one line in a background thread."""

    def __init__(self, read: Callable[[], bytes]) -> None:
        self.line = b""
        self.thread = threading.Thread(target=self._wait, args=(read,))
        self.thread.start()

    def _wait(self, read: Callable[[], bytes]) -> None:
        self.line = read()


def events(broker: Broker) -> dict[str, int]:
    """Return the host's connection event counts."""
    counts = broker.stats().events
    kinds = ("connection_cut", "connection_refused", "connection_faulty")
    return {kind: counts.get(kind, 0) for kind in kinds}


def leased(broker: Broker) -> int:
    """Return the number of leased BULK messages."""
    stats = [broker.queue(queue).stats() for queue in BULK]
    return sum(group.leased for each in stats for group in each.groups)
