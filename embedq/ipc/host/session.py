"""What a host knows of one client: its leases, its open requests, what waits to be sent to it.

Knows: places for marks, which numbers were answered, how much a client may leave unread.
Does not know: sockets, the desk, when a session ends (sessions.py).

Belongs to the thread of the server's loop, but for `is_alive`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from embedq.broker.awaiting import LoopWaiter
from embedq.broker.leases import Lease, is_singular
from embedq.broker.numbered import Numbers
from embedq.ipc import protocol
from embedq.ipc.progress import Progress, decode_words, read_words
from embedq.ipc.protocol import Hello, LeaseToken, Response, WireDisposition
from embedq.message import ErrorInfo

_log = logging.getLogger("embedq.ipc")

#: Bytes of answers that wait for a client that does not read; beyond, nothing is claimed for it.
BACKPRESSURE_BYTES: Final = 8 << 20
#: Answers that wait likewise.
BACKPRESSURE_FRAMES: Final = 1_000
#: Bytes beyond which the client is dropped.
MAX_UNSENT_BYTES: Final = 256 << 20

#: Answers to other requests than puts that are remembered, should they have to be repeated.
_MAX_CACHED_RESULTS: Final = 1_024

#: Bytes of answers that go into one message of the wire, as far as there is more than one.
_MESSAGE_BYTES: Final = 1 << 20
_MESSAGE_FRAMES: Final = 1_000


class SessionLease(NamedTuple):
    """A lease of the session. `mark`: its place in the client's marks, -1 without one.

    `outside`: a client of a listener has it, and none of our code runs with it.
    """

    lease: Lease
    slot: int
    for_listener: bool = False


class Session:
    """One client, from its first Hello until it leaves or is given up."""

    def __init__(
        self, hello: Hello, results: Numbers, slots: int, *, recovering: bool = False
    ) -> None:
        self.token = hello.session
        self.results = results
        self.id = results.session
        #: Where answers go; None while it is not connected.
        self.address: bytes | None = None
        self.ended = False
        #: An earlier host has left it: it has not said hello to this one.
        self.recovering = recovering
        #: What came of it, once it has ended.
        self.cause: ErrorInfo | None = None
        self.update(hello)
        self.leases: dict[int, SessionLease] = {}
        #: Counters of leases that a request under way will end.
        self.settling: set[int] = set()
        #: Counters of which the client said that their handlers run.
        self.known_started: set[int] = set()
        #: What the leases of an earlier host were given out as: (epoch, counter), by counter.
        self.recovered: dict[int, tuple[int, int]] = {}
        #: New counters of what was given anew, by the old ones, and the other way round.
        self._new_counters: dict[int, int] = {}
        self._old_counters: dict[int, int] = {}
        self._words: list[int] | None = None
        self.allocate_slots(slots)
        self.tasks: dict[int, asyncio.Task[None]] = {}
        self.waiters: dict[int, LoopWaiter] = {}
        self.committing: set[int] = set()
        self._cached_results: OrderedDict[int, object] = OrderedDict()
        self._watermark = 0
        #: Request numbers of the latest settlements recorded in `numbers`.
        self.recorded: deque[int] = deque()
        self.subscriptions: dict[str, Callable[[], None]] = {}
        self._outbox: deque[tuple[Response, int]] = deque()
        self.unsent_bytes = 0
        self._writable: asyncio.Event | None = None
        #: Events that it missed because too much waited.
        self.dropped_events = 0

    def update(self, hello: Hello) -> None:
        """Take over what the client says about itself."""
        self.name = hello.name
        self.pid = hello.pid
        self.table_path = hello.marks
        self.supervisor = hello.boss

    def __str__(self) -> str:
        """Name it for people."""
        return f"{self.name} (process {self.pid})"

    def is_alive(self) -> bool:
        """Whether leases are renewed for it. Called under the broker's lock, from any thread."""
        return not self.ended

    def allocate_slots(self, slots: int) -> None:
        """Give out the places of a file of marks, before there are leases."""
        self.slots = slots
        self._free_slots = list(range(slots - 1, -1, -1))

    def add_recovered(self, lease: Lease, epoch: int, counter: int) -> None:
        """Enter a lease of an earlier host, which had given it out as `counter`."""
        self.leases[lease.counter] = SessionLease(lease, -1)
        self.recovered[lease.counter] = (epoch, counter)

    def add_reissued(self, lease: Lease, presented: protocol.HeldLease) -> None:
        """The client goes on holding a lease, under its new counter."""
        slot = -1
        if presented.mark in self._free_slots:
            self._free_slots.remove(presented.mark)
            slot = presented.mark
        self.leases[lease.counter] = SessionLease(lease, slot, presented.outside)
        self.recovered.pop(lease.counter, None)
        self._new_counters[presented.counter] = lease.counter
        self._old_counters[lease.counter] = presented.counter
        if presented.started:
            self.known_started.add(lease.counter)

    def find(
        self, token: LeaseToken | WireDisposition | protocol.HeldLease
    ) -> SessionLease | None:
        """Return a lease by its token, as this host or the one before has given it out."""
        held = self.leases.get(token.counter)
        if held is None or not _matches(held, token):
            held = self.leases.get(self._new_counters.get(token.counter, 0))
            if held is None or not _matches(held, token):
                return None
        return held

    def add(self, lease: Lease, *, for_listener: bool = False) -> int:
        """Enter a lease; return its place for marks."""
        slot = self._free_slots.pop() if self._free_slots else -1
        self.leases[lease.counter] = SessionLease(lease, slot, for_listener)
        return slot

    def begin_settle(
        self, dispositions: Iterable[WireDisposition]
    ) -> tuple[list[SessionLease | None], list[int]]:
        """Find the leases that are to end, None for those that no longer count.

        Also returns their counters, for `dropped` or `kept`: none of them can be taken twice.
        """
        found: list[SessionLease | None] = []
        taken = []
        for disposition in dispositions:
            held = self.find(disposition)
            if held is None or held.lease.counter in self.settling:
                found.append(None)
                continue
            self.settling.add(held.lease.counter)
            taken.append(held.lease.counter)
            found.append(held)
        return found, taken

    def remove_leases(self, counters: Iterable[int]) -> None:
        """Leases have ended: their places are free."""
        for counter in counters:
            self.settling.discard(counter)
            self.known_started.discard(counter)
            self.recovered.pop(counter, None)
            self._old_counters.pop(counter, None)
            held = self.leases.pop(counter, None)
            if held is not None and held.slot >= 0:
                self._free_slots.append(held.slot)

    def abort_settle(self, counters: Iterable[int]) -> None:
        """What was to end these leases failed: they still count."""
        self.settling.difference_update(counters)

    @property
    def holds_leases(self) -> bool:
        """Whether any lease is still held: one may be settled whose request waits for others."""
        return any(held.lease.is_held for held in self.leases.values())

    def pop_lost(self) -> list[int]:
        """Drop the leases that somebody else has ended; return their counters."""
        lost = [
            counter
            for counter, held in self.leases.items()
            if counter not in self.settling and not held.lease.is_held
        ]
        self.remove_leases(lost)
        return lost

    def progress(self, epoch: int) -> Mapping[int, Progress]:
        """Return how far deliveries have come, by the client's marks; the others only wait.

        Where nobody can tell, they have started. `epoch`: of the host that gave them out.
        """
        self.snapshot_progress()
        if not self._words:
            return dict.fromkeys(self.leases, Progress.STARTED)
        table_epoch, *words = self._words
        states = decode_words(words)
        found: dict[int, Progress] = {}
        for counter, held in self.leases.items():
            has_slot = held.slot >= 0 or counter in self.recovered
            if counter in self._old_counters:
                progress = self._reissued_progress(words, counter, held.slot)
            elif counter in self.recovered:
                progress = self._recovered_progress(table_epoch, states, counter)
            else:
                progress = states.get(counter) if table_epoch in {0, epoch} else None
            if progress is None and (not has_slot or counter in self.known_started):
                progress = Progress.STARTED
            if progress is not None:
                found[counter] = progress
        return found

    def _reissued_progress(self, words: Sequence[int], counter: int, slot: int) -> Progress | None:
        """Look at its own place: the client may have died before it wrote the new name there."""
        states = decode_words(words[slot : slot + 1] if slot >= 0 else ())
        return states.get(counter, states.get(self._old_counters[counter]))

    def _recovered_progress(
        self, table_epoch: int, states: Mapping[int, Progress], counter: int
    ) -> Progress | None:
        issued_epoch, original_counter = self.recovered[counter]
        if 0 < table_epoch < issued_epoch:
            # Given anew by a host that died with the client, before that wrote the new name.
            if is_singular(original_counter):
                return states.get(original_counter)  # it was the old one
            return Progress.STARTED if states else None
        return states.get(original_counter) if table_epoch in {0, issued_epoch} else None

    def snapshot_progress(self) -> None:
        """Read the marks for the last time: nobody writes them any more."""
        if self._words is not None or self.table_path is None:
            return
        try:
            self._words = list(read_words(self.table_path))
        except OSError as error:
            _log.warning("the marks %s cannot be read: %s", self.table_path, error)
            self._words = []

    def is_in_flight(self, n: int) -> bool:
        """Whether request `n` is under way: its answer will come."""
        return n in self.tasks or n in self.committing

    def cache_result(self, n: int, result: object) -> None:
        """Keep what came of a request, should the client ask again."""
        self._cached_results[n] = result
        if len(self._cached_results) > _MAX_CACHED_RESULTS:
            self._cached_results.popitem(last=False)

    def cached_result(self, n: int) -> object | None:
        """Return what came of an earlier request of this number."""
        return self._cached_results.get(n)

    def advance_watermark(self, n: int) -> None:
        """All answers up to `n` have arrived."""
        if n <= self._watermark:
            return
        self._watermark = n
        self.results.see(n)
        for number in [known for known in self._cached_results if known <= n]:
            del self._cached_results[number]

    def enqueue(self, response: Response, size: int = 64) -> None:
        """Let an answer wait for the end of the loop's turn. `size`: roughly its bytes."""
        self._outbox.append((response, size))
        self.unsent_bytes += size

    def next_message(self) -> list[Response]:
        """Take the answers that go into the next message; empty: nothing waits."""
        message: list[Response] = []
        size = 0
        while self._outbox and size < _MESSAGE_BYTES and len(message) < _MESSAGE_FRAMES:
            response, frame_size = self._outbox[0]
            if message and size + frame_size > _MESSAGE_BYTES:
                break
            self._outbox.popleft()
            size += frame_size
            message.append(response)
        self.unsent_bytes -= size
        if self._writable is not None and not self.is_backpressured:
            self._writable.set()
            self._writable = None
        return message

    def clear_outbox(self) -> None:
        """Nobody is there to send to: the client asks again when it is back."""
        self._outbox.clear()
        self.unsent_bytes = 0
        if self._writable is not None:
            self._writable.set()
            self._writable = None

    @property
    def unsent_frames(self) -> int:
        """How many answers are unsent."""
        return len(self._outbox)

    @property
    def is_backpressured(self) -> bool:
        """Whether so much is unsent that nothing more is claimed."""
        return self.unsent_bytes > BACKPRESSURE_BYTES or len(self._outbox) > BACKPRESSURE_FRAMES

    async def wait_writable(self) -> None:
        """Wait until the client has read some of what waits."""
        while self.is_backpressured and not self.ended:
            if self._writable is None:
                self._writable = asyncio.Event()
            await self._writable.wait()

    def end(self) -> None:
        """The session is over: cancel what it waits for, tell it nothing more."""
        self.ended = True
        self.address = None
        for task in self.tasks.values():
            task.cancel()
        self.tasks.clear()
        for unsubscribe in self.subscriptions.values():
            unsubscribe()
        self.subscriptions.clear()
        self.clear_outbox()


def _matches(held: SessionLease, token: LeaseToken | WireDisposition | protocol.HeldLease) -> bool:
    lease = held.lease
    return lease.seq == token.seq and lease.group.id == token.group
