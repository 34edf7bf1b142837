"""The checks and the grouping of calls that are stored in one commit."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import chain, islice
from operator import attrgetter
from typing import Any, TypeVar

from embedq.errors import InvalidOption, LimitExceeded, short_repr
from embedq.jobs.declaring.job import JobCall, Producer, put_options
from embedq.limits import Limits

T = TypeVar("T")
_job, _body, _options, _context = map(attrgetter, ("job", "body", "options", "context"))


def take_calls(
    calls: Iterable[T], max_count: int, max_bytes: int, may_exceed: Callable[[], bool] = bool
) -> list[T]:
    """Return the items up to the first that exceeds a limit, so that no more are encoded.

    `may_exceed` is called once `max_bytes` is exceeded, and returns whether to continue.
    """
    items = islice(calls, max_count + 1)
    if isinstance(calls, list | tuple):  # These calls are already encoded.
        return list(items)
    found = []
    size = 0
    for item in items:
        found.append(item)
        if isinstance(item, JobCall):
            size += len(item.body)
            if size > max_bytes:
                return [*found, *items] if may_exceed() else found
    return found


class CallBatch:
    """The calls of one `enqueue_many` or `enqueue_batch`, checked and grouped by queue."""

    def __init__(
        self,
        calls: Iterable[JobCall[Any]],
        producer: Producer,
        limits: Limits,
        method: str = "enqueue_many",
    ) -> None:
        if not isinstance(calls, Iterable):
            raise _not_a_call(calls, method)
        found = take_calls(calls, limits.batch_messages, limits.batch_bytes)
        if set(map(type, found)) - {JobCall}:
            raise _not_a_call(next(each for each in found if type(each) is not JobCall), method)
        self.calls = found
        jobs = dict.fromkeys(map(_job, found))
        for job in jobs:
            if job.producer is not producer:
                raise InvalidOption(
                    f"job {job.name!r} belongs to another broker",
                    hint=f"call {method} on the broker that declares the job",
                    argument="calls",
                )
        self._transactions = {id(job.transaction): job.transaction for job in jobs}
        bodies = list(map(_body, found))
        if len(found) > limits.batch_messages or sum(map(len, bodies)) > limits.batch_bytes:
            raise LimitExceeded(
                f"{method} accepts at most {limits.batch_messages} calls "
                f"and {limits.batch_bytes} bytes",
                hint="split the calls into several batches; each batch is one transaction",
                limit="batch_messages" if len(found) > limits.batch_messages else "batch_bytes",
            )
        options = list(map(_options, found))
        if any(map(_context, found)):  # calls with the same options and context share a draft
            examples = {(id(call.options), call.context): call for call in found}
            merged = {key: put_options(call) for key, call in examples.items()}
            options[:] = [merged[id(call.options), call.context] for call in found]
        self._positions: dict[str, list[int]] = {job.queue: [] for job in jobs}
        self.by_queue = dict.fromkeys(self._positions, (bodies, options))
        if len(self._positions) > 1:
            for position, call in enumerate(found):
                self._positions[call.job.queue].append(position)
            for queue, positions in self._positions.items():
                self.by_queue[queue] = (
                    [bodies[n] for n in positions],
                    [options[n] for n in positions],
                )

    def transaction(self, default: object) -> object:
        """Return the `transaction` option of the calls. Those without one use `default`."""
        found = [default if each is None else each for each in self._transactions.values()]
        if any(each is not found[0] for each in found):
            raise InvalidOption(
                "the calls of enqueue_many must all use the same transaction",
                hint="pass transaction= to enqueue_many instead of to using()",
                argument="transaction",
            )
        return found[0]

    def in_call_order(self, items: list[T]) -> list[T]:
        """Reorder items that are in the order of `by_queue`."""
        if len(self._positions) == 1:
            return items
        ordered = items.copy()
        for position, item in zip(chain(*self._positions.values()), items, strict=True):
            ordered[position] = item
        return ordered


def _not_a_call(value: object, method: str) -> InvalidOption:
    return InvalidOption(
        f"{method} expects an iterable of job calls, got {short_repr(value)}",
        hint=f"write {method}(send.call(address) for address in addresses)",
        argument="calls",
    )
