"""Responses with server-sent events, which end when the client leaves or the server stops."""

from __future__ import annotations

import asyncio
import signal
import weakref
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, contextmanager, suppress
from typing import Final

from starlette.responses import Response
from starlette.types import Receive, Scope, Send

MEDIA_TYPE: Final = "text/event-stream"
HEADERS: Final = {
    "Cache-Control": "no-store, no-transform",
    "Content-Encoding": "identity",  # compressing middleware would buffer the events
    "X-Accel-Buffering": "no",  # for nginx
    "X-Content-Type-Options": "nosniff",
}
#: Makes a client connect again one second after a response has ended.
RETRY: Final = b"retry: 1000\n\n"
#: Proxies close a connection that is idle, by default after 30 or 60 seconds.
_KEEP_ALIVE_S: Final = 15.0
_RECEIVE_INTERVAL_S: Final = 0.2
_STOP_CHECK_S: Final = 0.25

#: For each event loop, one future per open stream. One timer serves them all.
_stop_waiters: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, set[asyncio.Future[None]]] = (
    weakref.WeakKeyDictionary()
)


def event(data: bytes, **fields: str) -> bytes:
    """Encode an event. A line break in `data` would otherwise end it."""
    lines = [f"{name}: {value}".encode() for name, value in fields.items()]
    lines += [b"data: " + line for line in data.splitlines()]
    return b"\n".join(lines) + b"\n\n"


class EventStream(Response):
    """Sends encoded events as they are produced. It occupies no thread."""

    media_type = MEDIA_TYPE

    def __init__(self, events: AsyncGenerator[bytes, None]) -> None:
        self._events = events
        self.status_code = 200
        self.background = None
        self.init_headers(HEADERS)

    async def __call__(self, _scope: Scope, receive: Receive, send: Send) -> None:
        """Send the response."""

        async def write(chunk: bytes, *, has_more: bool = True) -> None:
            await send({"type": "http.response.body", "body": chunk, "more_body": has_more})

        async def write_events() -> None:
            async with aclosing(self._events):
                async for chunk in self._events:
                    await write(chunk)

        async def keep_alive() -> None:
            while True:
                await asyncio.sleep(_KEEP_ALIVE_S)
                await write(b":\n\n")

        with suppress(OSError):  # some servers raise it when the client has left
            await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
            await write(RETRY)
            work = write_events(), keep_alive(), wait_for_disconnect(receive)
            tasks = [asyncio.ensure_future(each) for each in work]
            try:
                with _server_stop() as stop:
                    done, _ = await asyncio.wait(
                        [*tasks, stop], return_when=asyncio.FIRST_COMPLETED
                    )
            finally:
                for task in tasks:
                    task.cancel()
            await asyncio.gather(*done)
            await write(b"", has_more=False)


async def wait_for_disconnect(receive: Receive) -> None:
    """Return when the client has left."""
    # Behind middleware that replays the body, `receive` returns or raises without suspending.
    while True:
        with suppress(Exception):
            if (await receive())["type"] == "http.disconnect":
                return
        await asyncio.sleep(_RECEIVE_INTERVAL_S)


@contextmanager
def _server_stop() -> Iterator[asyncio.Future[None]]:
    """Provide a future that is resolved when the server begins to stop."""
    loop = asyncio.get_running_loop()
    if loop not in _stop_waiters:
        _stop_waiters[loop] = set()
        loop.call_later(_STOP_CHECK_S, _check_stop, loop)
    waiters = _stop_waiters[loop]
    stop: asyncio.Future[None] = loop.create_future()
    waiters.add(stop)
    try:
        yield stop
    finally:
        waiters.discard(stop)


def _check_stop(loop: asyncio.AbstractEventLoop) -> None:
    waiters = _stop_waiters[loop]
    if waiters and not _is_uvicorn_stopping():
        loop.call_later(_STOP_CHECK_S, _check_stop, loop)
        return
    for stop in _stop_waiters.pop(loop):
        stop.set_result(None)


def _is_uvicorn_stopping() -> bool:
    """Ask the server that handles the signals.

    uvicorn waits for open responses before it notifies the application, by default indefinitely.
    Other servers cancel them after a timeout.
    """
    handlers = map(signal.getsignal, (signal.SIGINT, signal.SIGTERM))
    servers = (getattr(handler, "__self__", None) for handler in handlers)
    return any(getattr(server, "should_exit", False) is True for server in servers)
