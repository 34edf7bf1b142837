"""Collects the messages for an MMQP poll, and coordinates concurrent polls of a queue."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Final

from embedq.errors import EmbedqError
from embedq.net import Access, Delivery, Site, Timer
from embedq_transports.mmqp.answers import FIXED_BYTES, Record
from embedq_transports.mmqp.requests import MAIN_GROUP

ResultCallback = Callable[["Sequence[Delivery] | EmbedqError"], object]
#: Called with part of the result, and a function to call once that part is settled.
PartCallback = Callable[[Sequence[Delivery], Callable[[], None]], object]
#: Messages per claim. All bodies of a claim are held in memory.
_INITIAL_STEP, _MAX_STEP = 16, 256
#: The maximum size of a record without its body and group.
_RECORD_OVERHEAD: Final = FIXED_BYTES + 3 * 9 + 1
#: How long polls wait for another poll whose client does not read its response.
_STALL_S: Final = 1.0
#: Bounds how often newer polls can overtake a waiting one.
_MAX_RETRIES: Final = 8


class PollCoordinator:
    """Keeps concurrent polls of one queue from making it appear empty to each other.

    A poll hides messages while it holds a grouped message, which blocks the rest of that group,
    or a message that it skipped. A poll that finds nothing at such a time waits and tries again.
    Waiting polls retry one at a time, in order.
    """

    def __init__(self, site: Site) -> None:
        self._site = site
        #: The polls that are hiding messages, and how often a poll has joined them.
        self.blockers: set[Polling] = set()
        self.block_count = 0
        self._waiting: deque[Polling] = deque()
        self._retrying: Polling | None = None
        self._timer: Timer | None = None

    def wait(self, poll: Polling) -> None:
        """Restart a poll after a blocking one has finished."""
        self.blockers.discard(poll)
        if poll is self._retrying:
            self._retrying = None
            self._waiting.appendleft(poll)
        else:
            self._waiting.append(poll)
        if not self.blockers:
            self._retry_next()
        elif self._timer is None:
            self._timer = self._site.later(_STALL_S, self._stalled)

    def finished(self, poll: Polling) -> None:
        """Remove a poll whose messages have been settled."""
        if poll is self._retrying:
            self._retrying = None
        elif poll not in self.blockers:
            if poll in self._waiting:
                self._waiting.remove(poll)
            return
        self.blockers.discard(poll)
        self._retry_next()

    def _stalled(self) -> None:
        self.blockers.clear()
        self._retrying = None
        self._retry_next()

    def _retry_next(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._retrying is None and self._waiting:
            self._retrying = self._waiting.popleft()
            self._site.soon(self._retrying.start)
        self._timer = self._site.later(_STALL_S, self._stalled) if self._waiting else None


@dataclass(eq=False, repr=False)
class Polling:
    """Takes up to `limit` messages, optionally of one `group`, for a response of `max_bytes`.

    Bodies that are not UTF-8 would crash the original client and are skipped, as are other
    groups. Skipped messages stay leased until the poll ends so that it does not claim them again.

    Further messages of a group are claimed with `Access.take_successors`. Where that is not
    possible, `on_part` gets the messages found so far, because acking them unblocks their groups.
    `on_result` gets the rest or the error. Call `close` once those messages are settled.
    """

    _broker: Access
    _coordinator: PollCoordinator
    _queue: str
    _: KW_ONLY
    remaining: int
    remaining_bytes: int
    group: str | None
    on_result: ResultCallback
    on_part: PartCallback
    _found: list[Delivery] = field(default_factory=list)
    _skipped: list[Delivery] = field(default_factory=list)
    _skipped_groups: set[str] = field(default_factory=set)
    _step: int = _INITIAL_STEP
    _is_empty: bool = True
    _queue_exhausted: bool = False  # only successors can still be claimed
    _retries: int = 0
    _block_count: int = 0
    _was_blocked: bool = False
    #: The seqs of messages skipped because their bodies are not UTF-8.
    not_utf8: set[int] = field(default_factory=set)

    def start(self) -> None:
        """Claim the first messages. A poll for none still checks that the queue exists."""
        self._was_blocked = bool(self._coordinator.blockers)
        self._block_count = self._coordinator.block_count
        self._take()

    def close(self) -> None:
        """Let the polls that wait for this one continue."""
        self.on_result = self.on_part = _ignore  # break the reference cycle with the session
        self._found = []
        self._coordinator.finished(self)

    def _take(self) -> None:
        self._queue_exhausted = False
        limit = min(self.remaining, self._step) if self.group is None else self._step
        self._broker.take(self._queue, limit, self._taken)

    def _taken(self, result: list[Delivery] | EmbedqError) -> None:
        if isinstance(result, EmbedqError):
            self._skipped += self._found
            self._end(result)
            return
        is_full = self._collect(result)
        has_groups = any(delivery.ordering_key for delivery in self._found)
        coordinator = self._coordinator
        if (has_groups or self._skipped) and self not in coordinator.blockers:
            coordinator.blockers.add(self)
            coordinator.block_count += 1
            self._block_count += 1
        if is_full or not self.remaining:
            self._end(self._found)
        elif result and not self._queue_exhausted and self._broker.capacity > 0:
            self._take()
        elif not has_groups:
            self._end_or_retry()
        elif result or not self._queue_exhausted:
            self._queue_exhausted = True
            held = [each for each in self._found if each.ordering_key not in self._skipped_groups]
            self._broker.take_successors(held, min(self.remaining, self._step), self._taken)
        else:
            found, self._found = self._found, []
            groups = {each.ordering_key for each in found} & self._skipped_groups
            for each in self._skipped:
                if each.ordering_key in groups:
                    each.release()  # a successor must be settled before the head of its group
            self.on_part(found, self._take)

    def _collect(self, deliveries: list[Delivery]) -> bool:
        """Accept or skip each delivery, and return whether the response is full."""
        is_full, total = False, 0
        for delivery in deliveries:
            size = _RECORD_OVERHEAD + len(delivery.body) + 4 * len(group_of(delivery))
            if is_full or not self.remaining or not self._matches(delivery):
                self._skip(delivery)
            elif size > self.remaining_bytes and not self._is_empty:
                is_full = True
                self._skip(delivery)
            else:
                self.remaining_bytes -= size
                self.remaining -= 1
                self._is_empty = False
                self._found.append(delivery)
            total += size
        if total:  # next, claim about as many similar messages as still fit
            fitting = self.remaining_bytes * len(deliveries) // total
            self._step = max(1, min(2 * self._step, _MAX_STEP, fitting))
        return is_full

    def _matches(self, delivery: Delivery) -> bool:
        if self.group is not None and group_of(delivery) != self.group:
            return False
        if self._skipped_groups and delivery.ordering_key in self._skipped_groups:
            return False  # it must not overtake the skipped message
        if not delivery.body.isascii():
            try:
                delivery.body.decode()
            except UnicodeDecodeError:
                self.not_utf8.add(delivery.seq)
                return False
        return True

    def _skip(self, delivery: Delivery) -> None:
        delivery.forget_content()  # a poll may skip a whole queue
        self._skipped.append(delivery)
        if delivery.ordering_key is not None:
            self._skipped_groups.add(delivery.ordering_key)

    def _release_skipped(self) -> None:
        for delivery in self._skipped:
            delivery.release()
        self._skipped.clear()
        self._skipped_groups.clear()

    def _end_or_retry(self) -> None:
        contended = self._was_blocked or self._block_count != self._coordinator.block_count
        if self._is_empty and contended and self._retries < _MAX_RETRIES:
            self._retries += 1
            self._release_skipped()
            self._coordinator.wait(self)
        else:
            self._end(self._found)

    def _end(self, result: Sequence[Delivery] | EmbedqError) -> None:
        self._release_skipped()
        self.on_result(result)


def _ignore(*_: object) -> None:
    pass


def group_of(delivery: Delivery) -> str:
    """Return the MMQP group of a message: its ordering key, or "main"."""
    return delivery.ordering_key or MAIN_GROUP


def record_of(delivery: Delivery) -> Record:
    """Convert a delivery to a response record."""
    return Record(
        body=delivery.body,
        group=group_of(delivery),
        received=delivery.put_at_ms,
        available=delivery.put_at_ms,
        receive_count=delivery.attempt - 1,
        message_id=delivery.id.encode(),
    )
