"""The overview, queue and message pages."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext, suppress
from typing import Final

from starlette.responses import Response

from embedq.access.messages import group_statuses
from embedq.access.records import Position, StoredQueue
from embedq.app.queue import message_from_row
from embedq.broker.monitoring.outbox_problems import outbox_problems
from embedq.broker.monitoring.stats import QueueStats
from embedq.envelope.ids import SEQ_MAX
from embedq.errors import EmbedqError, UnknownMessage
from embedq.web import bodies
from embedq.web.context import PAGE_SIZE, Context
from embedq.web.views.history import backlog_trends, period_of, queue_intervals
from embedq.web.views.jobs import find_job

_SEVERITY: Final = {"danger": 0, "warning": 1, "ok": 2, "neutral": 2}


def overview(context: Context) -> Response:
    """List the queues, those with problems first."""
    snapshot = context.snapshot
    wanted = context.params.get("filter", "").casefold()
    rows = [
        (queue, context.monitor.alerts(snapshot, queue))
        for queue in snapshot.stats.queues
        if wanted in queue.name.casefold()
    ]
    rows.sort(key=lambda row: (_SEVERITY[row[1][0].level], row[0].name))
    offset = context.integer("offset", 0)
    end = offset + PAGE_SIZE
    outboxes, now, intervals, trends = [], 0, [], {}
    # A failed store refuses queries, and this page must still show the failure and the queues.
    with suppress(EmbedqError) if snapshot.failure else nullcontext():
        outboxes, now = context.reader.outbox_reports(), context.reader.now_ms()
        intervals = queue_intervals(context)
        trends = backlog_trends(context, [queue for queue, _ in rows[offset:end]])
    return context.render(
        "overview.html",
        outboxes=outboxes,
        outbox_problems=[each for status in outboxes for each in outbox_problems(status, now)],
        now_ms=now,
        rows=rows[offset:end],
        period=period_of(context),
        intervals=intervals,
        trends=trends,
        next_url=end < len(rows) and context.current_url(offset=end),
    )


def queue_detail(context: Context) -> Response:
    """Show a queue's charts, groups and settings, and one page of its messages."""
    stats = context.queue_stats(context.text("name"))
    reader = context.reader
    queue = reader.queue(stats.name)
    tab = context.choice("tab", "backlog", "running", "retrying", "delayed", "all")
    positions = _positions(context, queue, stats, tab) if stats.stored else []
    next_url = None
    if len(positions) > PAGE_SIZE:
        due, seq = positions[PAGE_SIZE - 1]
        next_url = context.current_url(due=due or None, after=seq)
    seqs = list(dict.fromkeys(seq for _, seq in positions[:PAGE_SIZE]))
    rows = [
        (record, group_statuses(record, queue.groups, reader.now_ms()))
        for record in reader.messages(seqs, bodies.PREVIEW_BYTES)
    ]
    context.hide_values_of(*(record.row.body for record, _ in rows))
    return context.render(
        "queue.html",
        queue=stats,
        period=period_of(context),
        intervals=queue_intervals(context, stats),
        policy=queue.policy,
        has_jobs=stats.name in reader.job_queues(),
        limits=_limits(context, stats),
        tab=tab,
        rows=rows,
        next_url=next_url,
    )


def _limits(context: Context, queue: QueueStats) -> dict[str, Sequence[object]]:
    """Return the rate and concurrency limits of each group, which can explain a backlog."""
    backend = context.snapshot.backend
    if backend is None:
        return {}
    return {group.name: backend.admin.limits(queue.name, group.name) for group in queue.groups}


def _positions(
    context: Context, queue: StoredQueue, stats: QueueStats, tab: str
) -> list[Position]:
    """Return one more than a page of messages, to show whether there is a next page."""
    reader, limit = context.reader, PAGE_SIZE + 1
    after = context.integer("after", 0)
    cursor = context.integer("due", 0), after
    if tab == "delayed":
        cursor = max(cursor, (reader.now_ms(), SEQ_MAX))
        return reader.delayed(queue.id, cursor, limit)
    if tab == "retrying":
        return reader.retrying([g.id for g in queue.groups], cursor, limit)
    if tab == "running":
        if context.snapshot.backend and not any(group.leased for group in stats.groups):
            return []
        after = max(after, _settled_upto(context, queue))
        return reader.leased(queue.id, after, limit)
    unsettled = tab == "backlog" and stats.length < stats.stored
    if unsettled:
        after = max(after, _settled_upto(context, queue))
    seqs = context.scanner(queue, unsettled=unsettled).scan(reader, after, limit)
    return [(0, seq) for seq in seqs]


def _settled_upto(context: Context, queue: StoredQueue) -> int:
    """Return a seq up to which all groups have settled the queue's messages."""
    backend = context.snapshot.backend
    floors = (
        group.floor if backend is None else backend.admin.position(queue.name, group.name) - 1
        for group in queue.groups
    )
    return min(floors, default=0)


def message_detail(context: Context) -> Response:
    """Show a stored message, or redirect to its dead letter."""
    reader, message_id = context.reader, context.text("id")
    seq = reader.ids.decode(message_id)
    records = reader.messages([seq], None)
    letters = reader.dead_by_seq(seq)
    if not records and not letters:
        raise UnknownMessage(
            f"message {message_id} is no longer stored",
            hint="it was processed, cancelled, redriven or purged. "
            "To keep processed messages, declare the queue with retain=",
        )
    name = reader.queue_name((records[0].row if records else letters[0]).queue)
    if not records:
        return context.redirect("/dead/letter", queue=name, number=letters[0].id)
    queue, row = reader.queue(name), records[0].row
    context.hide_values_of(row.body)
    names = {group.id: group.name for group in queue.groups}
    return context.render(
        "message.html",
        message=message_from_row(reader.ids, name, row),
        body=bodies.view(row.body, row.kind, context.redact),
        statuses=group_statuses(records[0], queue.groups, reader.now_ms()),
        dead_letters={names.get(letter.group): letter.id for letter in letters},
        job=find_job(context, message_id),
    )
