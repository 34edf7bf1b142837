"""The positions that checkpoints, archives, sinks and replays store."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from embedq.errors import InvalidOption

if TYPE_CHECKING:
    from embedq.broker.admin import Admin

OffsetJson = dict[str, Any]
SEQ_MAX: Final = (1 << 63) - 1


class Offset(NamedTuple):
    """A position in one database.

    Attributes:
        seq: Every position up to this one has been read.
        database: Identifies the database. Release 0.1.0 did not write it.
        epoch: The id of the epoch that assigned `seq`, or 0 if that epoch is not recorded. A
            restored database can assign the position again. Releases up to 0.4.0 did not write it.
        gone: Deletion marks above `seq` that are not data loss, by owner. Retention can delete
            rows out of order, so a new query may start below rows that were deleted earlier.
        new: Marks the start of a new query, whose first batch reads whatever remains.
    """

    seq: int
    database: str | None = None
    epoch: int | None = None
    gone: Mapping[str, int] | None = None
    new: bool | None = None

    @classmethod
    def parse(cls, value: OffsetJson) -> Offset:
        """Convert the stored form. Raises InvalidOption for an unknown format."""
        seq, epoch, gone = value.get("seq"), value.get("epoch", 0), value.get("gone", {})
        is_valid = type(epoch) is int and isinstance(gone, dict) and value.get("v") == 1
        if not is_valid or type(seq) is not int or not 0 <= seq <= SEQ_MAX:
            raise InvalidOption(
                f"the checkpoint contains an offset in an unsupported format: {value!r}",
                hint="upgrade embedq, or use a new checkpointLocation with "
                "startingOffsets=earliest to read all rows that remain",
                argument="checkpointLocation",
            )
        return cls(seq, value.get("db"), value.get("epoch"), gone or None, value.get("new"))

    def to_json(self) -> OffsetJson:
        """Return the stored form. Spark compares its text, so the order of the keys is fixed."""
        fields = zip(("v", "seq", "db", "epoch", "gone", "new"), (1, *self), strict=True)
        return {key: value for key, value in fields if value is not None}


class Origin(msgspec.Struct, frozen=True, omit_defaults=True):
    """Identifies the rows of a sink's batch. The host stores it with the batch. None is unknown.

    Attributes:
        digest: A hash of the rows that does not depend on their order.
        query: The id of the streaming query.
        offsets: A hash of the query id and of the offsets at which the batch starts and ends.
        end: The end offset, if the only source is an embedq database.
        time: For a replay, when the last matching row received its position, in microseconds.
    """

    digest: int | None = None
    query: str | None = None
    offsets: str | None = None
    end: OffsetJson | None = None
    time: int | None = None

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
