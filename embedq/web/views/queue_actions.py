"""The actions on a queue or a message."""

from __future__ import annotations

from starlette.responses import Response

from embedq.support.humanize import pluralize
from embedq.web.context import Context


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
    """Ask before purging a queue."""
    queue = context.queue_stats(context.text("queue"))
    return context.render(
        "confirm.html",
        title=f"Purge {queue.name}?",
        text=f"This permanently deletes everything in the queue (now "
        f"{pluralize(queue.stored, 'message')}), including messages that are being processed. "
        "Dead letters are kept.",
        button="Purge queue",
        destructive=True,
        fields={"queue": queue.name},
        back=context.url("/queue", name=queue.name),
    )


def purge(context: Context) -> Response:
    """Delete all messages of a queue."""
    name = context.text("queue")
    with context.source.writable() as backend:
        count = backend.admin.purge(name)
    return context.redirect("/queue", name=name, done="purged", count=count)


def confirm_cancel(context: Context) -> Response:
    """Ask before cancelling a message."""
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
    with context.source.writable() as backend:
        cancelled = backend.admin.cancel(name, [backend.ids.decode(context.text("id"))])
    return context.redirect(
        "/queue", name=name, done="cancelled" if cancelled else "not-cancelled"
    )
