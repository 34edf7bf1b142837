"""The `Batch` that a `batch=` consumer receives."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Generic, TypeVar, overload

from embedq.broker.dispositions import ACK, RELEASED, Ack, Disposition, Rejected
from embedq.decisions import Reject, Retry
from embedq.errors import InvalidOption, invalid_value, short_repr
from embedq.limits import LIMITS
from embedq.workers.outcomes import AttemptInfo, OutcomePolicy, check_delay

if TYPE_CHECKING:
    from embedq.broker.settlement.delivery import Delivery
    from embedq.broker.state import Lease

T_co = TypeVar("T_co", covariant=True)

_ACKED = "acked"
ItemOutcome = str | BaseException | None


class Batch(Sequence[T_co], Generic[T_co]):
    """A sequence of message bodies, each of which can be given its own outcome.

    Messages without an explicit outcome are acknowledged if the handler returns and fail if it
    raises. Explicit outcomes still apply if the handler raises later.

    Args:
        bodies: The decoded bodies. Tests can construct a batch from these alone.
        deliveries: Returns the matching deliveries.
    """

    __slots__ = ("_bodies", "_cached_deliveries", "_deliveries", "_outcomes")

    def __init__(
        self,
        bodies: Sequence[T_co],
        deliveries: Callable[[], Sequence[Delivery[T_co]]] | None = None,
    ) -> None:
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
        return self._bodies[index]

    def __iter__(self) -> Iterator[T_co]:
        return iter(self._bodies)

    def __repr__(self) -> str:
        pending = self._outcomes.count(None)
        return f"<Batch of {len(self)}, {pending} without an outcome yet>"

    @property
    def deliveries(self) -> Sequence[Delivery[T_co]]:
        """The delivery of each message, with its id, headers, attempt and cancellation token.

        Raises:
            InvalidOption: The batch was constructed without deliveries.
        """
        if self._cached_deliveries is None:
            if self._deliveries is None:
                raise InvalidOption(
                    "this batch was constructed without deliveries",
                    hint="use a batch received by a consumer, or pass deliveries=",
                )
            self._cached_deliveries = self._deliveries()
        return self._cached_deliveries

    def ack(self, *indexes: int) -> None:
        """Mark messages as successful, even if the handler raises later.

        Args:
            *indexes: Positions in the batch.

        Raises:
            IndexError: An index is out of range.
        """
        for index in indexes:
            self._set_outcome(index, _ACKED)

    def retry(self, index: int, delay: str | float | timedelta | None = None) -> None:
        """Mark one message as failed so that it is retried.

        Args:
            index: Its position in the batch.
            delay: The time until the retry. By default the retry policy decides.

        Raises:
            IndexError: The index is out of range.
            InvalidOption: The delay is invalid.
        """
        if delay is not None:
            limits = LIMITS if self._deliveries is None else self.deliveries[0].backend.limits
            check_delay(delay, "delay", limits)
        self._set_outcome(index, Retry(delay))

    def fail(self, index: int, error: BaseException) -> None:
        """Fail one message as if the handler had raised `error` for it.

        Args:
            index: Its position in the batch.
            error: The exception to record and pass to the retry policy. A `Snooze` delays the
                message instead, and uses no attempt.

        Raises:
            IndexError: The index is out of range.
            InvalidOption: `error` is not an exception instance.
        """
        if not isinstance(error, BaseException):
            raise invalid_value(
                "error",
                error,
                "an exception instance",
                "to give a reason as a string, use batch.reject()",
            )
        self._set_outcome(index, error)

    def reject(self, index: int, reason: str = "") -> None:
        """Dead-letter one message without further attempts.

        Args:
            index: Its position in the batch.
            reason: The text stored with the dead letter.

        Raises:
            IndexError: The index is out of range.
            InvalidOption: `reason` is not a string.
        """
        if not isinstance(reason, str):
            raise invalid_value("reason", reason, "str", "for an exception use batch.fail()")
        self._set_outcome(index, Reject(reason))

    def _set_outcome(self, index: int, outcome: ItemOutcome) -> None:
        if type(index) is not int or not 0 <= index < len(self._outcomes):
            raise IndexError(
                f"index {short_repr(index)} is out of range for a batch of {len(self)}"
            )
        self._outcomes[index] = outcome

    def dispositions(
        self,
        attempt_infos: Sequence[AttemptInfo],
        outcomes: OutcomePolicy,
        default: Callable[[int], Disposition],
    ) -> list[Disposition]:
        """Return each message's disposition, or `default(index)` if it has none. Internal."""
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

    def release_successors(self, leases: Sequence[Lease], dispositions: list[Disposition]) -> None:
        """Release the messages behind a failed one of their ordering key. Internal.

        An explicit ack or rejection stands, and is not a failure.
        """
        failed_keys: set[str] = set()
        deliveries = self._cached_deliveries
        for index, (lease, outcome) in enumerate(zip(leases, self._outcomes, strict=True)):
            key, settled = lease.key, deliveries[index].disposition if deliveries else None
            if key is None or isinstance(settled or outcome, Ack | Rejected | str | Reject):
                continue
            if key in failed_keys:
                dispositions[index] = RELEASED
            elif not isinstance(settled or dispositions[index], Ack):
                failed_keys.add(key)
