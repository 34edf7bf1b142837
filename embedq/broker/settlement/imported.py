"""Storing of the dead letters and started jobs that were exported from another database."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from embedq.broker.core import Core, ExclusiveCompositeTask, StoreOnlyTask
from embedq.broker.puts.encoding import body_too_large, check_batch, row_from_draft, truncate_text
from embedq.broker.puts.put import BoundedPut, RowsPut, needs_recount, queue_full
from embedq.broker.queues.registry import ensure_group, get_queue
from embedq.broker.state import GroupUse, QueueState
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.message import AttemptRecord, Draft, ErrorInfo
from embedq.storage.ops import AddDeadLetters, NewDeadLetter, Op
from embedq.storage.ops.imported_journals import AddJournals, NewFamily, NewJournal
from embedq.storage.read.exported_journals import Journal
from embedq.storage.rows import NO_GROUP
from embedq.storage.writer import Task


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


class ImportedJob(msgspec.Struct, frozen=True):
    """A job with its journal. It has either `content` or, if it has failed, a `letter`."""

    queue: str
    content: Draft | None
    letter: ImportedLetter | None
    journal: Journal


class Family(msgspec.Struct, frozen=True):
    """A job, and then those that it needs. `existing` has the seqs of others that are stored."""

    jobs: list[ImportedJob]
    existing: list[int] = []


def import_dead_letters(engine: Core, queue: QueueState, letters: Sequence[ImportedLetter]) -> int:
    """Store the dead letters whose dedup key is new in one commit, and return their number."""
    check_batch(queue, [len(letter.message.body) for letter in letters], engine.limits)
    task = _AddLettersTask(engine, queue, letters)
    engine.writer.run(task)
    queue.check_exists()
    return len(task.op.stored)


def import_jobs(engine: Core, families: Sequence[Family]) -> list[list[bool]]:
    """Store jobs with their journals in one commit. Return whether each one was new.

    Raises QueueFull unless the first job of each family fits. As in a gather, the others are
    stored even in a full queue.
    """
    batches: dict[tuple[str, bool], list[ImportedJob]] = {}
    positions: dict[int, int] = {}
    for family in families:
        _check_room(engine, family.jobs[0])
        for job in sorted(family.jobs, key=lambda each: each.journal.seq):
            batch = batches.setdefault((job.queue, job.letter is None), [])
            positions[id(job)] = len(batch)
            batch.append(job)
    tasks = {key: _store_task(engine, jobs) for key, jobs in batches.items()}

    def locate(job: ImportedJob) -> NewJournal:
        return NewJournal(job.journal, tasks[job.queue, job.letter is None].op, positions[id(job)])

    op = AddJournals([NewFamily(list(map(locate, f.jobs)), f.existing) for f in families])
    engine.writer.run(ExclusiveCompositeTask([*tasks.values(), StoreOnlyTask(op)]))
    for name, _ in tasks:
        get_queue(engine, name)  # it may have been deleted meanwhile
    stored = {id(task.op): set(task.op.stored) for task in tasks.values()}
    return [[m.position in stored[id(m.op)] for m in each.members] for each in op.families]


def _check_room(engine: Core, job: ImportedJob) -> None:
    queue = get_queue(engine, job.queue)
    if job.content is None or queue.policy.max_length is None:
        return
    if needs_recount(engine, queue):
        engine.maintenance.recount()
    now = engine.now_ms()
    put = BoundedPut(engine, queue, [row_from_draft(job.content, now)], now)
    if queue.policy.when_full != "drop_oldest" and put.excess() > 0:
        raise queue_full(queue)


def _store_task(engine: Core, jobs: list[ImportedJob]) -> RowsPut | _AddLettersTask:
    """Return the task for the calls, or the dead letters, of one queue."""
    queue, now = get_queue(engine, jobs[0].queue), engine.now_ms()
    letters = [job.letter for job in jobs if job.letter is not None]
    drafts = [job.content for job in jobs if job.content is not None]
    for each in (*drafts, *(letter.message for letter in letters)):
        if len(each.body) > engine.limits.body_bytes:
            raise body_too_large(queue, len(each.body), engine.limits)
    if letters:
        return _AddLettersTask(engine, queue, letters)
    return RowsPut(engine, queue, [row_from_draft(each, now) for each in drafts], now)


class _AddLettersTask(Task):
    """Store dead letters."""

    exclusive = True

    def __init__(self, engine: Core, queue: QueueState, letters: Sequence[ImportedLetter]) -> None:
        super().__init__(sum(len(letter.message.body) for letter in letters))
        self._queue = queue
        self.op = _add_letters(engine, queue, letters)

    def prepare(self) -> Sequence[Op]:
        return (self.op,)

    def apply(self) -> None:
        self._queue.dead += len(self.op.stored)


def _add_letters(
    engine: Core, queue: QueueState, letters: Sequence[ImportedLetter]
) -> AddDeadLetters:
    """Return the operation for dead letters, after creating their groups."""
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
    return AddDeadLetters(queue.id, now, rows)


def _attempts(letter: ImportedLetter) -> bytes | None:
    """Encode the last attempt. A redrive recognizes an imported letter by its missing end."""
    if not letter.attempts:
        return None
    outcome = Outcome.CRASHED if letter.reason is Reason.CRASHED else Outcome.FAILED
    attempt = AttemptRecord(letter.attempts, letter.died_at, None, "", outcome, letter.error)
    return msgspec.msgpack.encode([attempt])
