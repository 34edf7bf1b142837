"""The context of a zbus request: its session, its place in the response order, its errors."""

from __future__ import annotations

import uuid
from collections import deque
from collections.abc import Callable
from typing import Protocol, TypeVar

from embedq.errors import (
    EmbedqError,
    GroupNotFound,
    LimitExceeded,
    NotAllowed,
    QueueFull,
    QueueNotFound,
    StoreFull,
    UsageError,
)
from embedq.message import Receipt
from embedq.net import Connection
from embedq_transports.pending_puts import PendingPuts
from embedq_transports.zbus.codec.message import Message
from embedq_transports.zbus.codec.responses import (
    MESSAGE_ID,
    Response,
    encode_http_text,
    text_response,
)
from embedq_transports.zbus.options import ListenerConfig

FlushCallback = Callable[[bool], object]

_EMPTY_MESSAGE = Message({}, {})
T = TypeVar("T")


class ResponseSlot:
    """A reserved position in the response order. The connection closes after a `last` slot."""

    __slots__ = ("callback", "data", "last", "on_flushed", "unordered")

    def __init__(self, *, last: bool = False, unordered: bool = False) -> None:
        self.unordered = unordered
        self.data: bytes | None = None
        self.on_flushed: FlushCallback | None = None
        #: Called after the response is written.
        self.callback: Callable[[], object] | None = None
        self.last = last


class ResponseQueue:
    """Writes responses in request order, as HTTP pipelining requires."""

    def __init__(
        self, write: Callable[[bytes, FlushCallback | None], object], on_last: Callable[[], object]
    ) -> None:
        self._write = write
        self._on_last = on_last
        self.pending: deque[ResponseSlot] = deque()
        #: False on a WebSocket, where only the last response waits for earlier ones.
        self.in_order = True

    def reserve(self, *, last: bool = False) -> ResponseSlot:
        """Reserve the next position."""
        slot = ResponseSlot(last=last, unordered=not (self.in_order or last))
        if not slot.unordered:
            self.pending.append(slot)
        return slot

    def fill(
        self, slot: ResponseSlot, data: bytes, on_flushed: FlushCallback | None = None
    ) -> None:
        """Set a slot's data (empty for no response), and write every response that is ready."""
        if slot.unordered:
            if data:
                self._write(data, on_flushed)
            return
        slot.data, slot.on_flushed = data, on_flushed
        pending = self.pending
        while pending and (ready := pending[0].data) is not None:
            sent = pending.popleft()
            if ready:
                self._write(ready, sent.on_flushed)
            if sent.callback is not None:
                sent.callback()
            if sent.last:
                self._on_last()


class Client(Protocol):
    """The part of a session that command handlers use. See ZbusSession."""

    connection: Connection
    config: ListenerConfig
    source: str
    peer: str
    responses: ResponseQueue
    pending_puts: PendingPuts
    is_websocket: bool
    answers: bool

    def run(self, request: RequestContext) -> None:
        """Execute a command and convert its errors to responses."""

    def suspend(self) -> None:
        """Make later requests wait until resume() is called."""

    def resume(self) -> None:
        """Resume processing after suspend()."""

    def advance(self) -> None:
        """Continue after an operation completes."""

    def encode(
        self, response: Response, *, as_frame: bool, keep_alive: bool, head_only: bool, origin: str
    ) -> bytes:
        """Encode a response as a WebSocket frame or an HTTP response."""

    def push(self, response: Response, on_flushed: FlushCallback | None = None) -> None:
        """Send an unsolicited message."""


class RequestContext:
    """A request in progress, which is completed exactly once.

    `wire_id` is the request's id, generated if it has none. `head_only` marks a HEAD request.
    """

    __slots__ = (
        "_as_frame",
        "_is_blocking",
        "_origin",
        "_put",
        "_session",
        "_slot",
        "head_only",
        "is_done",
        "is_refreshed",
        "message",
        "wire_id",
    )

    def __init__(
        self,
        session: Client,
        message: Message = _EMPTY_MESSAGE,
        *,
        last: bool = False,
        head_only: bool = False,
        origin: str = "",
    ) -> None:
        self.message = message
        self.wire_id = message.text("id") or str(uuid.uuid4())
        self.is_done = self.is_refreshed = False
        self._session = session
        self._as_frame = session.is_websocket
        self.head_only = head_only
        self._origin = origin
        self._slot = session.responses.reserve(last=last)
        self._is_blocking = False
        self._put: str | None = None

    def block(self) -> None:
        """Make later requests wait until this one completes."""
        self._is_blocking = True
        self._session.suspend()

    def track_put(self, queue: str) -> None:
        """Record a pending put. Further puts may start before it completes."""
        self._put = queue
        self._session.pending_puts.add(queue)
        if self._is_blocking:
            self._is_blocking = False
            self._session.resume()

    def detach(self) -> None:
        """Let later requests proceed, even if the response is still outstanding."""
        if self._put is not None:
            self._session.pending_puts.done(self._put)
            self._put = None
            self._session.advance()
        elif self._is_blocking:
            self._is_blocking = False
            self._session.resume()

    def complete(self, response: Response | None, on_flushed: FlushCallback | None = None) -> None:
        """Complete the request, without a response if None. Later calls have no effect."""
        if self.is_done:
            return
        data = b""
        if response is not None:
            data = self._session.encode(
                response,
                as_frame=self._as_frame,
                keep_alive=not self._slot.last,
                head_only=self.head_only,
                origin=self._origin,
            )
        self._fill(data, on_flushed)

    def fail(self, error: EmbedqError) -> None:
        """Complete the request with the response for a failed operation."""
        status, text = error_status(error), error.message
        if isinstance(error, QueueNotFound):
            status, text = 404, queue_not_found(self.message.text("mq") or "")
        elif isinstance(error, GroupNotFound):
            status, text = 404, channel_not_found(self.message.text("channel") or "")
        self.complete(text_response(status, text, self.wire_id))

    def on_success(self, then: Callable[[T], object]) -> Callable[[T | EmbedqError], object]:
        """Return a callback that passes a result to `then`, but fails the request on an error."""
        return lambda found: self.fail(found) if isinstance(found, EmbedqError) else then(found)

    def _fill(self, data: bytes, on_flushed: FlushCallback | None = None) -> None:
        self.is_done = True
        self._session.responses.fill(self._slot, data, on_flushed)
        self.detach()

    def reply(
        self, status: int, text: str, *, ack: bool = True, receipt: Receipt | None = None
    ) -> None:
        """Complete the request with a text response, or silently if `ack` is false.

        An HTTP response has the id of `receipt` in a header.
        """
        if not ack or self._as_frame:
            self.complete(text_response(status, text, self.wire_id) if ack else None)
        elif self.head_only or self._origin:
            response = text_response(status, text, self.wire_id)
            if receipt is not None:
                response.headers[MESSAGE_ID] = receipt.id
                response.headers["access-control-expose-headers"] = MESSAGE_ID
            self.complete(response)
        elif not self.is_done:
            extra = "" if receipt is None else f"{MESSAGE_ID}: {receipt.id}\r\n"
            keep_alive = not self._slot.last
            self._fill(encode_http_text(status, text, self.wire_id, extra, keep_alive=keep_alive))


def error_status(error: EmbedqError) -> int:
    """Return the HTTP status for an error."""
    if isinstance(error, NotAllowed):
        return 403
    if isinstance(error, LimitExceeded):
        return 413
    if isinstance(error, QueueFull | StoreFull):
        return 503
    return 400 if isinstance(error, UsageError) else 500


def queue_not_found(name: str) -> str:
    """Return the original server's error text for a missing queue."""
    return f"MQ({name}) Not Found"


def channel_not_found(name: str) -> str:
    """Return the original server's error text for a missing channel."""
    return f"Channel({name}) Not Found"
