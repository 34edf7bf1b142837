"""The dashboard for synchronous callers: WSGI servers, and Flask and Django views.

A request is handled on the caller's thread without an event loop. An `auth` function therefore
sees the framework's request context, and no thread has to be restarted after a fork.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from http import HTTPStatus
from typing import Any, NamedTuple
from wsgiref.types import StartResponse, WSGIEnvironment

from starlette.types import Message

from embedq.app.broker import Broker
from embedq.errors import InvalidOption
from embedq.web.application import Dashboard
from embedq.web.security import BLOCKING, FORM_BYTES, AccessPolicy
from embedq.web.source import BrokerSource


class HttpRequest(NamedTuple):
    """A request. `prefix` is the mount point and `path` the rest, both percent-decoded.

    `read` takes a size and returns the body, or at least that many bytes of it. `extra` is added
    to the ASGI scope.
    """

    method: str
    scheme: str
    prefix: str
    path: str
    query: bytes
    headers: Mapping[str, str]
    read: Callable[[int], bytes]
    extra: Mapping[str, object]


class HttpResponse(NamedTuple):
    """A complete response."""

    status: int
    headers: list[tuple[str, str]]
    body: bytes


class BlockingDashboard:
    """The dashboard as a WSGI application. Thread-safe."""

    def __init__(self, broker: Broker, policy: AccessPolicy) -> None:
        if policy.has_async_auth:
            raise InvalidOption(
                "auth must be a plain function outside an ASGI application, got an async one",
                hint="use `def` instead of `async def`",
                argument="auth",
            )
        self._broker = broker
        self._source = BrokerSource(broker)
        self._policy = policy
        #: By pid, because a forked child must not use its parent's locks and cached connections.
        self._dashboards: dict[int, Dashboard] = {}

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """Handle one WSGI request."""
        status, headers, body = self.respond(from_environ(environ))
        start_response(f"{status} {HTTPStatus(status).phrase}", headers)
        return [body]

    def respond(self, request: HttpRequest) -> HttpResponse:
        """Check access and return the response."""
        sent: list[Message] = []

        async def receive() -> Message:
            return {"type": "http.request", "body": request.read(FORM_BYTES + 1)}

        async def send(message: Message) -> None:
            sent.append(message)

        pid = os.getpid()
        if pid not in self._dashboards:
            self._dashboards.setdefault(pid, Dashboard(self._source, self._policy, self._broker))
        # With BLOCKING in the scope, the coroutine never suspends, so one step completes it.
        for _ in self._dashboards[pid](_scope(request), receive, send).__await__():
            raise InvalidOption(
                "the dashboard cannot await outside an ASGI application",
                hint="auth must be a plain function that returns True, False or a response",
                argument="auth",
            )
        start, *chunks = sent
        headers = [(k.decode("latin-1"), v.decode("latin-1")) for k, v in start["headers"]]
        body = b"" if request.method == "HEAD" else b"".join(each["body"] for each in chunks)
        return HttpResponse(int(start["status"]), headers, body)


def _scope(request: HttpRequest) -> dict[str, Any]:
    prefix = request.prefix.rstrip("/")
    return {
        **request.extra,
        BLOCKING: True,
        "type": "http",
        "method": request.method,
        "scheme": request.scheme,
        "root_path": prefix,
        "path": prefix + (request.path or "/"),
        "query_string": request.query,
        "headers": [
            (name.lower().encode("latin-1"), value.encode("latin-1", "replace"))
            for name, value in request.headers.items()
        ],
    }


def from_environ(environ: WSGIEnvironment) -> HttpRequest:
    """Convert a WSGI request."""
    headers = {
        name.removeprefix("HTTP_").replace("_", "-"): value
        for name, value in environ.items()
        if name.startswith("HTTP_") or name in {"CONTENT_TYPE", "CONTENT_LENGTH"}
    }

    def decoded(name: str) -> str:
        return str(environ.get(name, "")).encode("latin-1").decode(errors="replace")

    def read(size: int) -> bytes:
        if not environ.get("wsgi.input_terminated"):  # reading past the body would block
            try:
                size = max(0, min(size, int(environ.get("CONTENT_LENGTH", ""))))
            except ValueError:
                return b""
        return read_fully(environ["wsgi.input"].read, size)

    address = environ.get("REMOTE_ADDR")
    client = (address, int(environ.get("REMOTE_PORT") or 0)) if address else None
    return HttpRequest(
        method=environ["REQUEST_METHOD"],
        scheme=environ["wsgi.url_scheme"],
        prefix=decoded("SCRIPT_NAME"),
        path=decoded("PATH_INFO"),
        query=environ.get("QUERY_STRING", "").encode("latin-1"),
        headers=headers,
        read=read,
        extra={"wsgi_environ": environ, "client": client},
    )


def read_fully(read: Callable[[int], bytes], size: int) -> bytes:
    """Read `size` bytes, or fewer at the end of the stream."""
    data = bytearray()
    while len(data) < size and (chunk := read(size - len(data))):
        data += chunk
    return bytes(data)
