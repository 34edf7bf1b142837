"""Prefetching in a client whose progress table the host cannot read.

A report that a handler has started can be lost in a kill or a partition. The client therefore asks
in advance for permits to start its next few messages, and the host counts a message with a permit
as started. The same requests report the acks. See `host.permits` for the other side.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from embedq.broker.dispositions import Ack, AckWithResult, Disposition
from embedq.broker.state import Lease
from embedq.errors import EmbedqError
from embedq.ipc import protocol
from embedq.ipc.client.connection import Connection
from embedq.ipc.client.handles import HeldLeases, RemoteLease
from embedq.ipc.client.pending_request import PendingRequest
from embedq.ipc.progress.results import RECORD_BYTES


class Reporter:
    """Sends the `Report` requests of one session. Thread-safe; no method waits for the host."""

    def __init__(self, connection: Connection, held_leases: HeldLeases) -> None:
        self._connection = connection
        self._held_leases = held_leases
        self._acks: dict[Lease, Ack] = {}

    def ended(self, lease: Lease, disposition: Disposition) -> bool:
        """Add an outcome to the next report. Return False if it must be committed instead."""
        if not isinstance(disposition, Ack):
            return False
        if type(disposition) is AckWithResult and len(disposition.result[1]) > RECORD_BYTES:
            return False
        self._acks[lease] = disposition
        return True

    def settled(self, leases: Iterable[Lease]) -> None:
        """Discard the acks of deliveries whose settlement has been committed."""
        if not self._acks:
            return
        for lease in leases:
            self._acks.pop(lease, None)

    def _pop_acks(self) -> list[protocol.WireDisposition]:
        acks = []
        with suppress(KeyError):
            while self._acks:
                acks.append(protocol.disposition_to_wire(*self._acks.popitem(), None))
        return acks

    def ask(self, leases: Sequence[RemoteLease], on_answer: Callable[[], object]) -> None:
        """Ask for permits. After an error, they count as refused. Raises StoreClosed."""

        def on_response(pending: PendingRequest) -> None:
            response = pending.response
            count = response.count if isinstance(response, protocol.Permits) else 0
            for position, lease in enumerate(leases):
                lease.permit = position < count
            on_answer()

        def build(n: int, _seen: int) -> protocol.Request:
            return protocol.Report(n, self._pop_acks(), [lease.token for lease in leases])

        self._connection.send(build, on_response)

    def flush(self) -> None:
        """Report the remaining acks, which the host commits when the session closes."""
        if self._acks:
            with suppress(EmbedqError):
                self.ask([], lambda: None)

    def answer(self, wanted: protocol.ReportWanted) -> None:
        """Send the report that the host has asked for. Runs on the connection thread."""

        def build(n: int, _seen: int) -> protocol.Request:
            # The connection's lock is held, so a new request for these permits follows this one.
            leases = self._held_leases.find(wanted.counters)
            returned = [lease.counter for lease in leases if lease.return_permit()]
            return protocol.Report(n, self._pop_acks(), [], returned, wanted.number)

        with suppress(EmbedqError):
            self._connection.send(build, lambda _: None)
