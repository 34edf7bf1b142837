"""Many messages for one call of a handler, each with an outcome of its own.

Knows: the bodies in order, what the handler has said about each, what the end says about the rest.
Does not know: leases, how a batch is collected, threads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Generic, TypeVar, overload

from embedq.broker.dispositions import ACK, Disposition
from embedq.decisions import Reject, Retry
from embedq.errors import InvalidOption, short_repr
from embedq.workers.outcomes import AttemptInfo, OutcomePolicy, check_delay

if TYPE_CHECKING:
    from embedq.broker.delivery import Delivery

T_co = TypeVar("T_co", covariant=True)

_ACKED = "acked"
ItemOutcome = str | BaseException | None


class Batch(Sequence[T_co], Generic[T_co]):
    """The bodies of several messages, as a sequence; the message at each index has its outcome.

    Whatever the handler says nothing about follows its end: done when it returns, failed when it
    raises. What was said before an exception stands, so that finished work is not repeated.
    """

    __slots__ = ("_bodies", "_cached_deliveries", "_deliveries", "_outcomes")

    def __init__(
        self,
        bodies: Sequence[T_co],
        deliveries: Callable[[], Sequence[Delivery[T_co]]] | None = None,
    ) -> None:
        """Hold `bodies`; tests can make a batch of their own from them alone."""
        self._bodies = bodies
        self._deliveries = deliveries
        self._cached_deliveries: Sequence[Delivery[T_co]] | None = None
        self._outcomes: list[ItemOutcome] = [None] * len(bodies)

    def __len__(self) -> int:
        return len(self._bodies)

    @overload
    def __getitem__(self, index: int) -> T_co: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[T_co]: ...
    def __getitem__(self, index: int | slice) -> T_co | Sequence[T_co]:
        """Return one body, or several."""
        return self._bodies[index]

    def __iter__(self) -> Iterator[T_co]:
        return iter(self._bodies)

    def __repr__(self) -> str:
        pending = self._outcomes.count(None)
        return f"<Batch of {len(self)}, {pending} without an outcome yet>"

    @property
    def deliveries(self) -> Sequence[Delivery[T_co]]:
        """The delivery of each message, for ids, headers, attempts and `cancelled`.

        Raises InvalidOption for a batch that was made without deliveries.
        """
        if self._cached_deliveries is None:
            if self._deliveries is None:
                raise InvalidOption(
                    "this batch was made from bodies alone and has no deliveries",
                    hint="only batches that a consumer gets have them",
                )
            self._cached_deliveries = self._deliveries()
        return self._cached_deliveries

    def ack(self, *indexes: int) -> None:
        """Say that these are done, even if the handler fails later. IndexError outside."""
        for index in indexes:
            self._set_outcome(index, _ACKED)

    def retry(self, index: int, delay: str | float | timedelta | None = None) -> None:
        """Say that this one failed: again after `delay`, None leaves it to the retry policy."""
        if delay is not None:
            check_delay(delay, "delay")
        self._set_outcome(index, Retry(delay))

    def fail(self, index: int, error: BaseException) -> None:
        """Say that this one failed with `error`: the retry policy decides, as if it was raised."""
        if not isinstance(error, BaseException):
            raise InvalidOption(
                f"error={short_repr(error)} is not an exception",
                hint="give an exception that was raised or made; batch.reject() takes a text",
                argument="error",
            )
        self._set_outcome(index, error)

    def reject(self, index: int, reason: str = "") -> None:
        """Say that this one is to be dead-lettered now, for this reason."""
        if not isinstance(reason, str):
            raise InvalidOption(
                f"reason={short_repr(reason)} is not a text",
                hint="for an exception use batch.fail()",
                argument="reason",
            )
        self._set_outcome(index, Reject(reason))

    def _set_outcome(self, index: int, outcome: ItemOutcome) -> None:
        if type(index) is not int or not 0 <= index < len(self._outcomes):
            raise IndexError(f"this batch has no message {short_repr(index)}: {len(self)} in all")
        self._outcomes[index] = outcome

    def dispositions(
        self,
        attempt_infos: Sequence[AttemptInfo],
        outcomes: OutcomePolicy,
        default: Callable[[int], Disposition],
    ) -> list[Disposition]:
        """Return the ending of each message; `default(index)` for those nothing was said about."""
        result: list[Disposition] = []
        for index, (outcome, attempt_info) in enumerate(
            zip(self._outcomes, attempt_infos, strict=True)
        ):
            if outcome is None:
                result.append(default(index))
            elif isinstance(outcome, str):
                result.append(ACK)
            else:
                result.append(outcomes.raised(outcome, attempt_info))
        return result

    # Compatibility alias (0.1.0).
    def endings(
        self,
        cases: Sequence[AttemptInfo],
        judge: OutcomePolicy,
        rest: Callable[[int], Disposition],
    ) -> list[Disposition]:
        """Alias of `dispositions`."""
        return self.dispositions(cases, judge, rest)
