"""Message states and transitions. docs/reference/lifecycle.md is generated from this module."""

from enum import IntEnum, StrEnum
from typing import Final

import msgspec

from embedq.errors import UsageError


class State(StrEnum):
    """The state of a message in one consumer group."""

    #: stored, but not yet due
    DELAYED = "delayed"
    #: available for delivery
    READY = "ready"
    #: being processed by a consumer
    LEASED = "leased"
    #: processed; kept until all groups have settled it and `retain` has passed
    ACKED = "acked"
    #: in the dead-letter queue
    DEAD = "dead"
    #: its time to live passed; kept as a dead letter
    EXPIRED = "expired"


class Event(StrEnum):
    """A cause of a state transition."""

    PUT = "put"
    PUT_LATER = "put_later"
    DUE = "due"
    CLAIM = "claim"
    EXTEND = "extend"
    ACK = "ack"
    SETTLE_BY_ID = "settle_by_id"
    NACK = "nack"
    NACK_LATER = "nack_later"
    RELEASE = "release"
    LEASE_EXPIRED = "lease_expired"
    WORKER_DIED = "worker_died"
    HOST_DIED = "host_died"
    EXHAUST = "exhaust"
    REJECT = "reject"
    DAMAGE = "damage"
    MOVE = "move"
    EXPIRE = "expire"
    CANCEL = "cancel"
    PURGE = "purge"
    REDRIVE = "redrive"
    FORGET = "forget"


#: Outcomes with this value or higher are final. Lower ones lead to another attempt.
FINAL: Final = 10


class Outcome(IntEnum):
    """The result of a delivery. The numbers are stored, so never change or reuse one."""

    #: the handler raised an exception or nacked
    FAILED = 1
    #: the lease expired
    TIMED_OUT = 2
    #: the worker, its connection or the host died
    CRASHED = 3
    #: the message was processed
    ACKED = 10
    #: the message was dead-lettered
    DEAD = 11
    #: the message's time to live passed
    EXPIRED = 12
    #: the message was cancelled or purged
    CANCELLED = 13

    @property
    def is_final(self) -> bool:
        """Whether the message will not be delivered to this group again."""
        return self >= FINAL


class Reason(StrEnum):
    """Why a message was dead-lettered. The values are stored, so never change one."""

    #: the last attempt failed
    MAX_ATTEMPTS = "max_attempts"
    #: a handler or a client rejected it
    REJECTED = "rejected"
    #: its time to live passed
    EXPIRED = "expired"
    #: the stored body does not match its checksum
    CORRUPT = "corrupt"
    #: the worker or host died `max_crashes` times while processing it
    CRASHED = "crashed"
    #: the body does not match the handler's type annotation
    UNDECODABLE = "undecodable"
    #: it failed when it was older than max_age
    AGE = "age"
    #: an operator moved it
    MOVED = "moved"
    #: it was redriven, and then its group was removed or a full `drop_oldest` queue dropped it
    DROPPED = "dropped"


class Transition(msgspec.Struct, frozen=True):
    """A permitted state change. A state of None means that the message does not exist."""

    event: Event
    source: State | None
    target: State | None
    counts_attempt: bool
    note: str
    outcome: Outcome | None = None


_E, _S, _O = Event, State, Outcome
_PURGED: Final = "the queue was purged"
_CANCELLED: Final = "the message was cancelled"
_BY_ID: Final = "acked by id, without a lease (PHPMQ)"
_DAMAGED: Final = "corrupt or undecodable body"
_MOVED: Final = "dead-lettered by an operator"
_UNSETTLED: Final = "not settled in time, or held by a network client when the host died"
_TTL_PASSED: Final = "the time to live passed"
_REDRIVEN: Final = "replaced by a new message with a `redriven-from` header"

TRANSITIONS: Final[tuple[Transition, ...]] = (
    Transition(_E.PUT, None, _S.READY, False, "available immediately"),
    Transition(_E.PUT_LATER, None, _S.DELAYED, False, "put with a delay"),
    Transition(_E.DUE, _S.DELAYED, _S.READY, False, "the delay passed"),
    Transition(_E.CLAIM, _S.READY, _S.LEASED, False, "delivered to a consumer"),
    Transition(_E.EXTEND, _S.LEASED, _S.LEASED, False, "the lease was extended"),
    Transition(_E.ACK, _S.LEASED, _S.ACKED, True, "processed", _O.ACKED),
    Transition(_E.SETTLE_BY_ID, _S.LEASED, _S.ACKED, True, _BY_ID, _O.ACKED),
    Transition(_E.SETTLE_BY_ID, _S.READY, _S.ACKED, False, _BY_ID, _O.ACKED),
    Transition(_E.SETTLE_BY_ID, _S.DELAYED, _S.ACKED, False, _BY_ID, _O.ACKED),
    Transition(_E.NACK, _S.LEASED, _S.READY, True, "retried immediately", _O.FAILED),
    Transition(_E.NACK_LATER, _S.LEASED, _S.DELAYED, True, "retried after a delay", _O.FAILED),
    Transition(_E.RELEASE, _S.LEASED, _S.READY, False, "released, or never started"),
    Transition(_E.LEASE_EXPIRED, _S.LEASED, _S.READY, True, _UNSETTLED, _O.TIMED_OUT),
    Transition(_E.WORKER_DIED, _S.LEASED, _S.READY, True, "worker or connection died", _O.CRASHED),
    Transition(_E.HOST_DIED, _S.LEASED, _S.READY, True, "detected by the next host", _O.CRASHED),
    Transition(
        _E.EXHAUST,
        _S.LEASED,
        _S.DEAD,
        True,
        "failed, and reached `max_attempts`, `max_crashes` or `max_age`",
        _O.DEAD,
    ),
    Transition(_E.REJECT, _S.LEASED, _S.DEAD, True, "rejected by the consumer", _O.DEAD),
    Transition(_E.DAMAGE, _S.LEASED, _S.DEAD, False, _DAMAGED, _O.DEAD),
    Transition(_E.DAMAGE, _S.READY, _S.DEAD, False, _DAMAGED, _O.DEAD),
    Transition(_E.DAMAGE, _S.DELAYED, _S.DEAD, False, _DAMAGED, _O.DEAD),
    Transition(_E.MOVE, _S.READY, _S.DEAD, False, _MOVED, _O.DEAD),
    Transition(_E.MOVE, _S.DELAYED, _S.DEAD, False, _MOVED, _O.DEAD),
    Transition(_E.EXPIRE, _S.READY, _S.EXPIRED, False, _TTL_PASSED, _O.EXPIRED),
    Transition(_E.EXPIRE, _S.DELAYED, _S.EXPIRED, False, _TTL_PASSED, _O.EXPIRED),
    Transition(_E.CANCEL, _S.READY, None, False, _CANCELLED, _O.CANCELLED),
    Transition(_E.CANCEL, _S.DELAYED, None, False, _CANCELLED, _O.CANCELLED),
    Transition(_E.CANCEL, _S.LEASED, None, False, _CANCELLED, _O.CANCELLED),
    Transition(_E.PURGE, _S.READY, None, False, _PURGED, _O.CANCELLED),
    Transition(_E.PURGE, _S.DELAYED, None, False, _PURGED, _O.CANCELLED),
    Transition(_E.PURGE, _S.LEASED, None, False, _PURGED, _O.CANCELLED),
    Transition(_E.PURGE, _S.DEAD, None, False, "dead letters were purged"),
    Transition(_E.PURGE, _S.EXPIRED, None, False, "dead letters were purged"),
    Transition(_E.REDRIVE, _S.DEAD, None, False, _REDRIVEN),
    Transition(_E.REDRIVE, _S.EXPIRED, None, False, _REDRIVEN),
    Transition(_E.FORGET, _S.ACKED, None, False, "settled by all groups and no longer retained"),
)

_BY_STATE_AND_EVENT: Final = {(row.source, row.event): row for row in TRANSITIONS}


def transition(state: State | None, event: Event) -> Transition:
    """Look up a transition. Raises UsageError if it is not permitted."""
    row = _BY_STATE_AND_EVENT.get((state, event))
    if row is None:
        where = "a nonexistent message" if state is None else f"a {state} message"
        raise UsageError(
            f"{event} is not valid for {where}",
            hint="see docs/reference/lifecycle.md for the valid transitions",
            state=state,
            event=event,
        )
    return row
