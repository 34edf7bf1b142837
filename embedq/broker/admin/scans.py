"""RPC methods for range scans and committed offsets."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar, cast

import msgspec

from embedq.broker.core import Core
from embedq.broker.producer_admin.base import AdminBase, serialized
from embedq.broker.queues.offsets import commit_offset, register_offset_group
from embedq.errors import InvalidOption
from embedq.storage.read import scan

T = TypeVar("T")
#: Maximum bytes per column in a `feed_part` response. The host holds a few responses at once.
PART_BYTES: Final = 4 << 20
#: Maximum rows in a `feed_part` response.
PART_ROWS: Final = 65_536


class ScanAdmin(AdminBase):
    """Reads ranges of a queue, and stores the offsets of their readers."""

    def feed_survey(self, source: scan.ScanSource) -> scan.ScanInfo:
        """Return the metadata that a reader needs to plan a range scan."""
        return _read(self._engine, lambda db: scan.scan_info(db, source))

    @serialized
    def feed_part(self, request: scan.ScanRequest, groups: list[int]) -> scan.ScanResult:
        """Return the next rows of a range scan.

        Raises MessagesGone if one of the offset groups with the ids `groups` no longer holds all
        messages after `request.after`.
        """
        bounded = msgspec.structs.replace(request, rows=min(max(request.rows, 1), PART_ROWS))

        def part(db: Any) -> scan.ScanResult:  # noqa: ANN401  # a connection
            scan.check_offsets(db, groups, request.after)
            return scan.read(db, bounded, PART_BYTES)

        return _read(self._engine, part)

    def feed_first_since(
        self, source: scan.ScanSource, owners: list[int], since_ms: int
    ) -> int | None:
        """Return the position of the first row with a timestamp at or after `since_ms`."""
        return _read(
            self._engine, lambda db: scan.first_since(db, source, tuple(owners), since_ms)
        )

    def feed_nth_after(
        self, source: scan.ScanSource, owners: list[int], after: int, rows: int
    ) -> int | None:
        """Return the position `rows` rows past `after`, or None if there are fewer rows."""
        return _read(
            self._engine, lambda db: scan.nth_after(db, source, tuple(owners), after, rows)
        )

    def feed_register(
        self,
        queue: str,
        group: str,
        start: int | str = "beginning",
        max_hold_s: float | None = None,
    ) -> int:
        """Return the id of an offset group, creating it if necessary.

        Args:
            queue: The queue name.
            group: The group name.
            start: Where a new group starts: "beginning", "end", or after this seq. It neither
                holds nor deletes earlier messages.
            max_hold_s: How many seconds after its put a message is held for the group; None means
                unlimited. Each call replaces the previous value.

        Raises:
            InvalidOption: The name belongs to a consumer group.
        """
        return register_offset_group(self._engine, queue, group, start, max_hold_s)

    def feed_commit(self, queue: str, group: str, seq: int) -> None:
        """Commit that a reader has processed all messages up to `seq`. Offsets never decrease.

        Raises:
            MessagesGone: This database has not assigned `seq` yet.
            InvalidOption: The name belongs to a consumer group.
        """
        commit_offset(self._engine, queue, group, seq)


def _read(engine: Core, query: Callable[[Any], T]) -> T:
    read = getattr(engine.store, "read", None)
    if read is None:
        raise InvalidOption(
            "an in-memory database does not support range scans",
            hint="open the Broker on a path",
            argument="path",
        )
    return cast("T", read(query))
