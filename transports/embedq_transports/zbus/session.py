"""One zbus connection: request ordering, authentication and shutdown."""

from __future__ import annotations

import uuid
from collections import deque
from http import HTTPStatus
from typing import Final

from embedq.errors import EmbedqError
from embedq.net import ANYBODY, Connection, Credentials, Identity, Session
from embedq_transports.pending_puts import PendingPuts
from embedq_transports.zbus.codec.message import (
    BadInteger,
    Closed,
    Event,
    Fault,
    Malformed,
    Received,
    Upgraded,
    Write,
)
from embedq_transports.zbus.codec.responses import (
    ICON,
    Response,
    encode_http,
    encode_websocket,
    text_response,
)
from embedq_transports.zbus.codec.signing import verifier
from embedq_transports.zbus.codec.websocket import close_frame
from embedq_transports.zbus.commands import CommandHandler
from embedq_transports.zbus.context import FlushCallback, RequestContext, ResponseQueue
from embedq_transports.zbus.filters import BadFilter
from embedq_transports.zbus.options import ListenerConfig
from embedq_transports.zbus.registry import Registry
from embedq_transports.zbus.subscriptions import SETTLE_COMMANDS
from embedq_transports.zbus.wire import ServerWire

#: Outstanding responses at which processing pauses. RPC calls over HTTP can wait a long time.
_MAX_OUTSTANDING: Final = 256
#: WebSocket close code for a server shutdown.
_GOING_AWAY: Final = 1001


class ZbusSession(Session):
    """One zbus connection. Puts run concurrently; other commands wait for earlier ones.

    `source` is the id that `route` uses to address this connection.
    """

    def __init__(self, connection: Connection, config: ListenerConfig, registry: Registry) -> None:
        self.connection = connection
        self.config = config
        self.source = str(uuid.uuid4())
        self.peer = f"/{connection.peer}"
        self.commands = CommandHandler(self, registry)
        self._requires_auth = connection.site.requires_auth
        self._wire = ServerWire(
            config.limits,
            origin_policy=config.origin_policy,
            keep_raw=self._requires_auth,
            extra=config.cors_headers,
        )
        self.responses = ResponseQueue(connection.write, self._close)
        self._outstanding = self.responses.pending
        self._events: deque[Event] = deque()
        #: Input switches to frames at the upgrade request, output after the 101 response.
        self.is_websocket = self._sends_frames = False
        self._reading_paused = self._processing = False
        # Whether later requests must wait for a running operation.
        self.is_suspended = not registry.metadata.is_loaded
        self.pending_puts = PendingPuts(connection)
        self._cause = "end"
        self._eof = self._draining = self._closing = False
        if self.is_suspended:
            registry.metadata.when_loaded(lambda: connection.run_callback(self.resume))
        if not self._requires_auth:
            connection.admit(ANYBODY)

    def received(self, data: bytes) -> None:
        """Decode the data and process its requests in order."""
        self.answers = False
        self.commands.rpc.forget_queues()
        events = self._wire.feed(data)
        self.frames += len(events)
        self.pending = self._wire.pending
        self._events += events
        self._process()
        if self.answers:  # The client is not waiting if it has sent more data.
            self.answers = not (self.pending or self._events)

    def ended(self) -> bool:
        """Handle EOF. Return True while requests remain to be completed."""
        self._eof = True
        self._events += self._wire.end()
        self._process()
        return bool(self._events or self._outstanding or self.is_suspended or self.pending_puts)

    def draining(self) -> None:
        """Stop accepting requests, and close once the running ones have completed."""
        self._draining = True
        self._events.clear()
        self.advance()

    def lost(self, cause: str) -> None:
        """Unregister the session and end its subscriptions."""
        del cause
        self._events.clear()
        self.commands.close()
        self._wire.close()
        # Break reference cycles so that the session is freed without the garbage collector.
        del self.commands, self.responses

    def _process(self) -> None:
        """Process queued events in order, until one has to wait."""
        if self._processing:
            return  # A command completed synchronously. Recursing would overflow the stack.
        events, outstanding = self._events, self._outstanding
        self._processing = True
        try:
            while (
                events
                and not self.is_suspended
                and not self._closing
                and len(outstanding) < _MAX_OUTSTANDING
            ):
                event = events[0]
                if self.pending_puts and not (self._is_put(event) or self._may_overtake(event)):
                    break
                events.popleft()
                if isinstance(event, Received):
                    self._handle_message(event)
                else:
                    self._handle_event(event)
        finally:
            self._processing = False
        pause = (len(events) > 0 or len(outstanding) >= _MAX_OUTSTANDING) and not self._closing
        if pause is not self._reading_paused:
            self._reading_paused = pause
            if pause:
                self.connection.pause_reading()
            else:
                self.connection.resume_reading()

    def _is_put(self, event: Event) -> bool:
        """Return whether the event is a `pub` or an RPC call."""
        if not isinstance(event, Received):
            return False
        command = event.message.text("cmd")
        if command is None:
            return self.is_websocket or not self.config.monitor
        return command == "pub"

    def _may_overtake(self, event: Event) -> bool:
        """Return whether the event may overtake pending puts, to free space in a full queue."""
        if isinstance(event, Fault | Closed | Upgraded):
            return False
        return self._frees_capacity(event) or not self.pending_puts.must_wait(self.advance)

    def _frees_capacity(self, event: Event) -> bool:
        return isinstance(event, Received) and (
            event.message.text("cmd") in SETTLE_COMMANDS
            or self.commands.subscriptions.is_renewal(event.message)
        )

    def advance(self) -> None:
        """Continue after an operation completes, and close if nothing else remains."""
        if self._events or self._reading_paused:
            self._process()
        if self._events or self._outstanding or self.is_suspended or self.pending_puts:
            return
        if self._draining and not self._closing and self._sends_frames:
            self._closing = True
            self.connection.write(close_frame(_GOING_AWAY))
        elif self._eof and not self._closing:
            self._close()

    def _handle_event(self, event: Write | Upgraded | Malformed | Fault | Closed) -> None:
        """Handle an event other than a valid message."""
        match event:
            case Write(data):
                self.responses.fill(self.responses.reserve(), data)
            case Upgraded(data):
                self.is_websocket = True
                slot = self.responses.reserve()
                slot.callback = self._on_upgraded
                self.responses.fill(slot, data)
            case Malformed(text, wire_id, last, status, head_only, origin):
                if status == HTTPStatus.FORBIDDEN:
                    self.connection.site.count("refused", "page")
                request = RequestContext(self, last=last, head_only=head_only, origin=origin)
                request.complete(text_response(status, text, wire_id))
            case Fault(code, text, response):
                self.connection.site.report_fault(self.connection, code, text)
                self._cause = "protocol"
                self.responses.fill(self.responses.reserve(last=True), response)
            case Closed(response):
                self.responses.fill(self.responses.reserve(last=True), response)

    def _on_upgraded(self) -> None:
        """Switch to frames after the handshake. Clients match responses by id, in any order."""
        self._sends_frames = True
        self.responses.in_order = False

    def _close(self) -> None:
        """Close the connection after the client can read the remaining output."""
        if not self._closing:
            self._closing = True
            self._events.clear()
            self.connection.finish(self._cause, linger=not self.is_websocket)

    def _handle_message(self, event: Received) -> None:
        message = event.message
        origin = message.text("origin") or ""
        request = RequestContext(
            self, message, last=event.last, head_only=event.head_only, origin=origin
        )
        command = message.text("cmd")
        if command is None and not self.is_websocket:
            if message.method == "OPTIONS" and self._preflight(request, origin):
                return
            if message.url == "/favicon.ico" and not message.body:
                request.complete(Response({"Content-Type": "image/x-icon"}, 0, ICON, 200))
                return
        if self._requires_auth and command != "ping":
            self._authenticate(request)
        else:
            self.run(request)

    def _preflight(self, request: RequestContext, origin: str) -> bool:
        """Respond to a CORS preflight from an allowed origin. Return whether it was one."""
        message = request.message
        if (
            not self.config.cors_headers(origin)
            or message.text("access-control-request-method") is None
        ):
            return False
        headers = {
            "access-control-allow-methods": "POST,GET,OPTIONS,PUT",
            "access-control-allow-headers": message.text("access-control-request-headers") or "",
            "access-control-max-age": "0",
        }
        request.complete(Response(headers, 0, b"", 200))
        return True

    def _authenticate(self, request: RequestContext) -> None:
        """Verify a message's signature, checking headers in the original server's order."""
        message = request.message
        key = message.text("apikey")
        for name, value in (("apiKey", key), ("signature", message.text("signature"))):
            if value is None:
                request.complete(
                    text_response(403, f"missing {name} in request", message.text("id"))
                )
                return
        signed = verifier(message, constant=self.config.constant)
        tried: list[bytes] = []

        def verify(secret: bytes) -> bool:
            tried.append(secret)
            return signed(secret)

        def on_identity(identity: Identity | None) -> None:
            self.is_suspended = False
            if identity is not None:
                self.run(request)
            else:
                text = "signature mismatched" if tried else "apiKey not exists"
                if not self.config.constant and any(map(verifier(message, constant=True), tried)):
                    text += (
                        ": it covers only the API key; set signFields in the client, or add "
                        "constant=1 to the listener URL"
                    )
                request.complete(text_response(403, text, message.text("id")))
            self.advance()

        self.is_suspended = True
        self.connection.login(Credentials(key or "", b"", verify), on_identity)

    def run(self, request: RequestContext) -> None:
        """Execute a command and convert its errors to responses."""
        try:
            self.commands.run(request)
        except BadInteger as error:
            request.complete(text_response(500, str(error), request.wire_id))
        except BadFilter as error:
            request.complete(text_response(400, str(error), request.wire_id))
        except EmbedqError as error:
            request.fail(error)

    def suspend(self) -> None:
        """Make later requests wait until resume() is called."""
        self.is_suspended = True

    def resume(self) -> None:
        """Resume processing after suspend()."""
        self.is_suspended = False
        self.advance()

    def encode(
        self,
        response: Response,
        *,
        as_frame: bool,
        keep_alive: bool = True,
        head_only: bool = False,
        origin: str = "",
    ) -> bytes:
        """Encode a response as a WebSocket frame or an HTTP response."""
        if as_frame:
            return encode_websocket(response)
        return encode_http(
            response,
            keep_alive=keep_alive,
            head_only=head_only,
            extra=self.config.cors_headers(origin),
        )

    def push(self, response: Response, on_flushed: FlushCallback | None = None) -> None:
        """Send an unsolicited message."""
        self.connection.write(self.encode(response, as_frame=self._sends_frames), on_flushed)
