"""Runs fuzz inputs through real sessions and an in-memory broker, using fake sockets.

Each round has its own broker. The connections of a round run concurrently and share its queues.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Sequence
from typing import Final, NamedTuple
from unittest.mock import patch

from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.clock import VirtualClock
from embedq.errors import EmbedqError
from embedq.message import Draft
from embedq.net.config import Endpoint, Options
from embedq.net.discovery import find_transport
from embedq.net.network import Network
from embedq.net.puts import PutBatcher
from embedq.net.server import Connection, Site
from tests.fuzzing.dialects import LIMITS, MARK, Dialect
from tests.fuzzing.fake_transport import FakeTransport
from tests.fuzzing.mutations import pieces
from tests.fuzzing.oracle import Expected, RecordingBatcher, Transcript

#: Messages in the queue at the start of a round.
WAITING: Final = 12
#: A connection that is still open after this time is reported as hanging.
HANG_TIMEOUT_S: Final = 20.0
#: Time allowed for asynchronous releases to complete.
RELEASE_TIMEOUT_S: Final = 10.0
_CAUSES: Final = frozenset({"end", "protocol", "reset"})


class Problem(NamedTuple):
    """A violation, with the input that caused it if that is known."""

    what: str
    input: bytes | None = None

    def __str__(self) -> str:
        return self.what if self.input is None else f"{self.what}: {self.input!r}"


class RecordingSite(Site):
    """A listener that binds no socket and records close causes and faults."""

    def __init__(self, network: Network, dialect: Dialect) -> None:
        transport = find_transport(dialect.name)
        endpoint = Endpoint(transport.name, "127.0.0.1", 0, None, {})
        super().__init__(network, transport, endpoint, Options(dialect.options), LIMITS, auth=None)
        self.causes: dict[Connection, str] = {}
        self.faults: dict[Connection, list[str]] = {}

    async def open(self) -> None:
        self._session_factory = self.transport.open(self)
        self.options.check_all_known()

    def remove_connection(self, connection: Connection, cause: str) -> None:
        self.causes[connection] = cause
        super().remove_connection(connection, cause)

    def report_fault(self, connection: Connection, code: str, text: str) -> None:
        self.faults.setdefault(connection, []).append(str(code))
        super().report_fault(connection, code, text)


class Client(NamedTuple):
    """The connection that carries one input."""

    input: bytes
    pieces: list[bytes]
    transport: FakeTransport
    connection: Connection
    #: "eof" (half-close) or "reset".
    ends: str
    reads: bool


async def serve_all(site: RecordingSite, queue: str) -> None:
    """Wait until pending subscriptions have been served, by queuing takes behind them."""
    for _ in range(3):
        taken = asyncio.get_running_loop().create_future()
        site.broker.take(queue, 1, taken.set_result)
        got = await taken
        if isinstance(got, EmbedqError):
            return  # some protocols let a client remove the group
        for delivery in got:
            delivery.release()


class Log(logging.Handler):
    """Collects logged errors."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.found: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        self.found.append(f"{record.getMessage()} ({error!r})")


class Round:
    """A set of inputs that run concurrently."""

    def __init__(self, dialect: Dialect, inputs: Sequence[bytes], seed: int) -> None:
        self._dialect = dialect
        self._inputs = inputs
        self._rng = random.Random(seed)
        self._clock = VirtualClock()
        self._problems: list[Problem] = []
        #: The expected messages and the input of each client.
        self._expected: dict[object, tuple[Expected, bytes]] = {}
        #: Message ids: queued at the start, sent to any client, and sent to clients that read to
        #: the end (which must be acked).
        self._waiting: list[str] = []
        self._read: list[str] = []
        self._kept: list[str] = []
        #: Counts of close causes and fault codes.
        self.outcomes: dict[str, int] = {}

    def run(self) -> list[Problem]:
        """Feed all inputs, close all connections and return the problems found."""
        logger = logging.getLogger("embedq.net")
        log = Log()
        propagates, logger.propagate = logger.propagate, False
        logger.addHandler(log)
        try:
            # The clock stands still while input is fed, so polls must not wait for stalled ones.
            with (
                patch("embedq_transports.mmqp.polling._STALL_S", 0),
                open_engine(":memory:", clock=self._clock, maintenance=False) as engine,
            ):
                network = Network(engine)
                try:
                    network.run(self._serve(engine, network))
                finally:
                    network.stop()
                self._check_queues(engine)
                if self._dialect.counts:
                    self._audit(engine, network.puts)
        finally:
            logger.removeHandler(log)
            logger.propagate = propagates
        return [*self._problems, *map(Problem, dict.fromkeys(log.found))]

    async def _serve(self, engine: Engine, network: Network) -> None:
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: self._problems.append(Problem(f"in the loop: {context}"))
        )
        queue = engine.queue(self._dialect.queue)
        drafts = [Draft(b"waits-%d" % number) for number in range(WAITING)]
        self._waiting = [each.id for each in await engine.aput_drafts(queue, drafts)]
        ids = [each.encode() for each in self._waiting]
        loop = asyncio.get_running_loop()
        network.puts = RecordingBatcher(engine, loop, network.names, network._ready_groups)
        site = RecordingSite(network, self._dialect)
        await site.open()
        clients = [self._connect(site, number, ids) for number in range(len(self._inputs))]
        await self._feed(clients)
        await serve_all(site, self._dialect.queue)
        await self._end(clients)
        await self._wait_until_closed(network, clients)
        for client in clients:
            self._check_connection(site, client)

    def _connect(self, site: RecordingSite, number: int, ids: list[bytes]) -> Client:
        rng = self._rng
        data = self._inputs[number].replace(MARK, rng.choice(ids))
        reads = rng.random() < 0.9
        connection = Connection(site)
        transport = FakeTransport(connection.stream, 1 + number, reads=reads)
        connection.stream.connection_made(transport)
        ends = "eof" if reads and rng.random() < 0.8 else "reset"
        return Client(data, pieces(rng, data), transport, connection, ends, reads)

    async def _feed(self, clients: Sequence[Client]) -> None:
        """Feed one chunk per loop iteration to each connection that is being read."""
        active = list(clients)
        deadline = time.monotonic() + HANG_TIMEOUT_S
        while active and time.monotonic() < deadline:
            rest = []
            for client in active:
                if (
                    client.pieces
                    and not client.transport.is_paused
                    and not client.transport.is_closing()
                ):
                    client.transport.feed(client.pieces.pop(0))
                if client.pieces and client.reads and not client.transport.is_closing():
                    rest.append(client)
            active = rest
            await asyncio.sleep(0.001 if all(each.transport.is_paused for each in active) else 0)
        self._problems += [Problem("is never read again", client.input) for client in active]

    async def _end(self, clients: Sequence[Client]) -> None:
        """Reset each connection, or half-close it once the server reads from it."""
        for client in clients:
            transport = client.transport
            if transport.is_closing():
                continue
            if client.ends == "reset":
                transport.reset()
                continue
            try:
                await asyncio.wait_for(transport.reading.wait(), HANG_TIMEOUT_S)
            except TimeoutError:
                self._problems.append(Problem("is never read again", client.input))
                transport.reset()
                continue
            transport.feed_eof()

    async def _wait_until_closed(self, network: Network, clients: Sequence[Client]) -> None:
        deadline = time.monotonic() + HANG_TIMEOUT_S
        iterations = 0
        while active := [each for each in clients if not each.transport.is_over]:
            if time.monotonic() > deadline:
                self._problems += [Problem("hangs", client.input) for client in active]
                for client in active:
                    client.transport.reset()
                await asyncio.sleep(0.01)
                return
            iterations += 1
            if iterations > 10:
                self._clock.advance(0.1)
                network.timers.run_due()
            await asyncio.sleep(0 if iterations < 10 else 0.001)

    def _check_connection(self, site: RecordingSite, client: Client) -> None:
        """Check the close cause, faults and responses of one connection."""
        dialect, data = self._dialect, client.input
        cause = site.causes.get(client.connection, "never")
        codes = site.faults.get(client.connection, [])
        for word in (cause, *codes):
            self.outcomes[word] = self.outcomes.get(word, 0) + 1
        if cause not in _CAUSES | dialect.causes:
            self._problems.append(Problem(f"closes with unexpected cause {cause!r}", data))
        if unknown := [code for code in codes if code not in dialect.faults]:
            self._problems.append(Problem(f"has faults {unknown}", data))
        wire, transport = dialect.wire(), client.transport
        events = wire.feed(bytes(transport.taken))
        is_within = wire.pending
        if transport.ended_by_client:
            events = [*events, *wire.end()]
        answer = bytes(transport.sent)
        has_stayed = client.reads and client.ends == "eof"
        ends = has_stayed or not dialect.streams_responses
        wrong = dialect.check_response(answer, wire, ends=ends) if client.reads else None
        if wrong is not None:
            self._problems.append(Problem(f"is answered with {wrong}", data))
        late = [*wire.feed(bytes(transport.late)), *wire.end()] if transport.late else []
        transcript = Transcript(
            events, answer, cause, has_stayed, transport.ended_by_server, is_within, late
        )
        expected = dialect.expected_messages(transcript)
        if expected is not None:
            self._expected[client.connection.broker] = expected, data
        ids = dialect.delivered(answer) if dialect.reports_ids else []
        self._read += ids
        self._kept += ids if has_stayed else []

    def _check_queues(self, engine: Engine) -> None:
        """Check that no message is still leased, lost or duplicated."""
        deadline = time.monotonic() + RELEASE_TIMEOUT_S
        queues = engine.admin.stats().queues
        # The leases of a cancelled claim are released asynchronously.
        while any(each.leased for queue in queues for each in queue.groups):
            if time.monotonic() > deadline:
                break
            time.sleep(0.005)
            queues = engine.admin.stats().queues
        for queue in queues:
            groups = queue.groups
            if any(group.leased for group in groups):
                self._problems.append(Problem(f"queue {queue.name!r}: a lease is still held"))
            acked = sum(group.acked for group in groups)
            if self._dialect.counts and queue.put != queue.stored + queue.dead + acked:
                text = f"{queue.put} put, {queue.stored} stored, {queue.dead} dead, {acked} acked"
                self._problems.append(Problem(f"queue {queue.name!r}: {text}"))

    def _audit(self, engine: Engine, recorder: PutBatcher) -> None:
        """Compare each client's stored messages with the expected ones."""
        assert isinstance(recorder, RecordingBatcher)
        for owner, (expected, data) in self._expected.items():
            if wrong := expected.wrong or expected.mismatch(recorder.of(owner)):
                self._problems.append(Problem(wrong, data))
        if recorder.unanswered:
            self._problems.append(Problem(f"{recorder.unanswered} puts lack exactly one response"))
        put = {queue.name: queue.put for queue in engine.admin.stats().queues}
        ids = {name: set[str]() for name in put}
        ids[self._dialect.queue].update(self._waiting)
        for _, message, id in recorder.stored():
            ids[message.queue].add(id)
        confirmed = {name: len(each) for name, each in ids.items()}
        if put != confirmed:
            self._problems.append(Problem(f"confirmed {confirmed}, but stored {put}"))
        if self._dialect.reports_ids:
            self._audit_ids(engine, set[str]().union(*ids.values()), list(put))

    def _audit_ids(self, engine: Engine, ids: set[str], queues: Sequence[str]) -> None:
        """Check that every message is either stored or was delivered, and not both."""
        left = {
            engine.ids.encode(stored.seq)
            for queue in queues
            for stored in engine.admin.peek(queue, 1_000_000, 0)
        }
        if lost := ids - left - set(self._read):
            self._problems.append(
                Problem(f"{len(lost)} messages are neither stored nor delivered")
            )
        if twice := left.intersection(self._kept):
            self._problems.append(Problem(f"{len(twice)} delivered messages are still stored"))
        if len(set(self._kept)) != len(self._kept):
            self._problems.append(Problem("a message was read twice"))
