"""Reading and redaction of the journals that `embedq export` adds to the records of jobs."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Iterator, Sequence
from typing import Final, TypeVar
from zlib import crc32

import msgspec
from msgspec.structs import replace

from embedq.access.view import StoreView
from embedq.storage.database import Connection
from embedq.storage.read import exported_journals
from embedq.storage.read.exported_journals import (
    NO_SEQ,
    Child,
    Error,
    Journal,
    KeyPositions,
    Member,
)
from embedq.storage.read.journal import StoredCode, WorkflowState
from embedq.storage.rows import DeadRow, Stored

__all__ = ["EMPTY_JOURNAL", "LOST_JOURNAL", "Journal", "JournalReader", "Member", "redact_errors"]

_Failure = TypeVar("_Failure", Error, Child)

#: The journal of a job that has not started.
EMPTY_JOURNAL: Final = Journal(NO_SEQ)
#: The exports of releases up to 0.10.0 do not say whether a job had started.
LOST_JOURNAL: Final = Journal(NO_SEQ, WorkflowState(code=StoredCode(is_journal_lost=True)))
#: A read ends after the family that reaches this size.
_READ_BYTES: Final = 1 << 20


class JournalReader:
    """Finds the journals of the rows of one job queue. Most jobs have none."""

    def __init__(self, view: StoreView) -> None:
        self._view = view
        self._seen: KeyPositions = {}

    def families(self, rows: Sequence[Stored | DeadRow]) -> Iterator[list[Member] | None]:
        """Yield None for each job without a journal, and no members for one that has just ended.

        The rows must be of one type. They share a read, because each read can open a connection.
        """
        while rows:
            found, seen = self._view.read(self._read, rows)
            self._seen.update(seen)
            yield from found
            rows = rows[len(found) :]

    def _read(
        self, db: Connection, rows: Sequence[Stored | DeadRow]
    ) -> tuple[list[list[Member] | None], KeyPositions]:
        """Return as many families as fit in a batch. A reader can repeat this query."""
        table = "dead" if isinstance(rows[0], DeadRow) else "msg"
        plain = exported_journals.without_journals(db, table, [row.seq for row in rows])
        seen: KeyPositions = {}
        found: list[list[Member] | None] = []
        size = 0
        for row in rows:
            if row.seq in plain:
                found.append(None)
                continue
            members = exported_journals.family(db, self._view.ids, row, ChainMap(seen, self._seen))
            found.append(members)
            size += len(msgspec.msgpack.encode([(m.row.body, m.journal) for m in members]))
            if size >= _READ_BYTES:
                break
        return found, seen


def redact_errors(journal: Journal, hide: Callable[[str], str]) -> Journal:
    """Apply `hide` to the stored errors of a job's steps and children."""
    children = {
        name: [_redact(each, hide) if each.state == "failed" else each for each in calls]
        for name, calls in journal.children.items()
    }
    errors = [_redact(each, hide) for each in journal.errors]
    return replace(journal, errors=errors, children=children)


def _redact(row: _Failure, hide: Callable[[str], str]) -> _Failure:
    def visit(value: object) -> object:
        if isinstance(value, dict):
            return {key: visit(each) for key, each in value.items()}
        if isinstance(value, list):
            return list(map(visit, value))
        return hide(value) if isinstance(value, str) else value

    try:
        stored = msgspec.json.decode(row.result)
    except ValueError:  # it is empty or damaged, and a replay does not use it
        return replace(row, result=b"")
    if (visible := visit(stored)) == stored:
        return row
    result = msgspec.json.encode(visible)
    return replace(row, crc=crc32(result), result=result)
