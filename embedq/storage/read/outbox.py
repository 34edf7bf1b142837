"""Read what the host knows about outboxes: the keys of relayed rows, and the relays' reports."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import msgspec

from embedq.message import Draft
from embedq.storage.database import Connection
from embedq.storage.dialect import among_texts
from embedq.support.serializable import Serializable

#: The `meta` key of a counter that increases whenever keys are released.
GENERATION: Final = "outbox_generation"
#: A running relay reports at least this often.
HEARTBEAT_S: Final = 60.0
_STALE_MS: Final = 3 * HEARTBEAT_S * 1000
#: The report of an empty outbox is hidden at this age, because the outbox is no longer in use.
_UNUSED_MS: Final = 7 * 24 * 3600 * 1000


class OutboxMessage(msgspec.Struct, array_like=True, gc=False):
    """The content of an outbox row."""

    key: str
    draft: Draft
    is_job: bool


class Relayed(msgspec.Struct, frozen=True):
    """The host's response to a relay. The first `count` rows are stored and can be deleted."""

    count: int
    generation: int


class OutboxQueue(Serializable, msgspec.Struct, frozen=True):
    """The rows of one queue in an outbox.

    Attributes:
        queue: The queue name.
        pending: The committed rows that wait for the relay.
        unreadable: The rows that the relay cannot decode. They are not part of `pending`.
        oldest_ms: When the oldest pending row was enqueued, in Unix milliseconds, or None.
        full: Whether the rows wait because the queue has reached its `max_length`.
    """

    queue: str
    pending: int
    unreadable: int
    oldest_ms: int | None
    full: bool = False


class OutboxStatus(Serializable, msgspec.Struct, frozen=True):
    """A snapshot of an outbox.

    Attributes:
        name: The name of the outbox.
        at_ms: The time of the snapshot, in Unix milliseconds.
        queues: The `queue`, `pending`, `unreadable`, `oldest_ms` and `full` of each queue that has
            rows.
        error: Why the relay cannot work, or None.
    """

    name: str
    at_ms: int
    queues: tuple[OutboxQueue, ...] = ()
    error: str | None = None

    @property
    def pending(self) -> int:
        """The number of committed rows that wait for the relay."""
        return sum(queue.pending for queue in self.queues)

    @property
    def unreadable(self) -> int:
        """The number of rows that the relay cannot decode."""
        return sum(queue.unreadable for queue in self.queues)

    def is_stale(self, now_ms: int) -> bool:
        """Return whether a running relay would have reported again by `now_ms`."""
        return now_ms - self.at_ms > _STALE_MS


def generation(db: Connection) -> int:
    """Return the number of times that keys have been released."""
    row = db.execute("SELECT value FROM meta WHERE key=?", (GENERATION,)).fetchone()
    return 0 if row is None else int(row[0])


def known_keys(db: Connection, keys: list[str]) -> set[str]:
    """Return those of `keys` whose rows have been relayed."""
    query = f"SELECT key FROM outbox_key WHERE {among_texts('key')}"
    return {key for (key,) in db.execute(query, (msgspec.json.encode(keys).decode(),))}


def job_seq(db: Connection, key: str) -> int | None:
    """Return the seq of a relayed call, 0 if it no longer exists, or None for an unknown key."""
    row = db.execute("SELECT coalesce(seq,0) FROM outbox_key WHERE key=?", (key,)).fetchone()
    return None if row is None else int(row[0])


def unreleased_keys(db: Connection, outbox: str, until: int, limit: int) -> list[str]:
    """Return the oldest keys of an outbox that were relayed by `until` and are not released."""
    query = "SELECT key FROM outbox_key WHERE outbox=? AND relayed<=? ORDER BY relayed LIMIT ?"
    return [key for (key,) in db.execute(query, (outbox, until, limit))]


def reports(db: Connection, now: int) -> list[OutboxStatus]:
    """Return the latest report about each outbox, in name order."""
    found = []
    for (data,) in db.execute("SELECT report FROM outbox_report ORDER BY name").fetchall():
        with suppress(msgspec.DecodeError, UnicodeError, TypeError):  # the next report replaces it
            found.append(msgspec.json.decode(data, type=OutboxStatus))
    return [each for each in found if each.queues or now - each.at_ms < _UNUSED_MS]
