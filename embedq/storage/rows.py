"""Record types returned by a store. Times are wall-clock milliseconds since the Unix epoch."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from embedq.envelope.lifecycle import Outcome
from embedq.policy import QueuePolicy

#: The header that contains the original id of a redriven message.
REDRIVEN_FROM = "redriven-from"
#: The header that contains the name of the schedule that enqueued a job.
SCHEDULE_HEADER = "embedq-schedule"
#: The header of a job that had stored no step or wait when it was cancelled with cleanup.
CANCELLED_HEADER = "embedq-cancelled"
#: Selects the dead letter of a message in any group, including a removed one.
ANY_GROUP = -1
#: The group of a dead letter that expired or was imported without one. No group has this id.
NO_GROUP = 0
#: The outcome of a row that settles a message which its group must not receive. It is no history.
EXCLUDED = Outcome.CANCELLED
#: The due time in the latest delivery of a suspended job.
SUSPENDED = 1 << 60
#: When the attempts of a job start again, retained deliveries move to a negative `attempt` whose
#: bits under this mask are unchanged.
ATTEMPT_MASK = (1 << 32) - 1


class Stored(NamedTuple):
    """A message as stored. `crc` is CRC-32 of the encoded headers, then the body."""

    seq: int
    queue: int
    put_at: int
    kind: int
    crc: int
    priority: int
    due: int | None
    expires: int | None
    key: str | None
    max_attempts: int | None
    headers: bytes | None
    body: bytes


class Row(NamedTuple):
    """A message to put, with its options. `dedup_until` is the expiry time of `dedup_key`."""

    kind: int
    crc: int
    priority: int
    due: int | None
    expires: int | None
    key: str | None
    max_attempts: int | None
    headers: bytes | None
    body: bytes
    dedup_key: str | None = None
    dedup_until: int = 0
    unique_key: str | None = None
    unique_until_start: bool = False
    max_delay_ms: int | None = None
    enqueued_by: str | None = None


class DeliveryRow(NamedTuple):
    """One delivery of a message to a group. It is open while `ended` is None.

    A row with attempt 0 records the settlement or tail position of an undelivered message.
    """

    seq: int
    group: int
    attempt: int
    epoch: int
    counter: int
    crashes: int
    session: int | None
    started: int
    ended: int | None
    outcome: int | None
    due: int | None
    closed: int | None
    error: bytes | None


class LastDelivery(NamedTuple):
    """The latest delivery of an unsettled message."""

    seq: int
    attempt: int
    crashes: int
    epoch: int
    counter: int
    open: bool  # currently leased, or left open by a crash
    due: int | None  # retry time; a negative value is a tail position (see tail.py)
    crashed: bool = False  # closed because its worker died


class Waiting(NamedTuple):
    """Scheduling data of a waiting message that has options or earlier deliveries.

    `due` is the message's own due time before its first delivery, and the retry time afterwards.
    `touched` is its latest delivery, if any.
    """

    seq: int
    priority: int
    key: str | None
    due: int | None
    max_attempts: int | None
    touched: LastDelivery | None


class Chunk(NamedTuple):
    """The waiting messages of one group and priority in (request.after, after], in seq order.

    `fresh` has the seqs of undelivered messages without an ordering key; `others` has the rest.
    """

    fresh: list[int]
    others: list[Waiting]
    after: int


class DueChunk(NamedTuple):
    """Delayed messages, or retries without an ordering key, sorted by (due, seq)."""

    rows: list[Waiting]
    after: tuple[int, int]  # the last (due, seq) examined; pass it to the next request
    complete: bool  # there are no more rows


class DeadRow(NamedTuple):
    """A dead letter as stored."""

    id: int
    seq: int
    group: int
    queue: int
    died: int
    reason: str
    detail: str
    moved_by: str
    attempts: bytes | None
    put_at: int
    kind: int
    crc: int
    priority: int
    key: str | None
    max_attempts: int | None
    headers: bytes | None
    body: bytes


#: The `CrashReport.record` of a PostgreSQL host, whose crash log the next host cannot read.
SESSION_ENDED = "session ended"


class CrashReport(NamedTuple):
    """What is known about a process that terminated without a clean shutdown.

    Attributes:
        pid: Its process id.
        same_boot: False if the machine has restarted since; None if unknown.
        record: Its crash log status (see `embedq.storage.disk.crashlog`), `SESSION_ENDED` or "".
        fatal: The fatal error from its crash log.
        frames: The stack from its crash log.
        stopped: The error code, if it closed a store that had failed.
        code: Its exit code if known; negative for a signal.
    """

    pid: int | None = None
    same_boot: bool | None = None
    record: str = ""
    fatal: str = ""
    frames: str = ""
    stopped: str = ""
    code: int | None = None


@dataclass(slots=True)
class GroupRow:
    """A consumer group. It has settled all messages up to seq `floor`.

    `hold_ms` is set only for offset groups; see `embedq.storage.ops.MarkOffsetGroup`.
    `failures` is the number of failed attempts since the last acknowledgement, as last saved.
    """

    id: int
    queue: int
    name: str
    floor: int
    settled: int
    hold_ms: int | None = None
    failures: int = 0


@dataclass(slots=True)
class QueueRow:
    """A queue. `last` is an upper bound of its highest seq."""

    id: int
    name: str
    policy: QueuePolicy
    paused: bool
    stored: int
    dead: int
    last: int


class Load(NamedTuple):
    """A request for up to `limit` waiting messages of one group and priority in (after, upto].

    The store may return a shorter range. Delayed messages are loaded with `LoadDue` instead.
    """

    group: int
    priority: int
    after: int
    upto: int
    limit: int


class LoadDue(NamedTuple):
    """A request for delayed messages, or retries if `retries` is set, after a position.

    With `tails`, it requests messages that were requeued at the tail.
    """

    group: int
    retries: bool
    after: tuple[int, int]  # (due, seq)
    limit: int
    tails: bool = False


class Tally(NamedTuple):
    """Message counts up to seq `upto`.

    `stored`, `last` (highest seq) and `dead` are keyed by queue id, and `settled` by group id.
    """

    stored: dict[int, int]
    last: dict[int, int]
    settled: dict[int, int]
    upto: int
    dead: dict[int, int]  # empty for a partial count
    first: dict[int, int] | None = None  # the lowest seq of each queue, if known
