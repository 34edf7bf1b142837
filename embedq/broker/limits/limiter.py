"""Enforcement of a group's rate and concurrency limits.

A claim moves ready messages from the ready index to one backlog per limit key, and delivers the
first message whose key has capacity. A message in a backlog has no delivery row, so waiting costs
no attempt, and it keeps an entry in the index, so it is not loaded twice.

Concurrency is derived from the group's leases, so a slot is freed however its lease ends. Rates
use sliding windows whose usage is stored in the same commit as the deliveries. A quota is a
`Meter` that the limiters of several groups share, which are each other's `peers`.

In a group with `fair=True`, the keys take turns instead; see `fair`.

The key and the cost of a message can be functions of its body, which only workers can evaluate. If
the producer did not store them, the message waits here until a worker has; see `keys`.
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from embedq.broker.claims.ready import FRESH, Entry, Timeline, WaitingClaim
from embedq.broker.claims.refill import recover_counted_leases, recover_leases
from embedq.broker.core import Core
from embedq.broker.limits.meter import Demand, Meter
from embedq.broker.limits.options import (
    JOB_HEADER,
    DeliveryLimit,
    RateDelays,
    headers_in,
    stored_cost,
)
from embedq.broker.limits.quotas import window_name
from embedq.broker.limits.scope import (
    LAST_RANK,
    SEQ_MASK,
    Scope,
    rank_of,
)
from embedq.broker.settlement.retries import limit_claim, next_suspect
from embedq.broker.state import GroupState, Lease
from embedq.clock import SystemClock, to_ms
from embedq.storage import tail
from embedq.storage.ops import Op, RecordUsage
from embedq.storage.read import limits as limit_queries
from embedq.storage.read.limits import QUOTA_GROUP, Usage

_log = logging.getLogger("embedq")

#: Messages that one claim examines before it releases the writer lock.
_SCAN_BATCH: Final = 256
#: Messages whose headers are read together, although a claim needs fewer.
_READ_AHEAD: Final = 32
#: Waiting messages that `computed_keys` examines.
_KEY_SEARCH: Final = 10_000
#: Seconds of real time after which messages share one key if no worker has computed their keys.
KEY_TIMEOUT_S: Final = 30.0
#: Seconds for which a group counts as idle after an empty claim that does not wait. They must pass
#: in real time and on the engine's clock, so that neither kind of pause affects a sandbox.
_POLL_TIMEOUT_S: Final = 5.0

#: A stored window is named by its scope and its key, which is None for the rate of all keys.
_decode_window = msgspec.json.Decoder(tuple[tuple[str, str] | None, str | None]).decode


class Computed(NamedTuple):
    """The results of a message's `limit_key` and `cost` functions."""

    key: str
    cost: int


class _Charge(NamedTuple):
    """A cost that one rate counts for `period_ms`."""

    scope: Scope
    meter: Meter
    account: str | None
    period_ms: int
    cost: int


def _usage_ops(group: int, charges: Iterable[tuple[_Charge, int]]) -> list[Op]:
    """Return the operations that store charges, each with its wall-clock time."""
    totals: Counter[tuple[int, str, int]] = Counter()
    for (scope, meter, account, period_ms, cost), at in charges:
        window = window_name(meter.name or scope.limit.scope, account)
        totals[QUOTA_GROUP if meter.name else group, window, at + period_ms] += cost
    return [
        RecordUsage(owner, [Usage(window, cost, expires)])
        for (owner, window, expires), cost in totals.items()
    ]


class Limiter:
    """Selects the deliveries of a group that has limits. Requires the writer lock."""

    def __init__(self, engine: Core, group: GroupState, limits: Sequence[DeliveryLimit]) -> None:
        self.limits = tuple(limits)
        self.needs_refill: int | Timeline | None = None
        self.should_retry = False
        self.group = group
        #: The limiters of the other groups that use one of this group's quotas.
        self.peers: list[Limiter] = []
        self.scopes: dict[tuple[str, str] | None, Scope] = {}
        self.oversized: dict[int, str] = {}
        self.wakeups = 0
        #: The monotonic time of the current claim, and whether it is one and not a check.
        self.now, self.is_claiming = 0, False
        self._engine = engine
        self._index = group.index
        self._scope_headers = sorted({limit.scope[0] for limit in limits if limit.scope})
        self._meters: list[Meter] = []
        self._running: dict[int, tuple[Scope, str]] = {}
        #: The leased messages whose keys are unknown.
        self._uncounted: dict[int, Scope] = {}
        #: The monotonic and wall-clock times at which leased messages were counted against rates.
        self._charged: dict[int, tuple[int, int, list[_Charge]]] = {}
        #: The messages that the backlogs have taken from the tail. Some may have been delivered.
        self._from_tail: set[int] = set()
        #: The ranks and costs of leased messages, and those of them that will not start.
        self._taken_at: dict[int, tuple[int, int]] = {}
        self._unstarted: set[int] = set()
        #: Messages that are no longer ready, but may still be in a backlog.
        self._discarded: set[int] = set()
        self._generation = 0  # the index generation for which the state was built
        self._computed_keys: dict[int, Computed] = {}  # of messages outside the backlogs
        self._keys_deadline: float | None = None
        self._keys_timed_out = False
        #: The two times of the latest claim if it found nothing, and its waiter if it has one.
        self._empty_at: tuple[float, float] | None = None
        self._waiter: WaitingClaim | None = None
        # The state of the current claim.
        self._is_searching = False
        self._is_outdated = False  # whether a reservation has ended since the search began
        self._filled: set[tuple[Scope, str]] = set()  # keys that this prefetch has made full
        self._end_rank = LAST_RANK
        self._usage: list[_Charge] = []
        self._scanned = 0
        self._scanned_rank = -1

    def take(
        self, limit: int, now: int, *, prefetch: bool = False
    ) -> tuple[list[int], list[tuple[int, Entry]], list[int]]:
        """Remove up to `limit` messages that the limits allow; see `ReadyIndex.take`.

        Only the first message of a prefetch can have a rate, because the others start later than
        they are counted. A prefetch also ends before a message that waits only for an earlier
        message of the same prefetch, so that the order is that of single claims.
        """
        self._is_searching = self.is_claiming = True
        try:
            self._begin(now)
            self._is_outdated = False
            order = self._select(limit, now, prefetch=prefetch)
            self.should_retry |= self._is_outdated and not order
        finally:
            self._is_searching = self.is_claiming = False
        self._empty_at = None if order else (SystemClock.monotonic(), self._engine.monotonic())
        self._waiter = None
        self.notice_demand()
        taken = [(seq, self._index.entries.pop(seq)) for seq in order]
        fresh = [seq for seq, entry in taken if entry is FRESH]
        return fresh, [pair for pair in taken if pair[1] is not FRESH], order

    def _select(self, limit: int, now: int, *, prefetch: bool) -> list[int]:
        index = self._index
        order: list[int] = []
        self.needs_refill = index.needs_refill(limit, now)
        if self.needs_refill is not None:
            return order
        self._scanned_rank = self._rank_before_index()
        suspect = self._allowed_suspect()
        wanted = limit
        if suspect is not None:
            wanted = self._take_suspect(suspect, order, limit, now)
        elif self.group.isolated:
            wanted = limit_claim(self._engine, self.group, None, limit)
        while len(order) < wanted:
            found = self._find(limit, now)
            if found is None:
                break
            rank, scope, key = found
            if scope.is_unlimited:
                order += self._take_unlimited(scope, wanted - len(order), rank)
                continue
            if prefetch and order and scope.has_rate(key):
                break
            order.append(seq := rank & SEQ_MASK)
            cost = scope.costs.pop(seq, scope.limit.cost)
            self._taken_at[seq] = rank, cost
            scope.take(key)
            self._charge(seq, scope, Computed(key, cost), now)
            if prefetch and scope.meters:
                self._limit_prefetch(scope, key)
        return order

    def _limit_prefetch(self, scope: Scope, key: str) -> None:
        """End a prefetch before the messages that need the slot that it has just taken."""
        if not scope.has_slot(None):
            self._end_rank = -1
        elif not scope.has_slot(key):
            self._filled.add((scope, key))
            if key in scope.backlogs:
                self._end_rank = min(self._end_rank, scope.next_rank(key))

    def _take_suspect(
        self, suspect: tuple[int, Scope, Computed], order: list[int], limit: int, now: int
    ) -> int:
        """Add a crash suspect to `order` unless it must wait, and return the claim's new limit."""
        seq, scope, computed = suspect
        wanted = limit_claim(self._engine, self.group, seq, limit)
        if wanted:
            order.append(seq)
            self._index.remove_suspect(seq)
            self._charge(seq, scope, computed, now)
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
        others = (each.first() for each in self.scopes.values() if each is not scope)
        end = min(self._scanned_rank, self._end_rank, *[found[0] for found in others if found])
        popped = scope.pop_until("", max(first, end), limit)
        entries, discarded = self._index.entries, self._discarded  # `is_waiting`, without calls
        seqs = [n for rank in popped if (n := rank & SEQ_MASK) in entries and n not in discarded]
        self._running.update(dict.fromkeys(seqs, (scope, "")))
        return seqs

    def can_deliver(self, now: int) -> bool:
        """Return whether `take(1)` would find a message, or may once its key is known."""
        self._begin(now)
        if self._allowed_suspect() is None and self._find(1, now) is None:
            return self.needs_keys
        self.group.waiters.wake()
        return True

    def has_slot(self, seq: int) -> bool:
        """Return whether a run that requests its slot may continue. Claims already count it."""
        recover_counted_leases(self._engine, self.group)
        self.can_deliver(self._engine.now_ms())  # updates `_running`
        if (own := self._running.get(seq)) is None or own[0].unknown.blocking:
            return False
        active = [each for limiter in (self, *self.peers) for each in limiter.active_runs()]
        for meter in own[0].meters:
            keys = [key for scope, key in active if meter in scope.meters]
            for account, running in ((None, len(keys)), (own[1], keys.count(own[1]))):
                slots = meter.allowance(account).concurrency
                if slots is not None and (running >= slots or meter.uncertain):
                    return False
        return True

    def active_runs(self) -> list[tuple[Scope, str]]:
        """Return the scope and key of each leased message that has its slot."""
        idle = {k.seq for k, v in self.group.waiting_runs.items() if v.slot != "held"}
        return [each for seq, each in self._running.items() if seq not in idle]

    def usage_ops(self, now: int) -> Sequence[Op]:
        """Return the operations that store the rate usage of the latest `take`."""
        usage = self._usage
        return _usage_ops(self.group.id, [(each, now) for each in usage]) if usage else ()

    def refund(self, seqs: Iterable[int]) -> Sequence[Op]:
        """Stop counting prefetched messages that will not start, and return the operations."""
        if not (seqs := list(seqs)):
            return ()
        self.keep_turns(seqs)
        refunds, now = [], to_ms(self._engine.monotonic())
        for seq in self._charged.keys() & seqs:
            monotonic, at, charges = self._charged.pop(seq)
            for each in charges:
                expires, rate = monotonic + each.period_ms, each.meter.allowance(each.account).rate
                if expires > now and rate is not None and rate.period_ms == each.period_ms:
                    each.meter.refund(each.account, expires, each.cost)
                    refunds.append((each._replace(cost=-each.cost), at))
        return _usage_ops(self.group.id, refunds)

    def keep_turns(self, seqs: Iterable[int]) -> None:
        """Let the keys of leased messages that will not start keep their turns."""
        self._unstarted.update(self._taken_at.keys() & seqs)

    def next_due(self) -> int | None:
        """Return the time (ms) at which a rate may allow a waiting message, or None."""
        unexamined = self._index.has_ready or self._index.suspects
        scopes = (each for each in self.scopes.values() if each.backlogs or unexamined)
        now = to_ms(self._engine.monotonic())
        delays = [expiry - now for scope in scopes for expiry in scope.next_expiries()]
        if self._keys_deadline is not None and self.needs_keys:
            delays.append(to_ms(self._keys_deadline - SystemClock.monotonic()) + 1)
        return self._engine.now_ms() + min(delays) if delays else None

    def rate_delays(self) -> RateDelays:
        """Return the delays of the limit without a scope, which is that of a batch consumer."""
        group, index = self.group, self._index
        if not self.scopes or group.queue.paused or group.isolated or index.suspects:
            return RateDelays()  # no claim can extend a batch, whatever the rates admit
        scope, now = self.scopes[None], to_ms(self._engine.monotonic())
        costs = {key: scope.first_cost(key) for key in scope.backlogs}
        return scope.rate_delays(now, costs, has_unscanned=index.has_ready)

    def demand(self) -> Demand:
        """Return whether the group's workers would start a message."""
        group = self.group
        if group.queue.paused:
            return Demand.NONE
        if self.is_claiming or group.waiters or self._expects_claim():
            return Demand.IDLE
        return Demand.BUSY if group.leases else Demand.NONE

    def _expects_claim(self) -> bool:
        """Return whether the caller of the latest claim found nothing, and will claim again."""
        if (waiter := self._waiter) is not None:
            return waiter.woken and not (waiter.cancelled or waiter.is_abandoned)
        if self._empty_at is None:
            return False
        real, own = self._empty_at
        elapsed = min(SystemClock.monotonic() - real, self._engine.monotonic() - own)
        return elapsed < _POLL_TIMEOUT_S

    def notice_demand(self) -> None:
        """Wake the groups that wait for capacity which this group may no longer need."""
        for scope in self.scopes.values():
            if scope.delaying:
                scope.notice_demand()

    def record_waiter(self, waiter: WaitingClaim) -> None:
        """Record that the latest claim waits for a message."""
        self._waiter = waiter

    def wake(self) -> None:
        """Let a waiting claim search again, or else the one that is searching."""
        if self._is_searching:
            self._is_outdated = True
        else:
            self.wakeups += 1
            self.group.waiters.wake()

    def wake_peers(self) -> None:
        """Wake the groups that may be waiting for a slot that this group has freed."""
        for peer in self.peers:
            if any(each.refused or each.refused_by for each in peer.scopes.values()):
                peer.wake()

    def delays_peers(self, seq: int) -> bool:
        """Return whether another group may be waiting for the slot of a leased message."""
        if (own := self._running.get(seq)) is None:
            return False
        scope, key = own
        for peer in self.peers:
            runs = peer.group.waiting_runs.items()
            if any(lease.is_held and run.slot == "requested" for lease, run in runs):
                return True
            others = peer.scopes.values()
            if any(each.needs_slot(meter, key) for each in others for meter in scope.meters):
                return True
        return False

    def peer_groups(self) -> list[GroupState]:
        """Return the other groups whose leases count against this group's quotas."""
        return [peer.group for peer in self.peers]

    def detach(self) -> None:
        """Stop using the quotas, because the group or its limits were removed."""
        for scope in self.scopes.values():
            scope.detach()
        for peer in self.peers:
            peer.peers.remove(self)
        self.peers = []

    def undo(self) -> None:
        """Discard the usage of quotas that a failed commit has not stored."""
        for limit in self.limits:
            self._engine.quotas.outdated.update(limit.quotas)

    def notice_removed(self, seqs: set[int]) -> None:
        """Let the messages behind refused ones proceed if those were removed."""
        for scope in self.scopes.values():
            scope.notice_removed(seqs)

    def discard(self, seq: int) -> None:
        """Ignore a message that stays in the index. `_scan` removes many in one search."""
        self._discarded.add(seq)

    def is_waiting(self, seq: int) -> bool:
        """Return whether a message in a backlog is still ready."""
        return seq in self._index.entries and seq not in self._discarded

    def backlog(self) -> Iterator[int]:
        """Iterate over the seqs in all backlogs."""
        if self._generation == self._index.generation:
            for scope in self.scopes.values():
                for ranks in (*scope.backlogs.values(), scope.unknown.ranks()):
                    yield from filter(self.is_waiting, (rank & SEQ_MASK for rank in ranks))

    @property
    def holds_tail(self) -> bool:
        """Whether the backlogs may hold a message that was released to the tail."""
        return not self._index.entries.keys().isdisjoint(self._from_tail)

    @property
    def needs_keys(self) -> bool:
        """Whether messages are waiting for a worker to compute their keys."""
        return any(scope.unknown for scope in self.scopes.values())

    def computed_keys(self, waiting: int) -> dict[int, str]:
        """Return the keys of the leased messages, and that of `waiting` if it is found soon."""
        keys = {seq: computed.key for seq, computed in self._computed_keys.items()}
        keys.update((seq, key) for seq, (_, key) in self._running.items())
        backlogs = (each.backlogs for each in self.scopes.values() if each.limit.computed_key)
        ranks = ((key, rank) for each in backlogs for key, heap in each.items() for rank in heap)
        found = islice(ranks, _KEY_SEARCH)
        keys.update((waiting, key) for key, rank in found if rank & SEQ_MASK == waiting)
        packed = (each.packed_key(waiting) for each in self.scopes.values())
        keys.update((waiting, key) for key in packed if key is not None)
        return keys

    def classify_waiting(self, seq: int) -> tuple[Scope, str | None, int]:
        """Return the scope of a waiting message, its key if that is known, and its cost."""
        ((_, scope, key, cost),) = self._classify([seq])
        key = self.computed_keys(seq).get(seq) if key is None else key
        return scope, key, scope.cost_of(seq) if cost is None else cost

    def key_requests(self) -> list[int]:
        """Return the seqs whose keys are needed first."""
        return [seq for scope in self.scopes.values() for seq in scope.unknown.request()]

    def set_keys(self, computed: Mapping[int, Computed]) -> None:
        """Apply the keys and costs that a worker has computed for `key_requests`."""
        for scope in self.scopes.values():
            blocking = scope.unknown.blocking & computed.keys()
            ranks = scope.unknown.resolve(computed.keys())
            self._computed_keys |= {seq: computed[seq] for seq in (*blocking, *ranks)}
            # A message can have a header with one of the two values.
            for seq, _, key, cost in self._classify(list(ranks)) if ranks else ():
                self._add(scope, ranks[seq], key or "", cost)
                del self._computed_keys[seq]
        self.wake_peers()

    def _add(self, scope: Scope, rank: int, key: str, cost: int | None) -> None:
        if cost is not None and scope.limit.computed_cost:
            scope.costs[rank & SEQ_MASK] = cost
        scope.add(key, rank)

    def expect_keys(self) -> None:
        """Restart the timeout for keys, because a worker that computes them is running."""
        self._keys_timed_out = False
        self._keys_deadline = SystemClock.monotonic() + KEY_TIMEOUT_S if self.needs_keys else None

    def _request_keys(self) -> None:
        if self._keys_deadline is None:
            self._keys_deadline = SystemClock.monotonic() + KEY_TIMEOUT_S
        self._engine.limit_key_waiters.wake([self.group.id])

    def _check_keys_deadline(self) -> None:
        """Stop waiting for keys if only consumers that cannot compute them are running."""
        if not self.needs_keys:
            self._keys_deadline = None
        elif self._keys_deadline is not None and self._keys_deadline <= SystemClock.monotonic():
            _log.warning(
                "no worker has computed the limit keys of queue %r for %g s, so the calls without "
                "a key share one, and those without a cost count as 1; start a worker on %s whose "
                "job declares limit_key",
                self.group.queue.name,
                KEY_TIMEOUT_S,
                self._engine.path,
            )
            self._keys_deadline, self._keys_timed_out = None, True
            while seqs := self.key_requests():
                self.set_keys(dict.fromkeys(seqs, Computed("", 1)))

    def _begin(self, now: int) -> None:
        """Start a claim: bring the windows and the running counts up to date."""
        self.needs_refill, self.should_retry = None, False
        self._scanned, self._scanned_rank = 0, -1
        self._usage = []
        self._filled.clear()
        self._end_rank = LAST_RANK
        self.now = to_ms(self._engine.monotonic())
        is_current = self._generation == self._index.generation
        if self._keys_deadline is not None and self.is_claiming and is_current:
            self._check_keys_deadline()
        for scope in self.scopes.values():
            scope.unknown.blocking.clear()
            scope.begin()
        self.count_leases(now)
        for peer in self.peers:
            recover_leases(self._engine, peer.group)  # rebuilding its index drops them
            peer.count_leases(now)
        if self._engine.quotas.outdated:
            reload_usage(self._engine)
        for meter in self._meters:
            meter.expire(self.now)

    def count_leases(self, now: int) -> None:
        """Bring the running counts up to date with the group's leases."""
        if self._generation != self._index.generation:
            self._rebuild(now)
        leases = leases_with_slots(self.group)
        for seq in self._running.keys() - leases.keys():
            scope, key = self._running.pop(seq)
            self._charged.pop(seq, None)
            self.oversized.pop(seq, None)
            if scope.meters:
                scope.count_running(key, -1)
            rank, cost = self._taken_at.pop(seq, (0, 0))
            if seq in self._unstarted:
                self._unstarted.remove(seq)
                scope.restore_turn(key, rank)
                self._computed_keys[seq] = Computed(key, cost)  # or later calls could overtake it
        if len(leases) > len(self._running) or self._uncounted:
            self._count_new_leases(list(leases.keys() - self._running.keys()))

    def _count_new_leases(self, seqs: list[int]) -> None:
        for seq, scope in self._uncounted.items():
            scope.unknown.blocking.discard(seq)
        self._uncounted = {}
        for seq, scope, key, _ in self._classify(seqs):
            if key is None:
                self._uncounted[seq] = scope
                scope.unknown.blocking.add(seq)
                self._request_keys()
            else:
                self._count_running(seq, scope, key)
        uncertain = Counter(self._uncounted.values())
        for scope in self.scopes.values():
            scope.set_uncertain(uncertain[scope])

    def _rebuild(self, now: int) -> None:
        for scope in self.scopes.values():
            scope.detach()
        by_scope = {limit.scope: limit for limit in (DeliveryLimit(), *self.limits)}
        self.scopes = {each.limit.scope: each for each in self._create_scopes(by_scope.values())}
        meters = (meter for scope in self.scopes.values() for meter in scope.meters)
        self._meters = list(dict.fromkeys(meters))
        self._running, self._charged, self._taken_at, self._unstarted = {}, {}, {}, set()
        self._uncounted = {}
        self.oversized = {n: why for n, why in self.oversized.items() if n in self.group.leases}
        group = self.group.id
        stored = self._engine.store.query(lambda db: limit_queries.stored_usage(db, group, now))
        costs = defaultdict(list)
        for name, cost, expires in stored:
            with suppress(msgspec.MsgspecError):  # a damaged row
                selector, key = _decode_window(name)
                costs[selector].append((key, cost, expires - now))
        for selector, scope in self.scopes.items():
            if scope.own is not None:
                scope.own.load(costs[selector], to_ms(self._engine.monotonic()))
        self._generation = self._index.generation

    def _create_scopes(self, limits: Iterable[DeliveryLimit]) -> Iterable[Scope]:
        return [Scope(limit, self, self._quotas_of(limit)) for limit in limits]

    def _quotas_of(self, limit: DeliveryLimit) -> list[Meter]:
        return [self._engine.quotas.get(name).meter for name in limit.quotas]

    def _classify(self, seqs: list[int]) -> Iterator[tuple[int, Scope, str | None, int | None]]:
        """Yield the scope, key and cost of each message. None is a value that workers compute."""
        scopes, default = self.scopes, self.scopes[None]
        stored: dict[int, tuple[bytes, str]] = {}
        reads_headers = default.is_keyed or default.limit.computed_cost
        if self._scope_headers or reads_headers:
            jobs = [scope[1] for scope in scopes if scope and scope[0] == JOB_HEADER]
            stored = self._engine.store.query(lambda db: limit_queries.headers_of(db, seqs, jobs))
        is_plain = not reads_headers and all(scope is None or scope[1] for scope in scopes)
        for seq in seqs:
            if is_plain and seq not in stored:  # a fast path for the usual case
                yield seq, default, "", default.limit.cost
                continue
            encoded, job = stored.get(seq, (b"", ""))
            headers = headers_in(encoded)
            if job:  # the header is missing if the producer did not know of the limit
                headers[JOB_HEADER] = job
            scope = default
            for name in self._scope_headers:
                scope = scopes.get((name, headers.get(name, "")), scope)
            limit = scope.limit
            key = headers.get(limit.key_header) if scope.is_keyed else ""
            if key is None and not limit.computed_key:
                key = ""
            cost = stored_cost(headers) if limit.computed_cost else limit.cost
            if (key is None or cost is None) and (computed := self._computed(seq)) is not None:
                key = computed.key if key is None else key
                cost = computed.cost if cost is None else cost
            yield seq, scope, key, cost

    def _computed(self, seq: int) -> Computed | None:
        return self._computed_keys.get(seq, Computed("", 1) if self._keys_timed_out else None)

    def _allowed_suspect(self) -> tuple[int, Scope, Computed] | None:
        """Return the seq, scope, key and cost of the next crash suspect, if it can start."""
        if (seq := next_suspect(self._engine, self.group)) is None:
            return None
        ((_, scope, key, cost),) = self._classify([seq])
        if key is None or cost is None:
            scope.unknown.blocking.add(seq)
            self._request_keys()
            return None
        if scope.unknown.blocking or not scope.admits_suspect(seq, key, cost):
            return None
        return seq, scope, Computed(key, cost)

    def _find(self, limit: int, now: int) -> tuple[int, Scope, str] | None:
        """Return the first allowed message, scanning the index until none can precede it."""
        while True:
            best = self._first_in_backlogs()
            scopes = self.scopes.values()
            if best is None and all(each.blocked_rank <= self._scanned_rank for each in scopes):
                return None
            if best is not None and best[0] > self._end_rank:
                best = None
            if (self._end_rank if best is None else best[0]) <= self._scanned_rank:
                return best
            if self._scanned >= _SCAN_BATCH + limit:
                self.should_retry = True
                return None
            if not self._scan(limit, now, _READ_AHEAD):
                return best if self.needs_refill is None else None

    def _first_in_backlogs(self) -> tuple[int, Scope, str] | None:
        best = None
        for scope in self.scopes.values():
            first = scope.first()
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
            for scope in self.scopes.values():
                scope.discard(self._discarded)
            self._discarded = set()
        index.entries.update(moved)
        self._from_tail = {n for n in self._from_tail if n in index.entries and n not in moved}
        self._from_tail.update(places.keys() & moved.keys())
        self._scanned += len(moved)
        for seq, scope, key, cost in self._classify(list(moved)):
            rank = rank_of(moved[seq].priority, places.get(seq, seq), seq)
            self._scanned_rank = max(self._scanned_rank, rank)
            if key is None or cost is None:
                scope.unknown.add(rank)
                self._request_keys()
                continue
            self._add(scope, rank, key, cost)
            if self._filled and (scope, key) in self._filled:
                self._end_rank = min(self._end_rank, scope.next_rank(key))
        kept = (n for n in self._computed_keys if n in index.entries or n in self.group.leases)
        self._computed_keys = {n: self._computed_keys[n] for n in kept if n not in moved}

    def _count_running(self, seq: int, scope: Scope, key: str) -> None:
        self._running[seq] = scope, key
        if scope.meters:
            scope.count_running(key, 1)
        self._computed_keys.pop(seq, None)

    def _charge(self, seq: int, scope: Scope, computed: Computed, now: int) -> None:
        key, cost = computed
        self._count_running(seq, scope, key)
        if not scope.meters:
            return
        scope.withdraw(key)
        if cost > 1 and (problem := scope.excess(key, cost)):
            self.oversized[seq] = problem
            return
        charges = [
            _Charge(scope, meter, account, rate.period_ms, cost)
            for meter in scope.meters
            for account, rate in meter.rates(key)
        ]
        # The index keeps cancelled and expired messages until a claim drops them.
        is_deliverable = partial(limit_queries.is_deliverable, seq=seq, now=now)
        if cost and charges and self._engine.store.query(is_deliverable):
            self._charged[seq] = self.now, now, charges
            self._usage += charges
            for _, meter, account, period_ms, _ in charges:
                meter.window(account).add(self.now + period_ms, account or "", cost)


def leases_with_slots(group: GroupState) -> dict[int, Lease]:
    """Return the leases that count towards concurrency limits, by seq."""
    if not group.waiting_runs:
        return group.leases
    returned = {lease for lease, run in group.waiting_runs.items() if run.slot == "returned"}
    return {seq: lease for seq, lease in group.leases.items() if lease not in returned}


def reload_usage(engine: Core) -> None:
    """Load the usage of the outdated quotas. No commit that changes it may be in progress."""
    now = to_ms(engine.monotonic())
    engine.store.query(lambda db: engine.quotas.load_usage(db, engine.now_ms(), now))
