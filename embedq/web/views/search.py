"""The search box of the navigation bar."""

from __future__ import annotations

import re

from starlette.responses import Response

from embedq.access.records import is_short_id
from embedq.errors import UnknownMessage
from embedq.web.context import Context
from embedq.web.short_ids import find_messages
from embedq.web.views.jobs import find_job


def search(context: Context) -> Response:
    """Go to the job, message or queue with an id or name, or else search queues or jobs."""
    text = context.text("q").strip()
    if context.snapshot.stats.queue(text):
        return context.redirect("/queue", name=text)
    message_id = text.lower().lstrip("…")
    if is_short_id(message_id):
        start = context.integer("after", 0)
        ids, after = find_messages(context.reader, message_id, start)
        if start or after or len(ids) > 1:
            next_url = after and context.current_url(after=after)
            return context.render("search.html", short_id=message_id, ids=ids, next_url=next_url)
        if ids:
            return _open(context, ids[0])
    if re.fullmatch("[0-9a-f]{32}", message_id):
        try:
            return _open(context, message_id)
        except UnknownMessage:  # it can be an argument, such as a UUID
            if not context.reader.job_queues():
                raise
    in_name = any(text.lower() in queue.name.lower() for queue in context.snapshot.stats.queues)
    if text and not in_name and context.reader.job_queues():
        return context.redirect("/jobs", search=text)
    return context.redirect("/", filter=text or None)


def _open(context: Context, message_id: str) -> Response:
    is_job = find_job(context, message_id) is not None
    return context.redirect("/job" if is_job else "/message", id=message_id)
