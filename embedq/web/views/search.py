"""The search box of the navigation bar."""

from __future__ import annotations

import re

from starlette.responses import Response

from embedq.errors import UnknownMessage
from embedq.web.context import Context
from embedq.web.views.jobs import find_job


def search(context: Context) -> Response:
    """Go to the job, message or queue with an id or name, or else search queues or jobs."""
    text = context.text("q").strip()
    if context.snapshot.stats.queue(text):
        return context.redirect("/queue", name=text)
    if re.fullmatch("[0-9a-f]{32}", message_id := text.lower()):
        try:
            is_job = find_job(context, message_id) is not None
            return context.redirect("/job" if is_job else "/message", id=message_id)
        except UnknownMessage:  # it can be an argument, such as a UUID
            if not context.reader.job_queues():
                raise
    in_name = any(text.lower() in queue.name.lower() for queue in context.snapshot.stats.queues)
    if text and not in_name and context.reader.job_queues():
        return context.redirect("/jobs", search=text)
    return context.redirect("/", filter=text or None)
