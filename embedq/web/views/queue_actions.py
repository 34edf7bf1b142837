"""The actions on a queue or a message."""

from __future__ import annotations

from typing import Final

from starlette.responses import Response

from embedq.access.messages import group_statuses
from embedq.broker.backend import Backend
from embedq.names import refuse_settings_queue
from embedq.support.humanize import pluralize
from embedq.web.context import Context
from embedq.web.skipped import skipped_param

_UNSETTLED: Final = frozenset({"ready", "delayed", "retrying", "running", "suspended"})


def pause(context: Context) -> Response:
    """Pause a queue."""
    return _set_paused(context, paused=True)


def resume(context: Context) -> Response:
    """Resume a queue."""
    return _set_paused(context, paused=False)


def _set_paused(context: Context, *, paused: bool) -> Response:
    name = context.text("queue")
    with context.source.writable() as backend:
        backend.admin.pause(name, paused=paused)
    return context.redirect("/queue", name=name, done="paused" if paused else "resumed")


def confirm_purge(context: Context) -> Response:
    """Ask before purging a queue. The form excludes the messages that arrive later."""
    refuse_settings_queue(context.text("queue"))
    upto = context.reader.last_seq()  # first, so that the count includes all that is purged
    queue = context.reader.queue_stats(context.text("queue"))
    return context.render(
        "confirm.html",
        title=f"Purge {queue.name}?",
        text=f"This permanently deletes the {pluralize(queue.stored, 'message')} now in the "
        "queue, including any that are being processed. Messages that arrive later and dead "
        "letters are kept.",
        button="Purge queue",
        destructive=True,
        fields={"queue": queue.name, "upto": upto, "counted": queue.stored},
        back=context.url("/queue", name=queue.name),
    )


def purge(context: Context) -> Response:
    """Delete the messages that the confirmation counted."""
    name, upto = context.text("queue"), context.integer("upto")
    refuse_settings_queue(name)
    counted = context.integer("counted", 0)
    with context.source.writable() as backend:
        count = backend.admin.purge(name, upto=upto)
    skipped = skipped_param({"settled": counted - count})
    return context.redirect("/queue", name=name, done="purged", count=count, skipped=skipped)


def confirm_cancel(context: Context) -> Response:
    """Ask before cancelling a message."""
    refuse_settings_queue(context.text("queue"))
    message_id = context.text("id")
    context.reader.ids.decode(message_id)
    return context.render(
        "confirm.html",
        title="Cancel this message?",
        text=f"Message {message_id} will be permanently deleted from all groups.",
        button="Cancel message",
        destructive=True,
        fields={"queue": context.text("queue"), "id": message_id},
        back=context.url("/message", id=message_id),
    )


def cancel(context: Context) -> Response:
    """Delete a message that is not being processed."""
    name = context.text("queue")
    refuse_settings_queue(name)
    with context.source.writable() as backend:
        seq = backend.ids.decode(context.text("id"))
        is_cancelled = backend.admin.cancel(name, [seq])
        done = "cancelled" if is_cancelled else _why_not_cancelled(context, backend, name, seq)
    return context.redirect("/queue", name=name, done=done)


def _why_not_cancelled(context: Context, backend: Backend, name: str, seq: int) -> str:
    """Return the code of the notice for a message that the host has refused to cancel."""
    reader = context.reader
    queue = reader.queue(name)
    states = {
        status.state
        for record in backend.admin.messages([seq], 0)
        if record.row.queue == queue.id
        for status in group_statuses(record, queue.groups, reader.now_ms())
    }
    if states & _UNSETTLED:  # it was leased, even if that attempt has ended since
        return "not-cancelled-running"
    if any(letter.queue == queue.id for letter in reader.dead_by_seq(seq)):
        return "not-cancelled-dead"
    return "not-cancelled-retained" if states else "not-cancelled-missing"
