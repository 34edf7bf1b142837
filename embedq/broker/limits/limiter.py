"""Enforcement of a group's rate and concurrency limits.

A claim moves ready messages from the ready index to one backlog per limit key, and delivers the
first message whose key has capacity. A message in a backlog has no delivery row, so waiting costs
no attempt, and it keeps an entry in the index, so it is not loaded twice.

Concurrency is derived from the group's leases, so a slot is freed however its lease ends. Rates
use sliding windows whose usage is stored in the same commit as the deliveries.

In a group with `fair=True`, the keys take turns instead; see `FairLimiter` and `scope.Turns`.

The key of a job call can be a function of its arguments, which only workers can evaluate. If the
producer did not store the key, the call waits here until a worker has reported it; see `keys`.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import count, islice
from random import Random
from typing import Final

import msgspec

from embedq.broker.call_records import commit_recorded
from embedq.broker.core import Core
from embedq.broker.limits.options import JOB_HEADER, DeliveryLimit, RateDelays
from embedq.broker.limits.scope import (
    FIRST_TURN,
    LAST_RANK,
    POSITION_MASK,
    SEQ_MASK,
    FairScope,
    Scope,
    SharedTurnScope,
    Turns,
    decrement,
    rank_of,
)
from embedq.broker.ready import FRESH, Entry, Timeline
from embedq.broker.refill import rebuild_index, recover_leases
from embedq.broker.retries import limit_claim, next_suspect
from embedq.broker.state import GroupState, Lease
from embedq.clock import SystemClock, to_ms
from embedq.errors import InvalidOption
from embedq.storage import tail
from embedq.storage.ops import Op, RecordUsage, SaveLimits
from embedq.storage.read import limits as limit_queries
from embedq.storage.read.limits import Usage
from embedq.storage.writer import Task

_log = logging.getLogger("embedq")

#: Messages that one claim examines before it releases the writer lock.
_SCAN_BATCH: Final = 256
_FAIR_SCAN_BATCH: Final = 2048
#: Waiting messages that `computed_keys` examines.
_KEY_SEARCH: Final = 10_000
#: Seconds of real time after which messages share one key if no worker has computed their keys.
KEY_TIMEOUT_S: Final = 30.0

_decode_headers = msgspec.msgpack.Decoder(dict[str, str]).decode
#: A stored window is named by its scope and its key, which is None for the rate of all keys.
_decode_window = msgspec.json.Decoder(tuple[tuple[str, str] | None, str | None]).decode


def _window_name(scope: Scope, key: str | None) -> str:
    return msgspec.json.encode((scope.limit.scope, key)).decode()


class Limiter:
    """Selects the deliveries of a group that has limits. Requires the writer lock."""

    def __init__(self, engine: Core, group: GroupState, limits: Sequence[DeliveryLimit]) -> None:
        self.limits = tuple(limits)
        self.needs_refill: int | Timeline | None = None
        self.should_retry = False
        self._engine = engine
        self._group = group
        self._index = group.index
        self._scope_headers = sorted({limit.scope[0] for limit in limits if limit.scope})
        self._scopes: dict[tuple[str, str] | None, Scope] = {}
        self._running: dict[int, tuple[Scope, str]] = {}
        #: The monotonic and wall-clock times at which leased messages were counted against a rate.
        self._charged_at: dict[int, tuple[int, int]] = {}
        #: The messages that the backlogs have taken from the tail. Some may have been delivered.
        self._from_tail: set[int] = set()
        #: The ranks at which leased messages were taken, and those of them that will not start.
        self._taken_at: dict[int, int] = {}
        self._unstarted: set[int] = set()
        #: Messages that are no longer ready, but may still be in a backlog.
        self._discarded: set[int] = set()
        self._generation = 0  # the index generation for which the state was built
        self._computed_keys: dict[int, str] = {}  # of messages outside the backlogs
        self._keys_deadline: float | None = None
        self._keys_timed_out = False
        # The state of the current claim.
        self._filled: set[tuple[Scope, str]] = set()  # keys that this prefetch has made full
        self._end_rank = LAST_RANK
        self._usage: Counter[tuple[Scope, str | None, int]] = Counter()
        self._scanned = 0
        self._scanned_rank = -1
        self._now = 0

    def take(
        self, limit: int, now: int, *, prefetch: bool = False
    ) -> tuple[list[int], list[tuple[int, Entry]], list[int]]:
        """Remove up to `limit` messages that the limits allow; see `ReadyIndex.take`.

        Only the first message of a prefetch can have a rate, because the others start later than
        they are counted. A prefetch also ends before a message that waits only for an earlier
        message of the same prefetch, so that the order is that of single claims.
        """
        self._begin(now)
        index = self._index
        order: list[int] = []
        self.needs_refill = index.needs_refill(limit, now)
        if self.needs_refill is not None:
            return [], [], order
        self._scanned_rank = self._rank_before_index()
        suspect = self._allowed_suspect()
        wanted = limit
        if suspect is not None:
            wanted = self._take_suspect(suspect, order, limit, now)
        elif self._group.isolated:
            wanted = limit_claim(self._engine, self._group, None, limit)
        while len(order) < wanted:
            found = self._find(limit, now)
            if found is None:
                break
            rank, scope, key = found
            if scope.is_unlimited:
                order += self._take_unlimited(scope, wanted - len(order), rank)
                continue
            if prefetch and order and scope.has_rate:
                break
            order.append(rank & SEQ_MASK)
            self._charge(order[-1], scope, key, now)
            self._taken_at[order[-1]] = rank
            scope.take(key)
            if prefetch and scope.has_key_limit and scope.key_is_full(key):
                self._filled.add((scope, key))
                if key in scope.backlogs:
                    self._end_rank = min(self._end_rank, scope.next_rank(key))
        taken = [(seq, index.entries.pop(seq)) for seq in order]
        fresh = [seq for seq, entry in taken if entry is FRESH]
        return fresh, [pair for pair in taken if pair[1] is not FRESH], order

    def _take_suspect(
        self, suspect: tuple[int, Scope, str], order: list[int], limit: int, now: int
    ) -> int:
        """Add a crash suspect to `order` unless it must wait, and return the claim's new limit."""
        seq, scope, key = suspect
        wanted = limit_claim(self._engine, self._group, seq, limit)
        if wanted:
            order.append(seq)
            self._index.remove_suspect(seq)
            self._charge(seq, scope, key, now)
        return wanted

    def _rank_before_index(self) -> int:
        """Return a rank that precedes the messages in the index, which needs no refill.

        Without this bound, every claim would move more messages to the backlogs.
        """
        index = self._index
        head = index.streams[0].head
        if not head or index.top or index.requeued[0] or index.tail.heap:
            return -1
        return rank_of(0, head[0], head[0]) - 1

    def _take_unlimited(self, scope: Scope, limit: int, first: int) -> list[int]:
        """Fast path: remove the messages without limits that precede all other allowed ones."""
        others = (each.first() for each in self._scopes.values() if each is not scope)
        end = min(self._scanned_rank, self._end_rank, *[found[0] for found in others if found])
        popped = scope.pop_until("", max(first, end), limit)
        entries, discarded = self._index.entries, self._discarded  # `_is_waiting`, without calls
        seqs = [n for rank in popped if (n := rank & SEQ_MASK) in entries and n not in discarded]
        self._running.update(dict.fromkeys(seqs, (scope, "")))
        return seqs

    def can_deliver(self, now: int) -> bool:
        """Return whether `take(1)` would find a message, or may once its key is known."""
        self._begin(now)
        if self._allowed_suspect() is None and self._find(1, now) is None:
            return self.needs_keys
        self._group.waiters.wake()  # `_begin` may have removed the expiry that a claim waits for
        return True

    def has_slot(self, seq: int) -> bool:
        """Return whether a run that requests its slot may continue. Claims already count it."""
        recover_leases(self._engine, self._group)
        self.can_deliver(self._engine.now_ms())  # updates `_running`
        if (own := self._running.get(seq)) is None or own[0].unknown.blocking:
            return False
        idle = {k.seq for k, v in self._group.waiting_runs.items() if v.slot != "held"}
        others = sum(each == own for n, each in self._running.items() if n not in idle)
        return (slots := own[0].limit.concurrency_per_key) is None or others < slots

    def usage_ops(self, now: int) -> Sequence[Op]:
        """Return the operations that store the rate usage of the latest `take`."""
        usage = [
            Usage(_window_name(scope, key), deliveries, now + period)
            for (scope, key, period), deliveries in self._usage.items()
        ]
        return [RecordUsage(self._group.id, usage)] if usage else ()

    def refund(self, seqs: Iterable[int]) -> Sequence[Op]:
        """Stop counting prefetched messages that will not start, and return the operations."""
        usage, seqs = [], list(seqs)
        self.keep_turns(seqs)
        for seq in self._charged_at.keys() & seqs:
            (monotonic, now), (scope, key) = self._charged_at.pop(seq), self._running[seq]
            for window, name in ((scope.total, None), (scope.per_key, key)):
                if window.rate and window.remove(monotonic + window.rate.period_ms, name or ""):
                    usage.append(Usage(_window_name(scope, name), -1, now + window.rate.period_ms))
        return [RecordUsage(self._group.id, usage)] if usage else ()

    def keep_turns(self, seqs: Iterable[int]) -> None:
        """Let the keys of leased messages that will not start keep their turns."""
        self._unstarted.update(self._taken_at.keys() & seqs)

    def next_due(self) -> int | None:
        """Return the time (ms) at which a rate may allow a waiting message, or None."""
        unexamined = self._index.has_ready or self._index.suspects
        expiries = []
        for scope in self._scopes.values():
            window = scope.total if scope.total.is_full() else scope.per_key
            if window.log and (scope.backlogs or unexamined):
                expiries.append(window.log[0][0])
        delays = [expiry - to_ms(self._engine.monotonic()) for expiry in expiries]
        if self._keys_deadline is not None and self.needs_keys:
            delays.append(to_ms(self._keys_deadline - SystemClock.monotonic()) + 1)
        return self._engine.now_ms() + min(delays) if delays else None

    def rate_delays(self) -> RateDelays:
        """Return the delays of the limit without a scope, which is that of a batch consumer."""
        group, index = self._group, self._index
        if not self._scopes or group.queue.paused or group.isolated or index.suspects:
            return RateDelays()  # no claim can extend a batch, whatever the rates admit
        now = to_ms(self._engine.monotonic())
        return self._scopes[None].rate_delays(now, has_unscanned=index.has_ready)

    def discard(self, seq: int) -> None:
        """Ignore a message that stays in the index. `_scan` removes many in one search."""
        self._discarded.add(seq)

    def _is_waiting(self, seq: int) -> bool:
        return seq in self._index.entries and seq not in self._discarded

    def backlog(self) -> Iterator[int]:
        """Iterate over the seqs in all backlogs."""
        if self._generation == self._index.generation:
            for scope in self._scopes.values():
                for ranks in (*scope.backlogs.values(), scope.unknown.ranks()):
                    yield from filter(self._is_waiting, (rank & SEQ_MASK for rank in ranks))

    @property
    def holds_tail(self) -> bool:
        """Whether the backlogs may hold a message that was released to the tail."""
        return not self._index.entries.keys().isdisjoint(self._from_tail)

    @property
    def needs_keys(self) -> bool:
        """Whether messages are waiting for a worker to compute their keys."""
        return any(scope.unknown for scope in self._scopes.values())

    def computed_keys(self, waiting: int) -> dict[int, str]:
        """Return the keys of the leased messages, and that of `waiting` if it is found soon."""
        keys = self._computed_keys | {seq: key for seq, (_, key) in self._running.items()}
        backlogs = (each.backlogs for each in self._scopes.values() if each.limit.computed_key)
        ranks = ((key, rank) for each in backlogs for key, heap in each.items() for rank in heap)
        found = islice(ranks, _KEY_SEARCH)
        keys.update((waiting, key) for key, rank in found if rank & SEQ_MASK == waiting)
        packed = (each.packed_key(waiting) for each in self._scopes.values())
        keys.update((waiting, key) for key in packed if key is not None)
        return keys

    def key_requests(self) -> list[int]:
        """Return the seqs whose keys are needed first."""
        return [seq for scope in self._scopes.values() for seq in scope.unknown.request()]

    def set_keys(self, keys: Mapping[int, str]) -> None:
        """Apply the keys that a worker has computed for `key_requests`."""
        for scope in self._scopes.values():
            self._computed_keys |= {seq: keys[seq] for seq in scope.unknown.blocking & keys.keys()}
            for key, rank in scope.unknown.resolve(keys):
                scope.add(key, rank)

    def expect_keys(self) -> None:
        """Restart the timeout for keys, because a worker that computes them is running."""
        self._keys_timed_out = False
        self._keys_deadline = SystemClock.monotonic() + KEY_TIMEOUT_S if self.needs_keys else None

    def _request_keys(self) -> None:
        if self._keys_deadline is None:
            self._keys_deadline = SystemClock.monotonic() + KEY_TIMEOUT_S
        self._engine.limit_key_waiters.wake([self._group.id])

    def _check_keys_deadline(self) -> None:
        """Stop waiting for keys if only consumers that cannot compute them are running."""
        if not self.needs_keys:
            self._keys_deadline = None
        elif self._keys_deadline is not None and self._keys_deadline <= SystemClock.monotonic():
            _log.warning(
                "no worker has computed the limit keys of queue %r for %g s, so the calls without "
                "a key share one; start a worker on %s whose job declares limit_key",
                self._group.queue.name,
                KEY_TIMEOUT_S,
                self._engine.path,
            )
            self._keys_deadline, self._keys_timed_out = None, True
            while seqs := self.key_requests():
                self.set_keys(dict.fromkeys(seqs, ""))

    def _begin(self, now: int) -> None:
        """Start a claim: bring the windows and the running counts up to date."""
        self.needs_refill, self.should_retry = None, False
        self._scanned, self._scanned_rank = 0, -1
        self._usage.clear()
        self._filled.clear()
        self._end_rank = LAST_RANK
        self._now = to_ms(self._engine.monotonic())
        if self._generation != self._index.generation:
            self._rebuild(now)
        if self._keys_deadline is not None:
            self._check_keys_deadline()
        for scope in self._scopes.values():
            scope.unknown.blocking.clear()
            scope.total.expire(self._now)
            for key in scope.per_key.expire(self._now):
                scope.update(key)
        leases = leases_with_slots(self._group)
        for seq in self._running.keys() - leases.keys():
            scope, key = self._running.pop(seq)
            self._charged_at.pop(seq, None)
            if scope.limit.concurrency_per_key:
                decrement(scope.running, key, 1)
            if scope.has_key_limit:
                scope.update(key)
            rank = self._taken_at.pop(seq, 0)
            if seq in self._unstarted:
                self._unstarted.remove(seq)
                scope.restore_turn(key, rank)
                self._computed_keys[seq] = key  # otherwise later calls could overtake it
        if len(leases) > len(self._running):
            self._count_leases(list(leases.keys() - self._running.keys()))

    def _count_leases(self, seqs: list[int]) -> None:
        for seq, scope, key in self._classify(seqs):
            if key is None:
                scope.unknown.blocking.add(seq)
            else:
                self._count_running(seq, scope, key)

    def _rebuild(self, now: int) -> None:
        scopes = self._create_scopes((DeliveryLimit(), *self.limits))
        self._scopes = {scope.limit.scope: scope for scope in scopes}
        self._running, self._charged_at, self._taken_at, self._unstarted = {}, {}, {}, set()
        stored = self._engine.store.query(
            lambda db: limit_queries.stored_usage(db, self._group.id, now)
        )
        for name, deliveries, expires in stored:
            try:
                selector, key = _decode_window(name)
                scope = self._scopes[selector]
            except (KeyError, msgspec.MsgspecError):
                continue  # the limit was removed, or the row is damaged
            window = scope.total if key is None else scope.per_key
            if window.rate is not None:
                # The period may have been shortened, or the wall clock may have moved back.
                remaining = min(expires - now, window.rate.period_ms)
                window.add(self._now + remaining, key or "", deliveries)
        self._generation = self._index.generation

    def _create_scopes(self, limits: Sequence[DeliveryLimit]) -> Iterable[Scope]:
        return map(Scope, limits)

    def _classify(self, seqs: list[int]) -> Iterator[tuple[int, Scope, str | None]]:
        """Yield the scope and key of each message. The key is None if a worker must compute it."""
        scopes, default = self._scopes, self._scopes[None]
        stored: dict[int, tuple[bytes, str]] = {}
        if self._scope_headers or default.is_keyed:
            jobs = [scope[1] for scope in scopes if scope and scope[0] == JOB_HEADER]
            stored = self._engine.store.query(lambda db: limit_queries.headers_of(db, seqs, jobs))
        is_plain = not default.is_keyed and all(scope is None or scope[1] for scope in scopes)
        for seq in seqs:
            if is_plain and seq not in stored:  # a fast path for the usual case
                yield seq, default, ""
                continue
            encoded, job = stored.get(seq, (b"", ""))
            try:
                headers = _decode_headers(encoded) if encoded else {}
            except (msgspec.MsgspecError, TypeError, UnicodeDecodeError):
                headers = {}  # the claim dead-letters the message as corrupt
            if job:  # the header is missing if the producer did not know of the limit
                headers[JOB_HEADER] = job
            scope = default
            for name in self._scope_headers:
                scope = scopes.get((name, headers.get(name, "")), scope)
            key = headers.get(scope.limit.key_header) if scope.is_keyed else ""
            yield seq, scope, self._missing_key(seq, scope) if key is None else key

    def _missing_key(self, seq: int, scope: Scope) -> str | None:
        if not scope.limit.computed_key or self._keys_timed_out:
            return ""
        if seq not in self._computed_keys:
            self._request_keys()
        return self._computed_keys.get(seq)

    def _allowed_suspect(self) -> tuple[int, Scope, str] | None:
        """Return the seq, scope and key of the next crash suspect, if it can be delivered."""
        if (seq := next_suspect(self._engine, self._group)) is None:
            return None
        ((_, scope, key),) = self._classify([seq])
        if key is None:
            scope.unknown.blocking.add(seq)
        if key is None or scope.unknown.blocking:
            return None
        return None if scope.total.is_full() or scope.key_is_full(key) else (seq, scope, key)

    def _find(self, limit: int, now: int) -> tuple[int, Scope, str] | None:
        """Return the first allowed message, scanning the index until none can precede it."""
        while not all(scope.total.is_full() for scope in self._scopes.values()):
            best = self._first_in_backlogs()
            if best is not None and best[0] > self._end_rank:
                best = None
            if (self._end_rank if best is None else best[0]) <= self._scanned_rank:
                return best
            if self._scanned >= _SCAN_BATCH + limit:
                self.should_retry = True
                break
            if not self._scan(limit, now):
                return best if self.needs_refill is None else None
        return None

    def _first_in_backlogs(self) -> tuple[int, Scope, str] | None:
        best = None
        for scope in self._scopes.values():
            while (first := scope.first()) and not self._is_waiting(first[0] & SEQ_MASK):
                scope.pop(first[1])  # settled by id, or discarded
            if first is not None and (best is None or first[0] < best[0]):
                best = first[0], scope, first[1]
        return best

    def _scan(self, limit: int, now: int, batch: int = 0) -> bool:
        """Move at least `limit` ready messages to the backlogs. Return False if there were none.

        Up to `batch` messages are moved if they are loaded already.
        """
        index = self._index
        places = {seq: tail.place_of(due) for seq, due in index.tail.due_times.items()}
        moved: dict[int, Entry] = {}
        while len(moved) <= self._scanned:  # doubles the batch while all keys are full
            self.needs_refill = index.needs_refill(limit, now)
            if self.needs_refill is not None:
                break
            fresh, others, _ = index.take(max(limit, batch and index.loaded_count(batch)), now)
            if not fresh and not others:
                break
            moved.update(dict.fromkeys(fresh, FRESH))
            moved.update(others)
        if not moved:
            return False
        self._add_to_backlogs(moved, places)
        return True

    def _add_to_backlogs(self, moved: dict[int, Entry], places: dict[int, int]) -> None:
        """Add messages that were taken from the index. `places` orders those from its tail."""
        index = self._index
        if self._discarded and not self._discarded.isdisjoint(moved):
            for scope in self._scopes.values():
                scope.discard(self._discarded)
            self._discarded = set()
        index.entries.update(moved)
        self._from_tail = {n for n in self._from_tail if n in index.entries and n not in moved}
        self._from_tail.update(places.keys() & moved.keys())
        self._scanned += len(moved)
        for seq, scope, key in self._classify(list(moved)):
            rank = rank_of(moved[seq].priority, places.get(seq, seq), seq)
            self._scanned_rank = max(self._scanned_rank, rank)
            if key is None:
                scope.unknown.add(rank)
                continue
            scope.add(key, rank)
            if self._filled and (scope, key) in self._filled:
                self._end_rank = min(self._end_rank, scope.next_rank(key))
        kept = (n for n in self._computed_keys if n in index.entries or n in self._group.leases)
        self._computed_keys = {n: self._computed_keys[n] for n in kept if n not in moved}

    def _count_running(self, seq: int, scope: Scope, key: str) -> None:
        self._running[seq] = scope, key
        if scope.limit.concurrency_per_key:
            scope.running[key] += 1
        self._computed_keys.pop(seq, None)

    def _charge(self, seq: int, scope: Scope, key: str, now: int) -> None:
        self._count_running(seq, scope, key)
        if not scope.has_rate:
            return
        # The index keeps cancelled and expired messages until a claim drops them.
        if self._engine.store.query(lambda db: limit_queries.is_deliverable(db, seq, now)):
            self._charged_at[seq] = self._now, now
            for window, name in ((scope.total, None), (scope.per_key, key)):
                if window.rate is not None:
                    window.add(self._now + window.rate.period_ms, name or "", 1)
                    self._usage[scope, name, window.rate.period_ms] += 1


class FairLimiter(Limiter):
    """Selects the deliveries of a group in which keys take turns.

    Any ready message can have a new key, so a delivery waits until the backlogs hold all ready
    messages of its priority. That scan can take many claims, each of which asks for a retry. A
    call whose key a worker must compute takes no turn until then, and delays no other message.
    """

    #: Whether the latest claim ended before it could deliver a message.
    _is_scanning = False
    #: The queue's number of puts when that scan began, and the messages that it has scanned.
    _puts_before_scan = _scan_total = 0

    def take(
        self, limit: int, now: int, *, prefetch: bool = False
    ) -> tuple[list[int], list[tuple[int, Entry]], list[int]]:
        """Remove up to `limit` messages in the order of their turns."""
        fresh, others, order = super().take(limit, now, prefetch=prefetch)
        if not self._is_scanning and self._scanned_rank == LAST_RANK:  # in all priorities
            for scope in self._scopes.values():
                if isinstance(scope, FairScope):
                    scope.forget_idle_keys()
        return fresh, others, order

    def _begin(self, now: int) -> None:
        if self._is_scanning and (self.should_retry or self.needs_refill is not None):
            self._scan_total += self._scanned
        else:
            self._puts_before_scan, self._scan_total = self._group.queue.puts, 0
        self._is_scanning = True
        super()._begin(now)

    def _create_scopes(self, limits: Sequence[DeliveryLimit]) -> Iterable[Scope]:
        rng = Random(self._engine.store.epoch)  # noqa: S311 - reproducible in tests
        numbers, recovered_seq = count(FIRST_TURN), self._index.recovered_seq
        shared = Turns(numbers, rng, recovered_seq)
        for limit in limits:
            if limit.fair:
                yield FairScope(limit, self._index, Turns(numbers, rng, recovered_seq))
            else:
                yield SharedTurnScope(limit, self._index, shared)

    def _find(self, limit: int, now: int) -> tuple[int, Scope, str] | None:
        """Return the message whose turn it is, after scanning the whole of its priority."""
        if self._scanned_rank != LAST_RANK and not self._scan_priority(limit, now):
            return None
        self._is_scanning = False
        best = self._first_in_backlogs()
        return None if best is None or best[0] > self._end_rank else best

    def _scan_priority(self, limit: int, now: int) -> bool:
        """Continue the scan, and return whether the claim may deliver the next turn."""
        while not all(scope.total.is_full() for scope in self._scopes.values()):
            best = self._first_in_backlogs() if self._scanned_rank >= 0 else None
            if best is not None and self._is_priority_scanned(best[0], now):
                return True
            if self._scanned >= _FAIR_SCAN_BATCH:
                self.should_retry = True
            elif self._scan(limit, now, _FAIR_SCAN_BATCH):
                continue
            elif self.needs_refill is None:
                self._scanned_rank = LAST_RANK
                return True
            if best is None or not self._is_outpaced():
                break
            _, scope, key = best
            return scope.backlogs[key][0] <= self._scanned_rank  # the key keeps its order
        return False

    def _is_priority_scanned(self, rank: int, now: int) -> bool:
        index = self._index
        has_unloaded = index.delayed.needs_load(now) or index.retries.needs_load(now)
        return rank | POSITION_MASK <= self._scanned_rank and not has_unloaded

    def _is_outpaced(self) -> bool:
        """Return whether producers are so fast that the scan may never end."""
        puts = self._group.queue.puts - self._puts_before_scan
        return puts > max(_FAIR_SCAN_BATCH, (self._scan_total + self._scanned) // 2)


def leases_with_slots(group: GroupState) -> dict[int, Lease]:
    """Return the leases that count towards concurrency limits, by seq."""
    if not group.waiting_runs:
        return group.leases
    returned = {lease for lease, run in group.waiting_runs.items() if run.slot == "returned"}
    return {seq: lease for seq, lease in group.leases.items() if lease not in returned}


def limits_of(group: GroupState) -> tuple[DeliveryLimit, ...]:
    """Return a group's limits."""
    limiter = group.index.limiter
    return () if limiter is None else limiter.limits


def rate_delays(engine: Core, group: GroupState) -> RateDelays:
    """Implement `Admin.rate_delays`."""
    with engine.writer.entry, engine.writer.lock:
        if isinstance(limiter := group.index.limiter, Limiter):
            return limiter.rate_delays()
    return RateDelays()


def _install(engine: Core, group: GroupState, limits: Sequence[DeliveryLimit]) -> None:
    index = group.index
    if isinstance(index.limiter, FairLimiter):
        rebuild_index(engine, group)  # its backlogs can hold millions of messages
    elif index.limiter is not None:
        for seq in list(index.limiter.backlog()):
            entry = index.entries[seq]
            index.requeue(seq, Entry() if entry is FRESH else entry)
    kind = FairLimiter if any(limit.fair for limit in limits) else Limiter
    index.limiter = kind(engine, group, limits) if limits else None
    group.is_watched = True


def load_limits(engine: Core) -> None:
    """Apply the stored limits. Requires the writer lock once the engine is open."""
    stored = engine.store.query(limit_queries.stored_limits)
    for group in engine.groups():
        try:
            encoded = stored.get(group.id, "[]")
            limits = msgspec.json.decode(encoded, type=tuple[DeliveryLimit, ...])
        except (msgspec.MsgspecError, TypeError) as error:
            _log.warning("ignoring the damaged limits of %r: %s", group, error)
            continue
        if limits != limits_of(group):
            group.index.recovered_seq = engine.store.last_seq
            _install(engine, group, limits)


class _SetLimitsTask(Task):
    __slots__ = ("_engine", "_group", "_limits")

    exclusive = True  # a claim must be prepared and applied under the same limits

    def __init__(self, engine: Core, group: GroupState, limits: Sequence[DeliveryLimit]) -> None:
        super().__init__(64)
        self._engine = engine
        self._group = group
        self._limits = limits

    def prepare(self) -> Sequence[Op]:
        encoded = msgspec.json.encode(self._limits).decode() if self._limits else None
        return (SaveLimits(self._group.id, encoded),)

    def apply(self) -> None:
        engine, group = self._engine, self._group
        previous = limits_of(group)
        _install(engine, group, self._limits)
        recover_leases(engine, group)
        group.waiters.wake_all()  # their claims may allow a direct handoff
        group.queue.joiners.wake_all()
        engine.recalls.recall(group.queue.id)
        if not set(previous) <= set(self._limits):
            old, new = (", ".join(map(str, each)) or "none" for each in (previous, self._limits))
            changes = f"the limits of group {group.name!r}: {old} -> {new}"
            engine.events.emit("settings_changed", queue=group.queue.name, changes=changes)


def set_limits(engine: Core, group: GroupState, limits: Sequence[DeliveryLimit]) -> None:
    """Store and apply a group's limits, replacing the previous ones."""
    if len({limit.scope for limit in limits}) < len(limits):
        raise InvalidOption(
            f"group {group.name!r} was given several limits for the same messages",
            hint="combine them into one limit",
        )
    if set(limits) != set(limits_of(group)):
        commit_recorded(engine, _SetLimitsTask(engine, group, limits))
    elif isinstance(limiter := group.index.limiter, Limiter):
        with engine.writer.entry, engine.writer.lock:
            limiter.expect_keys()
