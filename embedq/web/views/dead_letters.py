"""The dead-letter pages, and the redrive, purge and edit actions."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Sequence
from http import HTTPStatus
from typing import Final, NamedTuple, cast

import msgspec
from starlette.exceptions import HTTPException
from starlette.responses import Response

from embedq import payload
from embedq.access.records import DeadRow, StoredQueue
from embedq.broker.backend import Backend
from embedq.broker.dead_letters import (
    DeadLetterFilter,
    DeadLetters,
    decode_attempts,
    group_name,
    redrive_recipients,
)
from embedq.errors import EmbedqError, InvalidPayload, UniqueKeyHeld, UnknownMessage
from embedq.jobs.inspection import actions
from embedq.message import ErrorInfo
from embedq.support.humanize import pluralize, truncate
from embedq.support.spark_errors import headline
from embedq.web import bodies
from embedq.web.context import PAGE_SIZE, Context
from embedq.web.error_causes import causes_of
from embedq.web.error_groups import (
    INDEX_BUDGET,
    fingerprint_of,
    last_error,
    rejection_reason,
    subgroup_of,
)
from embedq.web.skipped import skipped_param
from embedq.web.unreopened import unreopened_param

_RECIPIENTS: Final = (
    "A dead letter returns only to the consumer group in which it failed, unless it was imported "
    "or that group no longer exists."
)
_REQUESTED_BY: Final = "dashboard"
_BATCH_SIZE: Final = 500
_CAUSES_SHOWN: Final = 3
_SUMMARY_CHARS: Final = 120
_MESSAGES_COMPARED: Final = 500
_MESSAGES_SHOWN: Final = 5


class _Messages(NamedTuple):
    """How many dead letters were compared, and how many different error messages they have."""

    compared: int
    is_sample: bool
    different: int
    #: The most frequent errors, each with its count and its causes.
    frequent: list[tuple[int, ErrorInfo, list[str]]]


def group_list(context: Context) -> Response:
    """List the error groups of one queue or of all queues, largest first."""
    name = context.params.get("queue")
    selected = context.snapshot.stats.queues if name is None else (context.queue_stats(name),)
    reader, offset = context.reader, context.integer("offset", 0)
    end = offset + PAGE_SIZE
    budget, indexed = INDEX_BUDGET, 0
    groups = []
    for stats in selected:
        if stats.dead:
            queue = reader.queue(stats.name)
            index = context.error_index(queue)
            budget -= index.refresh(reader, stats.dead, budget)
            indexed += index.size
            groups += [(group, queue) for group in index.groups()[: end + 1]]
    groups.sort(key=lambda each: each[0], reverse=True)
    size = bodies.PREVIEW_BYTES
    rows = [
        (group, queue, letters[0], letters[-1])
        for group, queue in groups[offset:end]
        if (letters := reader.dead_by_number(queue.id, [group.first, group.last], size))
    ]
    context.hide_values_of(*(last.body for *_, last in rows))
    return context.render(
        "dead_groups.html",
        rows=[(*row, _describe(context, row[1], row[-1])) for row in rows],
        total=sum(stats.dead for stats in selected),
        indexed=indexed,
        indexing=budget <= 0,
        next_url=end < len(groups) and context.current_url(offset=end),
    )


def group_detail(context: Context) -> Response:
    """Show the latest traceback of an error group and its dead letters, newest first."""
    queue, selection = context.reader.queue(context.text("queue")), _selection(context)
    index, total = context.error_index(queue), context.queue_stats(queue.name).dead
    indexing = index.refresh(context.reader, total, INDEX_BUDGET) >= INDEX_BUDGET
    numbers = index.numbers(selection["fingerprint"], selection.get("subgroup"))
    before = context.integer("before", 0)
    stop = bisect_left(numbers, before) if before else len(numbers)
    shown = numbers[max(0, stop - PAGE_SIZE) : stop][::-1]
    rows = _rows(context, queue, shown, bodies.PREVIEW_BYTES)
    latest = next(iter(_rows(context, queue, numbers[-1:], bodies.PREVIEW_BYTES)), None)
    return context.render(
        "dead_group.html",
        queue=queue,
        selection=selection,
        scope=latest and _describe_selection(context, queue, latest),
        size=len(numbers),
        related=index.group_count(selection["fingerprint"]),
        latest=latest,
        rows=rows,
        total=total,
        indexed=index.size,
        indexing=indexing,
        next_url=stop > PAGE_SIZE and context.current_url(before=shown[-1]),
    )


def letter_detail(context: Context) -> Response:
    """Show one dead letter with its attempts."""
    queue, row = _letter(context)
    try:
        headers = msgspec.msgpack.decode(row.headers or b"\x80", type=dict[str, str])
    except (msgspec.MsgspecError, UnicodeDecodeError):
        headers = {}  # corrupt headers must not hide the rest of the dead letter
    cause = context.reader.dead_cause(queue.id, row.id)
    group_url = (
        context.url("/dead")
        if cause is None
        else context.url(
            "/dead/group",
            queue=queue.name,
            subgroup=subgroup_of(cause),
            fingerprint=fingerprint_of(row),
        )
    )
    return context.render(
        "dead_letter.html",
        group_url=group_url,
        queue=queue,
        letter=row,
        group=group_name(queue, row.group),
        headers=headers,
        attempts=decode_attempts(row),
        body=letter_body(context, queue, row),
    )


def confirm(context: Context) -> Response:
    """Ask before redriving or purging. The form fixes the selection at what was counted."""
    fields: dict[str, object]
    messages = None
    if "number" in context.params:
        queue, row = _letter(context)
        count, fields = 1, _letter_fields(context, queue, row)
        back = _letter_origin(context, queue, row)
    else:
        queue = context.reader.queue(context.text("queue"))
        numbers = _group_numbers(context, queue, None)
        latest = _rows(context, queue, numbers[-1:], bodies.PREVIEW_BYTES)
        if not latest:
            raise UnknownMessage(
                "these dead letters have already been redriven or purged", hint=""
            )
        fields = {"queue": queue.name, **_selection(context)}
        count, back = len(numbers), context.url("/dead/group", **fields)
        row = latest[0]
        fields.update(upto=numbers[-1], counted=count)
        messages = _compare_messages(context, queue, numbers)
    subject = "It" if count == 1 else "They"
    if destructive := context.path == "/dead/purge":
        verb, text = "Purge", f"{subject} will be permanently deleted from {queue.name}."
    else:
        verb, text = "Redrive", f"{subject} will be put back on {queue.name} and delivered again."
        if len(queue.groups) > 1:
            text += f" {_recipients(context, queue, row) if count == 1 else _RECIPIENTS}"
    if "number" not in fields and (scope := _describe_selection(context, queue, row)):
        text = f"{scope}. {text}"
    return context.render(
        "confirm.html",
        title=f"{verb} {pluralize(count, 'dead letter')}?",
        text=text,
        error=last_error(row),
        messages=messages,
        button=verb,
        destructive=destructive,
        fields=fields,
        back=back,
    )


def _compare_messages(context: Context, queue: StoredQueue, numbers: Sequence[int]) -> _Messages:
    """Count the error messages of dead letters. In a large group, compare an even sample."""
    step = math.ceil(len(numbers) / _MESSAGES_COMPARED)
    rows = context.reader.dead_by_number(queue.id, numbers[::-step], 0)
    by_message = defaultdict(list)
    for row in rows:
        error = last_error(row)
        message = headline(error.type, error.message)
        causes = (row.reason, rejection_reason(row, error), *causes_of(error))
        by_message[error.type, message, causes].append(row.id)
    frequent = [
        (len(each), last_error(row), _describe_causes(context, row))
        for each in sorted(by_message.values(), key=len, reverse=True)[:_MESSAGES_SHOWN]
        for row in _rows(context, queue, each[:1], bodies.PREVIEW_BYTES)  # for the redaction
    ]
    return _Messages(len(rows), step > 1, len(by_message), frequent)


def redrive(context: Context) -> Response:
    """Redrive one dead letter or an error group."""
    job_id = _origin_job(context, _letter(context)[1]) if "number" in context.params else None
    counted = _counted(context)
    held = 0
    unchanged: list[int] = []

    def move(backend: Backend, queue: str, chosen: DeadLetterFilter) -> int:
        nonlocal held
        unreopened = actions.unreopened(backend, [*map(backend.ids.decode, chosen.ids)])
        strict = msgspec.structs.replace(chosen, strict=True)
        try:
            moved = len(backend.admin.redrive(queue, strict, _REQUESTED_BY))
        except UniqueKeyHeld as error:
            if "number" in context.params:
                raise
            counts = cast("dict[str, int]", error.details)
            held += counts["skipped"]  # the remaining batches must still be moved
            moved = counts["redriven"]
        # A skipped job still has its seq.
        unchanged.extend(
            seq for seq in unreopened if (job := backend.admin.job_get(seq)) and job.seq != seq
        )
        return moved

    count = _apply(context, move, in_put_order=True)
    return _redirect_after_redrive(
        context,
        job_id,
        count=count,
        skipped=skipped_param({"held": held, "removed": counted - count - held}),
        unreopened=unreopened_param(unchanged),
    )


def _redirect_after_redrive(context: Context, job_id: str | None, **notice: object) -> Response:
    if job_id is None:
        return context.redirect("/dead", done="redriven", **notice)
    return context.redirect("/job", id=job_id, done="jobs-redriven", **notice)


def purge(context: Context) -> Response:
    """Delete one dead letter or an error group."""
    counted = _counted(context)
    count = _apply(context, lambda backend, queue, chosen: backend.admin.purge_dead(queue, chosen))
    skipped = skipped_param({"removed": counted - count})
    return context.redirect("/dead", done="dead-purged", count=count, skipped=skipped)


def _counted(context: Context) -> int:
    """Return the number of dead letters that the confirmation showed."""
    return 1 if "number" in context.params else context.integer("counted", 0)


def _apply(
    context: Context,
    operation: Callable[[Backend, str, DeadLetterFilter], int],
    *,
    in_put_order: bool = False,
) -> int:
    """Apply an operation to the selected dead letters in batches, and return the total."""
    queue = context.reader.queue(context.text("queue"))
    single = _letter(context)[1] if "number" in context.params else None
    numbers = [single.id] if single else _group_numbers(context, queue, context.integer("upto"))
    count = 0
    with context.source.writable() as backend:
        if in_put_order:
            numbers = _put_order(context, backend, queue, numbers)
        for start in range(0, len(numbers), _BATCH_SIZE):
            # A message can have a dead letter in several groups, each with a different error.
            by_group = defaultdict(list)
            for row in _rows(context, queue, numbers[start : start + _BATCH_SIZE], 0):
                by_group[row.group].append(row)
            for group, rows in by_group.items():
                selection = DeadLetterFilter(
                    ids=tuple(backend.ids.encode(row.seq) for row in rows),
                    group=group_name(queue, group),
                    numbers=tuple(row.id for row in rows),
                )
                count += operation(backend, queue.name, selection)
    if single:
        context.error_index(queue).discard(single)
    return count


def _put_order(
    context: Context, backend: Backend, queue: StoredQueue, numbers: Sequence[int]
) -> Sequence[int]:
    """Sort dead letters by message, unless one is a child job, which must precede its parent."""
    seqs: dict[int, int] = {}
    for start in range(0, len(numbers), _BATCH_SIZE):
        for row in _rows(context, queue, numbers[start : start + _BATCH_SIZE], 0):
            seqs[row.id] = row.seq
    if queue.name in context.reader.job_queues():
        jobs = map(backend.admin.job_get, seqs.values())
        if any(job is not None and job.parent is not None for job in jobs):
            return numbers
    return sorted(seqs, key=lambda number: seqs[number])


def edit_form(context: Context) -> Response:
    """Show the form for editing the body of a dead letter."""
    queue, row = _letter(context)
    return _edit_page(context, queue, row, _editable_text(context, queue, row), None)


def _edit_page(
    context: Context, queue: StoredQueue, row: DeadRow, text: str, error: EmbedqError | None
) -> Response:
    return context.render(
        "dead_edit.html",
        HTTPStatus.OK if error is None else HTTPStatus.BAD_REQUEST,
        letter=row,
        fields=_letter_fields(context, queue, row),
        back=_letter_origin(context, queue, row),
        recipients=_recipients(context, queue, row),
        text=text,
        error=error,
    )


def redrive_edited(context: Context) -> Response:
    """Redrive a dead letter with a new body. On failure, show the form with the edits intact."""
    queue, row = _letter(context)
    _editable_text(context, queue, row)
    job_id = _origin_job(context, row)
    text = context.text("body").replace("\r\n", "\n")  # browsers submit line breaks as CRLF
    try:
        body = _compact_json(text) if row.kind == payload.JSON else text.encode()
        with context.source.writable() as backend:
            DeadLetters(backend, backend.existing_queue(queue.name)).redrive_edited(
                backend.ids.encode(row.seq),
                body,
                group=group_name(queue, row.group),
                by=_REQUESTED_BY,
            )
    except EmbedqError as error:
        return _edit_page(context, queue, row, text, error)
    context.error_index(queue).discard(row)
    return _redirect_after_redrive(context, job_id, count=1)


def _recipients(context: Context, queue: StoredQueue, row: DeadRow) -> str:
    """Say which groups the redrive of a dead letter reaches."""
    names = redrive_recipients(row, queue.groups, context.reader.dead_by_seq(row.seq))
    if len(names) == len(queue.groups):
        target = f"all groups of {queue.name}" if len(names) > 1 else queue.name
        return f"The new message goes to {target}."
    noun = "group" if len(names) == 1 else "groups"
    return f"The new message goes only to the {noun} {', '.join(names)} of {queue.name}."


def _origin_job(context: Context, row: DeadRow) -> str | None:
    """Return the id of the job if the action on its dead letter started on the job's page."""
    return context.reader.ids.encode(row.seq) if context.choice("origin", "", "job") else None


def _letter_origin(context: Context, queue: StoredQueue, row: DeadRow) -> str:
    """Return the URL of the page on which the action on a dead letter started."""
    if job_id := _origin_job(context, row):
        return context.url("/job", id=job_id)
    return context.url("/dead/letter", queue=queue.name, number=row.id)


def _letter_fields(context: Context, queue: StoredQueue, row: DeadRow) -> dict[str, object]:
    """Return the form fields of an action on one dead letter."""
    return {"queue": queue.name, "number": row.id, "origin": context.choice("origin", "", "job")}


def _compact_json(text: str) -> bytes:
    try:
        return msgspec.json.format(text.encode(), indent=-1)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidPayload(f"the body must be valid JSON. {error}", hint="") from error


def letter_body(context: Context, queue: StoredQueue, row: DeadRow) -> bodies.BodyView:
    """Return the body of a dead letter for display, with the reason if it cannot be edited."""
    body = bodies.view(row.body, row.kind, context.redact)
    if all(group.id != row.group for group in queue.groups):
        return body._replace(not_editable="its group does not exist")
    return body


def _editable_text(context: Context, queue: StoredQueue, row: DeadRow) -> str:
    body = letter_body(context, queue, row)
    if body.not_editable:
        raise HTTPException(
            HTTPStatus.CONFLICT, f"This body cannot be edited because {body.not_editable}."
        )
    return body.text


def _rows(
    context: Context, queue: StoredQueue, numbers: Sequence[int], body_bytes: int | None
) -> list[DeadRow]:
    rows = context.reader.dead_by_number(queue.id, numbers, body_bytes)
    context.hide_values_of(*(row.body for row in rows))
    return rows


def _letter(context: Context) -> tuple[StoredQueue, DeadRow]:
    queue = context.reader.queue(context.text("queue"))
    for row in _rows(context, queue, [context.integer("number")], None):
        return queue, row
    raise UnknownMessage("this dead letter no longer exists", hint="it was redriven or purged")


def _group_numbers(context: Context, queue: StoredQueue, upto: int | None) -> Sequence[int]:
    index = context.error_index(queue)
    index.refresh(context.reader, context.queue_stats(queue.name).dead)
    return index.numbers(context.text("fingerprint"), context.params.get("subgroup"), upto)


def _selection(context: Context) -> dict[str, str]:
    """Return the parameters that select an error group."""
    names = ("subgroup", "fingerprint") if "subgroup" in context.params else ("fingerprint",)
    return {name: context.text(name) for name in names}


def _describe_selection(context: Context, queue: StoredQueue, latest: DeadRow) -> str:
    if "subgroup" not in context.params:
        count = context.error_index(queue).group_count(context.text("fingerprint"))
        if count > 1:
            return f"{count:,} groups with different errors"
    return _describe(context, queue, latest)


def _describe(context: Context, queue: StoredQueue, row: DeadRow) -> str:
    """Describe what the subgroup of a dead letter has in common, or return ""."""
    stored = context.reader.dead_cause(queue.id, row.id)
    parts = [f"job {stored.job}"] if stored is not None and stored.job else []
    if [group.id for group in queue.groups] != [row.group]:
        parts.append(f"group {group_name(queue, row.group)}")
    text = ", ".join(parts + _describe_causes(context, row))
    return text[:1].upper() + text[1:]


def _describe_causes(context: Context, row: DeadRow) -> list[str]:
    """Describe the reason and the underlying errors, which the last error does not show."""
    error = last_error(row)
    parts = []
    if rejection := rejection_reason(row, error):
        parts.append(f"rejected: {truncate(context.redact(rejection), _SUMMARY_CHARS)}")
    elif row.reason not in {error.type, "max_attempts"}:
        parts.append(row.reason.replace("_", " "))
    shown = ErrorInfo(error.type, context.redact(error.message), context.redact(error.traceback))
    for cause in causes_of(shown)[:_CAUSES_SHOWN]:
        message = " ".join(cause.message.split())
        summary = truncate(f"{cause.type}: {message}".removesuffix(": "), _SUMMARY_CHARS)
        parts.append(
            f"caused by {cause.jobs[-1]} ({summary})" if cause.jobs else f"caused by {summary}"
        )
    return parts
