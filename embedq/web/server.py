"""The HTTP server of `embedq web`."""

from __future__ import annotations

import logging
import re
import signal
import socket
import threading
from collections.abc import Callable
from typing import Final

import h11
import uvicorn
from starlette.types import ASGIApp, Receive, Scope, Send
from uvicorn.protocols.http.h11_impl import H11Protocol

from embedq.errors import EmbedqError, ListenFailed
from embedq.web.application import Dashboard
from embedq.web.monitor import Monitor
from embedq.web.root_path import with_root_path

#: The limit of a request's URL and headers, of its trailer, and of the extensions of each chunk.
#: Cookies can exceed h11's default of 16 KiB.
HEAD_BYTES: Final = 1 << 20
_SAMPLE_EVERY_S: Final = 2.0
_SHUTDOWN_TIMEOUT_S: Final = 5
_SCHEME_AND_HOST: Final = re.compile("(?i)^https?://[^/]*")
_log = logging.getLogger("embedq.web")


def bind(host: str, port: int) -> socket.socket:
    """Return a listening socket, or raise ListenFailed."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        listener = socket.create_server((host, port), family=family)
    except (OSError, TypeError) as error:  # TypeError: the host name cannot be encoded
        reason = str(getattr(error, "strerror", error)).partition(" (while")[0]
        raise ListenFailed(
            f"cannot listen on {host}:{port}: {reason}",
            hint="check --host, or choose another --port (0 selects a free one)",
        ) from error
    # Inherited by connections. asyncio sets it only on sockets created with IPPROTO_TCP.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listener


def serve(
    dashboard: Dashboard,
    listener: socket.socket,
    on_ready: Callable[[], object],
    root_path: str = "",
) -> None:
    """Serve until SIGINT or SIGTERM. Must be called from the main thread."""
    server = uvicorn.Server(configure(with_root_path(dashboard, root_path)))
    stopping = threading.Event()
    sampler = threading.Thread(
        target=_sample, args=(dashboard.shared.monitor, stopping), name="embedq-web", daemon=True
    )

    def request_exit(*_: object) -> None:
        server.should_exit = True

    # uvicorn raises the signal again after its shutdown, which would skip the caller's cleanup.
    previous = {
        each: signal.signal(each, request_exit) for each in (signal.SIGINT, signal.SIGTERM)
    }
    server_log = logging.getLogger("uvicorn.error")
    server_log.addFilter(_is_not_upgrade_warning)
    try:
        sampler.start()
        on_ready()
        server.run([listener])
    finally:
        stopping.set()
        server_log.removeFilter(_is_not_upgrade_warning)
        for number, handler in previous.items():
            signal.signal(number, handler)
        sampler.join(_SHUTDOWN_TIMEOUT_S)


def configure(app: ASGIApp) -> uvicorn.Config:
    """Return the configuration of the server."""
    return uvicorn.Config(
        _normalize_requests(app),
        http=_Protocol,  # httptools drops the body of a request that offers an upgrade
        h11_max_incomplete_event_size=HEAD_BYTES,
        access_log=False,  # a URL can contain the token
        log_level="warning",
        lifespan="off",
        ws="none",
        server_header=False,
        timeout_graceful_shutdown=_SHUTDOWN_TIMEOUT_S,
    )


class _Protocol(H11Protocol):
    """Refuses an invalid body without the exception that uvicorn raises for a second response."""

    def send_400_response(self, msg: str) -> None:
        if self.cycle is not None:
            self.cycle.disconnected = True  # discards what the application still sends
        if self.conn.our_state in {h11.IDLE, h11.SEND_RESPONSE}:
            super().send_400_response(msg)
        else:
            self.transport.close()


def _normalize_requests(app: ASGIApp) -> ASGIApp:
    """Reduce an absolute URL to its path, and remove Upgrade, so that an empty body is valid."""

    async def normalized(scope: Scope, receive: Receive, send: Send) -> None:
        path = _SCHEME_AND_HOST.sub("", scope["path"]) or "/"
        headers = [each for each in scope["headers"] if each[0] != b"upgrade"]
        await app({**scope, "path": path, "headers": headers}, receive, send)

    return normalized


def _is_not_upgrade_warning(record: logging.LogRecord) -> bool:
    """Filter the two warnings that uvicorn logs for each upgrade offer."""
    return not str(record.msg).startswith(("Unsupported upgrade", "No supported WebSocket"))


def _sample(monitor: Monitor, stopping: threading.Event) -> None:
    """Record history for the charts even while no page is open."""
    while not stopping.is_set():
        try:
            monitor.snapshot(cached=True)
        except (EmbedqError, OSError) as error:  # pages report the same error
            _log.debug("cannot sample statistics: %s", error)
        stopping.wait(_SAMPLE_EVERY_S)
