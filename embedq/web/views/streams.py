"""The list of supervised streams, and their actions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from starlette.responses import Response

from embedq.app.streams import check_stream_name
from embedq.web.context import Context

if TYPE_CHECKING:
    from embedq.broker.streams import StreamAction

#: The action of each path, and the notice that follows it.
_ACTIONS: Final[dict[str, tuple[StreamAction, str]]] = {
    "/stream/pause": ("pause", "paused"),
    "/stream/resume": ("resume", "resumed"),
    "/stream/restart": ("restart", "restarted"),
}


def stream_list(context: Context) -> Response:
    """List the streams in name order."""
    return context.render("streams.html", streams=context.reader.stream_list())


def control(context: Context) -> Response:
    """Pause, resume or restart a stream."""
    name, (action, done) = check_stream_name(context.text("name")), _ACTIONS[context.path]
    with context.source.writable() as backend:
        backend.admin.stream_control(name, action)
    return context.redirect("/streams", done=done)
