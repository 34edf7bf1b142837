"""Storing of dead letters that were exported from another database."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from embedq.broker.core import Core, ExclusiveOpsTask
from embedq.broker.encoding import check_batch, row_from_draft, truncate_text
from embedq.broker.registry import ensure_group
from embedq.broker.state import GroupUse, QueueState
from embedq.lifecycle import Outcome, Reason
from embedq.message import AttemptRecord, Draft, ErrorInfo
from embedq.storage.ops import AddDeadLetters, NewDeadLetter
from embedq.storage.rows import NO_GROUP


class ImportedLetter(msgspec.Struct, frozen=True, kw_only=True):
    """A dead letter with the error of its last attempt. `group` is None if it was removed.

    The letters that several groups had of one message share an `origin_key`.
    """

    message: Draft
    group: str | None
    reason: Reason
    detail: str
    moved_by: str
    put_at: int
    died_at: int
    attempts: int
    error: ErrorInfo | None
    origin_key: str | None = None


def import_dead_letters(engine: Core, queue: QueueState, letters: Sequence[ImportedLetter]) -> int:
    """Store the dead letters whose dedup key is new in one commit, and return their number."""
    check_batch(queue, [len(letter.message.body) for letter in letters], engine.limits)
    names = dict.fromkeys(letter.group for letter in letters if letter.group is not None)
    groups = {
        name: ensure_group(engine, queue, name, "auto", GroupUse.IMPLIED).id for name in names
    }
    now = engine.now_ms()
    rows = [
        NewDeadLetter(
            row_from_draft(letter.message, now),
            NO_GROUP if letter.group is None else groups[letter.group],
            letter.put_at,
            letter.died_at,
            letter.reason,
            truncate_text(letter.detail),
            truncate_text(letter.moved_by),
            _attempts(letter),
            letter.origin_key,
        )
        for letter in letters
    ]
    op = AddDeadLetters(queue.id, now, rows)

    def count() -> None:
        queue.dead += op.added

    engine.writer.run(ExclusiveOpsTask([op], count))
    queue.check_exists()
    return op.added


def _attempts(letter: ImportedLetter) -> bytes | None:
    """Encode the last attempt. A redrive recognizes an imported letter by its missing end."""
    if not letter.attempts:
        return None
    outcome = Outcome.CRASHED if letter.reason is Reason.CRASHED else Outcome.FAILED
    attempt = AttemptRecord(letter.attempts, letter.died_at, None, "", outcome, letter.error)
    return msgspec.msgpack.encode([attempt])
