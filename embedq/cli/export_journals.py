"""Reading and redaction of the journals that `embedq export` adds to the records of jobs."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable
from typing import Final, TypeVar
from zlib import crc32

import msgspec
from msgspec.structs import replace

from embedq.access.view import StoreView
from embedq.storage.database import Connection
from embedq.storage.read import exported_journals
from embedq.storage.read.exported_journals import Child, Error, Journal, KeyPositions, Member
from embedq.storage.rows import DeadRow, Stored

_Failure = TypeVar("_Failure", Error, Child)

#: The seqs that one query checks for journals. Dead letters are not exported in seq order.
_MESSAGE_WINDOW: Final = 5_000


class JournalReader:
    """Finds the journals of the rows of one job queue. Most jobs have none."""

    def __init__(self, view: StoreView, queue: int) -> None:
        self._view = view
        self._queue = queue
        self._window = range(0)
        self._has_journal: dict[int, bool] = {}
        self._seen: KeyPositions = {}

    def family(self, row: Stored | DeadRow) -> list[Member] | None:
        """Return None for a job without a journal, and no members for one that has just ended."""
        if row.seq not in self._window:
            table, size = ("dead", 1) if isinstance(row, DeadRow) else ("msg", _MESSAGE_WINDOW)
            self._window = range(row.seq, row.seq + size)
            query = exported_journals.have_journals
            self._has_journal = self._view.read(query, table, self._queue, self._window)
        if not self._has_journal.get(row.seq, True):
            return None
        seen: KeyPositions = {}

        def read(db: Connection) -> list[Member]:  # a reader can repeat its query
            seen.clear()
            return exported_journals.family(db, self._view.ids, row, ChainMap(seen, self._seen))

        members = self._view.read(read)
        self._seen.update(seen)
        return members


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
