"""Find what prevents the delivery of one job.

This runs only on request, and its cost does not depend on the number of waiting jobs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Final, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from embedq.broker.core import Core
from embedq.broker.jobs.tasks import has_timed_out, observe_job
from embedq.broker.limits.limiter import Limiter, leases_with_slots
from embedq.broker.limits.options import (
    JOB_HEADER,
    DeliveryLimit,
    Rate,
    decode_limits,
    stored_cost,
)
from embedq.broker.limits.quota_status import stored_quotas
from embedq.broker.limits.quotas import window_name
from embedq.broker.limits.refusals import Refusal, host_refusals, refusals_of, refusing_quota
from embedq.broker.queues.registry import get_group, get_queue
from embedq.broker.settlement.retries import delaying_leases
from embedq.broker.state import GroupState
from embedq.storage.ops.debounce import can_supersede
from embedq.storage.read import blockers as queries, limits as limit_queries
from embedq.storage.read.jobs import FINAL_STATES, JOB_GROUP, JobRecord, blocking_predecessors
from embedq.storage.read.reader import DatabaseReader

_CHILDREN_EXAMINED: Final = 20

BlockerKind = Literal[
    "due",
    "retry",
    "step_retry",
    "wait",
    "paused",
    "ordering_key",
    "debounce",
    "rate",
    "rate_per_key",
    "concurrency_per_key",
    "quota",
    "unknown_key",
    "crash_suspect",
    "store_stopped",
]


class Blocker(msgspec.Struct, frozen=True):
    """One reason why a job cannot start.

    Attributes:
        kind: The reason.
        until: When it ends, in milliseconds, if that is known.
        holder: The seq and name of a job that must finish first. For "debounce", it is an older
            call with the same unique key.
        limit: The rate or concurrency that is reached.
        has_timed_out: Whether the holder has exceeded its timeout, and has not returned.
        quota: For "quota", the reason for which it refuses the job.
    """

    kind: BlockerKind
    until: int | None = None
    holder: tuple[int, str] | None = None
    limit: Rate | int | None = None
    has_timed_out: bool = False
    quota: Refusal | None = None


class Blockers(msgspec.Struct, frozen=True):
    """The reasons for one job, and the leases and waiting claims of its consumer group.

    `child` is a child of the job's gather that is not running either. `task` keeps a running job
    in memory during a long wait. `has_timed_out` means that it keeps its keys after its timeout.
    """

    reasons: list[Blocker] = []
    leases: int = 0
    claims: int = 0
    child: JobRecord | None = None
    task: str = ""
    has_timed_out: bool = False


class _GroupView(NamedTuple):
    """What only the host's memory has."""

    leased: list[int] = []  # noqa: RUF012
    #: The limit keys that workers have computed, by seq.
    limit_keys: Mapping[int, str] = {}
    #: The message that holds the job's ordering key, if that key is active.
    key_holder: int | None = None
    #: A leased message that prevents the delivery because of an earlier crash.
    isolating: int | None = None
    claims: int = 0
    #: Why quotas refuse the job. None without a host.
    refusals: list[Refusal] | None = None


def is_waiting(record: JobRecord) -> bool:
    """Return whether a job is neither running nor finished."""
    return record.state != "running" and record.state not in FINAL_STATES


def _record_blockers(record: JobRecord, now: int) -> list[Blocker]:
    """Return the reason that the record of a waiting job shows by itself, if there is one."""
    if record.state == "suspended":
        is_backoff = bool(record.waits) and record.waits[-1].is_backoff
        return [Blocker("step_retry" if is_backoff else "wait", record.due)]
    if record.due is not None and record.due > now:
        return [Blocker("retry" if record.state == "retrying" else "due", record.due)]
    return []


def host_blockers(engine: Core, seq: int) -> Blockers | None:
    """Implement `Admin.job_blockers`."""
    record = observe_job(engine, seq)
    if record is not None and record.state == "running":
        if has_timed_out(engine, record.queue, record.seq):
            return Blockers(has_timed_out=True)
        runs = get_group(get_queue(engine, record.queue), JOB_GROUP).waiting_runs.copy().items()
        found = (v.task for k, v in runs if k.seq == record.seq and k.is_held and v.task)
        return next((Blockers(task=task) for task in found), None)
    if record is None or not is_waiting(record):
        return None
    view, message = _GroupView(), engine.reader.read(queries.waiting_message, record.seq)
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        queue = engine.queues.get(record.queue)
        if queue:
            for group in queue.groups:
                if group.name == JOB_GROUP:
                    view = _view_of(
                        engine, group, record.seq, message.ordering_key if message else None
                    )
    reasons = [
        replace(each, has_timed_out=True)
        if each.holder and has_timed_out(engine, record.queue, each.holder[0])
        else each
        for each in _reasons(engine.reader, record, view)
    ]
    if engine.store.stopped is not None:
        reasons.append(Blocker("store_stopped"))
    child = _waiting_child(engine.reader, record, partial(observe_job, engine))
    return Blockers(reasons, len(view.leased), view.claims, child)


def delaying_quota(engine: Core, record: JobRecord) -> str | None:
    """Return the name of a quota that delays a job that is due."""
    if not is_waiting(record) or _record_blockers(record, engine.now_ms()):
        return None
    queue = engine.queues.get(record.queue)
    for group in () if queue is None else list(queue.groups):
        limiter = group.index.limiter
        has_quota = isinstance(limiter, Limiter) and any(each.quotas for each in limiter.limits)
        if has_quota and group.name == JOB_GROUP:
            return refusing_quota(engine, group, record.seq)
    return None


def _waiting_child(
    reader: DatabaseReader, parent: JobRecord, get: Callable[[int], JobRecord | None]
) -> JobRecord | None:
    if not parent.waits:
        return None
    for seq in reader.read(queries.unfinished_children, parent.waits[-1].id, _CHILDREN_EXAMINED):
        if (child := get(seq)) is not None and is_waiting(child):
            return child
    return None


def _view_of(engine: Core, group: GroupState, seq: int, ordering_key: str | None) -> _GroupView:
    index, limiter = group.index, group.index.limiter
    isolating, claims = None, len(group.waiters)
    if leases := delaying_leases(engine, group, seq):
        isolating = max(leases, key=lambda lease: lease.is_suspect).seq
    refusals = []
    if isinstance(limiter, Limiter) and any(limit.quotas for limit in limiter.limits):
        refusals = engine.writer.change(lambda: host_refusals(engine, limiter, seq))
    return _GroupView(
        [each for each in leases_with_slots(group) if each != seq],
        limiter.computed_keys(seq) if isinstance(limiter, Limiter) else {},
        None if ordering_key is None else index.keys.active.get(ordering_key),
        isolating,
        claims,
        refusals,
    )


def stored_blockers(reader: DatabaseReader, seq: int) -> Blockers | None:
    """Like `host_blockers`, for a database without a host."""
    record = reader.job_get(seq)
    if record is None or not is_waiting(record):
        return None
    child = _waiting_child(reader, record, reader.job_get)
    return Blockers(_reasons(reader, record, _GroupView()), child=child)


def _reasons(reader: DatabaseReader, record: JobRecord, view: _GroupView) -> list[Blocker]:
    now, read = reader.now_ms(), reader.read
    reasons = _record_blockers(record, now)
    if (message := read(queries.waiting_message, record.seq)) is None:
        return reasons
    holder, is_due = view.key_holder, not reasons
    if holder is None and message.ordering_key is not None:
        holder = read(queries.first_of_key, message)
    if message.paused:
        reasons.append(Blocker("paused"))
    older = read(blocking_predecessors, [record.seq], now).get(record.seq)
    if holder is not None and holder != record.seq:
        reasons.append(Blocker("ordering_key", holder=read(queries.with_name, holder)))
    elif older and (is_due or not read(can_supersede, record.seq, older, now)):
        reasons.append(Blocker("debounce", holder=read(queries.with_name, older)))
    if is_due and message.limits:
        limits = GroupLimits(message.group, decode_limits(message.limits))
        reasons += _limit_blockers(reader, record, limits, view, now)
    if is_due and view.isolating is not None:
        reasons.append(Blocker("crash_suspect", holder=read(queries.with_name, view.isolating)))
    return reasons


class GroupLimits:
    """The limits of a group. The limiter stores its usage with each delivery."""

    def __init__(self, group: int, limits: Iterable[DeliveryLimit]) -> None:
        self._group = group
        self._by_scope: dict[tuple[str, str] | None, DeliveryLimit] = {None: DeliveryLimit()}
        self._by_scope.update((limit.scope, limit) for limit in limits)

    def classify(
        self, reader: DatabaseReader, seqs: list[int], computed: Mapping[int, str]
    ) -> Iterator[tuple[int, DeliveryLimit, str | None, int]]:
        """Yield the limit, key and cost of each message, as `Limiter` selects them."""
        scopes = sorted(filter(None, self._by_scope))
        stored = reader.read(
            limit_queries.headers_of, seqs, [v for k, v in scopes if k == JOB_HEADER]
        )
        for seq in seqs:
            encoded, job = stored.get(seq, (b"", ""))
            headers: dict[str, str] = {}
            with suppress(ValueError):
                headers = msgspec.msgpack.decode(encoded, type=dict[str, str])
            headers |= {JOB_HEADER: job} if job else {}
            matching = [scope for scope in scopes if headers.get(scope[0], "") == scope[1]]
            limit = self._by_scope[matching[-1] if matching else None]
            missing = computed.get(seq) if limit.computed_key else ""
            cost = stored_cost(headers) if limit.computed_cost else limit.cost
            yield seq, limit, headers.get(limit.key_header, missing), 1 if cost is None else cost

    def full_until(
        self, reader: DatabaseReader, limit: DeliveryLimit, key: str | None, cost: int, now: int
    ) -> int | None:
        """Return when the rate of a key, or with None of all keys, allows the next delivery."""
        rate = limit.rate if key is None else limit.rate_per_key
        if rate is None or not cost:
            return None
        window, full = window_name(limit.scope, key), rate.count - cost + 1
        until = reader.read(queries.window_full_until, self._group, window, full, now)
        return None if until is None else min(until, now + rate.period_ms)


def _limit_blockers(
    reader: DatabaseReader, record: JobRecord, limits: GroupLimits, view: _GroupView, now: int
) -> Iterator[Blocker]:
    ((_, limit, key, cost),) = limits.classify(reader, [record.seq], view.limit_keys)
    if (refusals := view.refusals) is None and limit.quotas:
        quotas = reader.read(stored_quotas, limit.quotas, now)
        refusals = refusals_of([quotas.get(name).meter for name in limit.quotas], key, cost, 0)
    yield from (Blocker("quota", each.until, quota=each) for each in refusals or ())
    if (until := limits.full_until(reader, limit, None, cost, now)) is not None:
        yield Blocker("rate", until, limit=limit.rate)
    elif key is None and view.claims and not refusals:  # or an idle worker would have the job
        yield Blocker("unknown_key")
    if key is None:
        return
    if (until := limits.full_until(reader, limit, key, cost, now)) is not None:
        yield Blocker("rate_per_key", until, limit=limit.rate_per_key)
    if (slots := limit.concurrency_per_key) is not None:
        leased = limits.classify(reader, view.leased, view.limit_keys)
        holders = [seq for seq, *same, _ in leased if same == [limit, key]]
        if len(holders) >= slots:
            yield Blocker(
                "concurrency_per_key",
                holder=reader.read(queries.with_name, min(holders)),
                limit=slots,
            )
