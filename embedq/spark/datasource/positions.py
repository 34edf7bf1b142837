"""The positions that checkpoints, archives, sinks and replays store."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, NamedTuple

import msgspec

from embedq.errors import InvalidOption

if TYPE_CHECKING:
    from embedq.broker.admin import Admin

OffsetJson = dict[str, Any]
SEQ_MAX: Final = (1 << 63) - 1
_Position = Annotated[int, msgspec.Meta(ge=0, le=SEQ_MAX)]


class _StoredOffset(msgspec.Struct):
    """The keys of an offset in a checkpoint: a version, and the fields of `Offset` in order."""

    v: Literal[1]
    seq: _Position
    db: str | None = None
    epoch: int | None = None
    gone: dict[str, int] | None = None
    new: bool | None = None
    queues: tuple[str, ...] | None = None
    pattern: str | None = None
    behind: dict[str, _Position] | None = None
    feed: str | None = None


class Offset(NamedTuple):
    """A position in some queues of one database.

    Attributes:
        seq: Every position up to this one has been read, except in the queues in `behind`.
        database: Identifies the database. Release 0.1.0 did not write it.
        epoch: The id of the epoch that assigned `seq`, or 0 if that epoch is not recorded. A
            restored database can assign the position again. Releases up to 0.4.0 did not write it.
        gone: Deletion marks above `seq` that are not data loss, by owner. Retention can delete
            rows out of order, so a new query may start below rows that were deleted earlier.
        new: Marks the start of a new query, whose first batch reads whatever remains.
        queues: The subscribed queues, if the subscription names them.
        pattern: The subscription's pattern, which also covers queues that are created later.
            Releases up to 0.10.0 wrote neither this nor `queues`.
        behind: By name, the position of each added queue that has not reached `seq` yet, and of
            each queue that has left the subscription.
        feed: The option `include`, unless the positions are those of messages.
    """

    seq: int
    database: str | None = None
    epoch: int | None = None
    gone: Mapping[str, int] | None = None
    new: bool | None = None
    queues: tuple[str, ...] | None = None
    pattern: str | None = None
    behind: Mapping[str, int] | None = None
    feed: str | None = None

    @property
    def has_subscription(self) -> bool:
        """Whether the offset records the queues to which it applies."""
        return self.queues is not None or self.pattern is not None

    def covers(self, name: str) -> bool:
        """Return whether the recorded subscription includes a queue."""
        if self.pattern is not None:
            return re.fullmatch(self.pattern, name) is not None
        return name in (self.queues or ())

    @classmethod
    def parse(cls, value: OffsetJson) -> Offset:
        """Convert the stored form. Raises InvalidOption for an unknown format."""
        try:
            stored = msgspec.convert(value, _StoredOffset)
            re.compile(stored.pattern or "")
        except (msgspec.ValidationError, re.error):
            raise InvalidOption(
                f"the checkpoint contains an offset in an unsupported format: {value!r}",
                hint="upgrade embedq, or use a new checkpointLocation with "
                "startingOffsets=earliest to read all rows that remain",
                argument="checkpointLocation",
            ) from None
        return cls(
            seq=stored.seq,
            database=stored.db,
            epoch=stored.epoch,
            gone=stored.gone or None,
            new=stored.new,
            queues=stored.queues,
            pattern=stored.pattern,
            behind=stored.behind or None,
            feed=stored.feed,
        )

    def to_json(self) -> OffsetJson:
        """Return the stored form. Spark compares its text, so the order of the keys is fixed."""
        fields = zip(_StoredOffset.__struct_fields__, (1, *self), strict=True)
        return {
            key: list(value) if isinstance(value, tuple) else value
            for key, value in fields
            if value is not None
        }


class Origin(msgspec.Struct, frozen=True, omit_defaults=True):
    """Identifies the rows of a sink's batch. The host stores it with the batch. None is unknown.

    Attributes:
        digest: A hash of the rows that does not depend on their order.
        query: The id of the streaming query.
        offsets: A hash of the query id and of the offsets at which the batch starts and ends.
        end: The end offset, if the only source is an embedq database.
        time: For a replay, when the last matching row received its position, in microseconds.
        attempt: By kind, each known id of the query's run, with the batch number. Releases up to
            0.10.0 did not write it.
        spark_batch: Spark's number for the batch, which can differ from the option `batchId`.
        until: For a replay, the put time in ms before which the matches up to `end` are copied.
    """

    digest: int | None = None
    query: str | None = None
    offsets: str | None = None
    end: OffsetJson | None = None
    time: int | None = None
    attempt: dict[str, str] | None = None
    spark_batch: str | None = None
    until: int | None = None

    def has_attempt_of(self, other: Origin) -> bool:
        """Return whether both writes are known to belong to one attempt of a batch."""
        return not (self.attempt or {}).items().isdisjoint((other.attempt or {}).items())

    def is_retry_of(self, earlier: Origin) -> bool:
        """Return whether the writes are known to belong to different attempts of one batch."""
        numbers = {self.spark_batch, earlier.spark_batch} - {None}
        if not self.attempt or self.has_attempt_of(earlier) or len(numbers) > 1:
            return False
        # A run does not outlast an upgrade. Ids of different kinds cannot be compared.
        return earlier.attempt is None or not self.attempt.keys().isdisjoint(earlier.attempt)

    @classmethod
    def planned(cls, checkpoint: str | None, batch: int) -> Origin:
        """Read a batch from Spark's offset log, if the checkpoint is on this machine."""
        if not checkpoint:
            return cls()
        root = Path(checkpoint.removeprefix("file:"))
        try:
            query = json.loads((root / "metadata").read_bytes())["id"]
            # Each file has a version line, a line of settings, and one line for each source.
            files = [root / "offsets" / str(n) for n in (batch - 1, batch) if n >= 0]
            offsets = [file.read_bytes().splitlines()[2:] for file in files]
        except (OSError, ValueError, KeyError):
            return cls()
        end = None
        with suppress(ValueError, InvalidOption):  # several sources, or another kind of source
            (line,) = offsets[-1]
            end = Offset.parse(json.loads(b"{" + line.partition(b"{")[2])).to_json()
        return cls(None, query, sha256(repr((query, batch, offsets)).encode()).hexdigest(), end)

    @classmethod
    def published(cls, admin: Admin, queue: str, sink: str, batch: int | None) -> Origin:
        """Return the origin of a sink's latest batch. Stored data up to 0.5.0 has none."""
        if batch is not None and (text := admin.batch_origin(queue, sink, batch)):
            return msgspec.json.decode(text, type=cls)
        return cls()

    def encode(self) -> str:
        """Return the stored form."""
        return msgspec.json.encode(self).decode()
