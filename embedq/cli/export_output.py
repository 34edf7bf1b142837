"""The records that `embedq export` writes for messages and dead letters."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from embedq.access.journals import JournalReader, Member, redact_errors
from embedq.access.records import DeadRow, Stored, StoredQueue
from embedq.access.view import StoreView
from embedq.broker.backend import QueueHandle
from embedq.broker.dead_letters import decode_attempts
from embedq.broker.redaction.redactor import Redactor
from embedq.cli import output
from embedq.cli.formatting import iso, json_message, stored_headers
from embedq.cli.line_input import BATCH_BYTES, BATCH_LINES
from embedq.errors import LimitExceeded
from embedq.limits import LIMITS
from embedq.message import ErrorInfo
from embedq.payload import content_type

Record = dict[str, Any]
#: A row, and whether every group has settled it.
Item = tuple[Stored | DeadRow, bool]


class RecordBuilder:
    """Converts the rows of one queue."""

    def __init__(
        self, view: StoreView, queue: StoredQueue | QueueHandle, redact: Redactor
    ) -> None:
        self._view = view
        self._redact = redact
        self._queues = {queue.id: queue.name}
        self._groups: dict[int, str] = {}
        self._load_names()
        is_job = queue.name in view.job_queues()
        self._journals = JournalReader(view) if is_job else None

    def build(self, items: Iterable[Item]) -> Iterator[Record]:
        """Yield the records of rows, except for jobs that have ended since they were read."""
        if self._journals is None:
            yield from (self._fields(row, is_settled=is_settled) for row, is_settled in items)
            return
        for batch in _batches(items):
            families = self._journals.families([row for row, settled in batch if not settled])
            for row, is_settled in batch:
                family = None if is_settled else next(families)
                if family is None:
                    yield self._fields(row, is_settled=is_settled)
                elif family:
                    yield self._with_journal(family)

    def _load_names(self) -> None:
        queues, groups = self._view.catalogue()
        self._queues |= {each.id: each.name for each in queues}
        self._groups |= {each.id: each.name for each in groups}

    def _with_journal(self, family: list[Member]) -> Record:
        if any(each.row.queue not in self._queues for each in family):
            self._load_names()
        hides_headers = isinstance(family[0].row, DeadRow)
        record, *relatives = (self._member(each, hides_headers=hides_headers) for each in family)
        record["redacted"] = any(each["redacted"] for each in (record, *relatives))
        if relatives:
            record["journal"]["relatives"] = relatives
        size = len(msgspec.json.encode(record["journal"]))
        if size > LIMITS.batch_bytes:
            raise LimitExceeded(
                f"job {record['id']} has a journal of {size} bytes with its unfinished children, "
                f"which exceeds batch_bytes={LIMITS.batch_bytes}",
                hint="instead, use `embedq backup TARGET` or `embedq copy SOURCE TARGET`",
                limit="batch_bytes",
            )
        return record

    def _member(self, member: Member, *, hides_headers: bool) -> Record:
        record, journal = self._fields(member.row), member.journal
        if hides_headers and isinstance(member.row, Stored):
            self._redact_headers(record)
        if hide := self._redact.for_body(member.row.body):
            journal = redact_errors(journal, hide)
            record["redacted"] |= journal != member.journal
        return record | {"journal": msgspec.to_builtins(journal)}

    def _fields(self, row: Stored | DeadRow, *, is_settled: bool = False) -> Record:
        common = {"max_attempts": row.max_attempts, "is_job": self._journals is not None}
        if isinstance(row, Stored):
            message = json_message(self._view.ids, self._queues[row.queue], row)
            return {**message, **common, "settled": is_settled, "redacted": False, "journal": None}
        record = self._dead_letter(row) | common
        self._redact_headers(record)
        return record | {"journal": None}

    def _redact_headers(self, record: Record) -> None:
        headers = record["headers"]
        record["headers"] = headers and self._redact.headers(headers)
        record["redacted"] = record["headers"] != headers

    def _dead_letter(self, row: DeadRow) -> Record:
        attempts, hide = decode_attempts(row), self._redact.for_body(row.body)
        return {
            "id": self._view.ids.encode(row.seq),
            "seq": row.seq,
            "number": row.id,
            "queue": self._queues[row.queue],
            "group": self._groups.get(row.group),
            "reason": row.reason,
            "detail": hide(row.detail),
            "put_at": iso(row.put_at),
            "died_at": iso(row.died),
            "moved_by": row.moved_by,
            "attempts": attempts[-1].attempt if attempts else 0,
            **error_fields(attempts[-1].error if attempts else None, hide),
            "priority": row.priority,
            "ordering_key": row.key,
            "headers": stored_headers(row.headers),
            "content_type": content_type(row.kind),
            **output.json_body(row.body),
        }


def _batches(items: Iterable[Item]) -> Iterator[list[Item]]:
    batch: list[Item] = []
    size = 0
    for item in items:
        batch.append(item)
        size += len(item[0].body)
        if len(batch) >= BATCH_LINES or size >= BATCH_BYTES:
            yield batch
            batch, size = [], 0
    yield batch


def error_fields(error: ErrorInfo | None, redact: Redactor) -> Record:
    """Return the fields of a record for its last error."""
    return {
        "error_type": error and error.type,
        "error_message": error and redact(error.message),
        "traceback": error and redact(error.traceback),
    }
