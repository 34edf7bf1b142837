"""One TMQ connection: login, frame ordering, keep-alive, and the handling of each frame type."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from embedq.errors import EmbedqError
from embedq.message import Receipt
from embedq.net import ANYBODY, Connection, Credentials, Delivery, Identity, Session
from embedq_transports.pending_puts import PendingPuts
from embedq_transports.tmq.answers import (
    accepted,
    has_foreign_source,
    normalize,
    pull_response,
    refused,
    relayed,
    server_ack,
    status_for,
)
from embedq_transports.tmq.callbacks import Reply, ReplyKind
from embedq_transports.tmq.commands import CommandRunner, create_queue, error_status
from embedq_transports.tmq.correlation import DIRECT, PendingRequest
from embedq_transports.tmq.frames import (
    ID_BYTES,
    PING,
    PONG,
    PREAMBLE,
    TERMINATE,
    Content,
    Dialect,
    Frame,
    Kind,
)
from embedq_transports.tmq.mapping import channel_key, channel_name, generate_id, to_draft
from embedq_transports.tmq.options import ProducerAck
from embedq_transports.tmq.payloads import (
    CLIENT_NAME,
    CLIENT_TOKEN,
    CLIENT_TYPE,
    Hello,
    InvalidCommand,
    QueueStatus,
    read_command,
)
from embedq_transports.tmq.registry import Registry, is_group
from embedq_transports.tmq.subscriptions import (
    Channel,
    InFlightMessage,
    Member,
    PendingAcks,
    Queue,
)
from embedq_transports.tmq.wire import (
    Dropped,
    Event,
    Fault,
    Greeted,
    LoggedIn,
    Received,
    ServerWire,
)

#: Unsent bytes at which a client's send buffer counts as full.
_SEND_BUFFER_LIMIT: Final = 1 << 20
#: Minimum number of seconds that a client has to respond to a ping.
_MIN_PONG_TIMEOUT_S: Final = 15.0
#: Pipelined pulls that may claim at once. Each one holds a message body in memory.
_MAX_CONCURRENT_PULLS: Final = 16
#: Payloads that make a Delivery frame a negative acknowledgement (Twino 2.8).
_NACK_PAYLOADS: Final = (b"FAILED", b"TIMEOUT")


class TmqSession(Session):
    """One TMQ connection. Implements `Member` once the client has logged in."""

    def __init__(self, connection: Connection, registry: Registry) -> None:
        self._connection = connection
        self._registry = registry
        self._wire = ServerWire(registry.config.limits, order=registry.config.order)
        self._handler: FrameHandler | None = None
        self._events: deque[Event] = deque()
        self.is_suspended = False  # A login, refresh or command is running; later frames wait.
        self._eof = self._closing = self._terminate_pending = False
        self._last_activity = connection.site.now()
        self._pinged = self._processing = False
        #: Whether a refresh of the registry has started since the queued frames were received.
        self.is_refreshed = False
        self.client_id = b""
        self.pending_acks = PendingAcks(connection.limits.unacked)
        self.pending_puts = PendingPuts(connection)
        self.joined: dict[Channel, None] = {}

    def received(self, data: bytes) -> None:
        """Decode the data and process its frames in order."""
        self._last_activity = self._connection.site.now()
        self._pinged = False
        self._enqueue(self._wire.feed(data))

    def ended(self) -> bool:
        """Handle EOF. Return True while complete frames remain to be processed."""
        self._eof = True
        self._enqueue(self._wire.end())
        return not self._closing

    def draining(self) -> None:
        """Stop processing frames, and send Terminate once pending puts are stored."""
        self._events.clear()
        self._closing = True
        self._send_terminate()

    def lost(self, cause: str) -> None:  # noqa: ARG002
        """Leave all channels and release messages that no other member holds."""
        self._closing = True
        self._registry.unregister(self)
        for in_flight in self.pending_acks.messages():
            in_flight.remove_holder(self)
        self._handler = None

    def _enqueue(self, events: list[Event]) -> None:
        self._events += events
        self.is_refreshed = False
        self.frames += len(events)
        self.pending = self._wire.pending
        self.process()

    def process(self) -> None:
        """Process queued events in order, until one has to wait."""
        if self._processing:
            return  # A command completed synchronously. Recursing would overflow the stack.
        if self._terminate_pending:
            self._send_terminate()
        self._processing = True
        try:
            while self._events and not (self.is_suspended or self._closing):
                event = self._events[0]
                if self.pending_puts and self._must_wait(event):
                    break
                self._events.popleft()
                self._handle_event(event)
        finally:
            self._processing = False
        if self._events and not self._closing:
            self._connection.pause_reading()
            return
        self._connection.resume_reading()
        if self._eof and not (self.is_suspended or self._closing):
            self._finish("end")

    def _must_wait(self, event: Event) -> bool:
        """Return whether the event must wait for this client's earlier puts.

        It does not wait for puts blocked on a full queue, because it may free that capacity.
        """
        return (
            isinstance(event, Received)
            and self._handler is not None
            and self._handler.waits_for_puts(event.frame)
            and self.pending_puts.must_wait(self.process)
        )

    def _handle_event(self, event: Event) -> None:
        match event:
            case Received(frame):
                self._handle_frame(frame)
            case Dropped(frame, reason):
                self._drop(frame, reason)
            case Greeted():
                self._connection.write(PREAMBLE)
            case LoggedIn():
                self._log_in(event)
            case Fault():
                self._fail(event)

    def _handle_frame(self, frame: Frame) -> None:
        if frame.kind == Kind.TERMINATE:
            self._finish("end")
        elif not self._reject_foreign_source(frame) and self._handler is not None:
            self._handler.handle(frame)

    def _drop(self, frame: Frame, reason: str) -> None:
        if reason == "type" and frame.kind == Kind.REDIRECT and self._registry.config.redirect:
            self._handle_frame(frame)
        elif reason == "ttl" or not self._reject_foreign_source(frame):
            self._connection.site.count("dropped", reason)

    def _reject_foreign_source(self, frame: Frame) -> bool:
        foreign = has_foreign_source(frame, self.client_id)
        if foreign:
            self.fault("foreign_source", "frame source must be empty or the sender's client id")
        return foreign

    def fault(self, code: str, text: str, response: bytes = b"") -> None:
        """Close the connection after a protocol violation. Earlier frames still take effect."""
        if response:
            self._connection.write(response)
        self._connection.site.report_fault(self._connection, code, text)
        self._finish("protocol", linger=bool(response))

    def _fail(self, fault: Fault) -> None:
        if fault.request is None or not self._reject_foreign_source(fault.request):
            self.fault(fault.code.value, fault.text, self._fault_response(fault))

    def _fault_response(self, fault: Fault) -> bytes:
        """Return the bytes to send for a fault, which may be empty."""
        if not fault.status:
            return fault.response
        if fault.request is None:
            return self.encode(refused(fault.status, self._registry.new_id()))
        request = normalize(fault.request, self.client_id)
        can_respond = request.message_id and request.ttl
        return self.encode(status_for(request, fault.status)) if can_respond else b""

    def _finish(self, cause: str, *, linger: bool = False) -> None:
        """Close the connection. `linger` lets a client that is still sending read the error."""
        self._closing = True
        self._events.clear()
        # Unregister first: the client no longer reads while its last puts are stored.
        self._registry.unregister(self)
        self._connection.resume_reading()
        self._connection.finish(cause, linger=linger)

    def suspend(self) -> Callable[[Callable[[], object]], None]:
        """Suspend frame processing. The returned function runs a callback, then resumes."""
        self.is_suspended = True

        def resume(callback: Callable[[], object]) -> None:
            self._connection.run_callback(partial(self._resume, callback))

        return resume

    def _resume(self, callback: Callable[[], object]) -> None:
        self.is_suspended = False
        if not self._closing:
            callback()
            self.process()

    def _log_in(self, event: LoggedIn) -> None:
        if self._wire.dialect.content == "big":
            # Big-endian clients cannot reassemble split frames, so write each separately.
            self._connection.coalesce_writes = False
        resume = self.suspend()
        self._registry.metadata.when_loaded(lambda: resume(partial(self._authenticate, event)))

    def _authenticate(self, event: LoggedIn) -> None:
        connection, hello = self._connection, event.hello
        resume = self.suspend()

        def on_identity(identity: Identity | None) -> None:
            resume(partial(self._on_identity, event, identity))

        if connection.identity is not None and not connection.site.requires_auth:
            on_identity(connection.identity)
            return
        name = hello.get(CLIENT_NAME) or event.client_id.decode("utf-8", "replace")
        token = hello.get(CLIENT_TOKEN).encode("utf-8", "surrogateescape")
        connection.login(Credentials(name, token), on_identity)

    def _on_identity(self, event: LoggedIn, identity: Identity | None) -> None:
        client_id = event.client_id or generate_id()
        other = self._registry.client(client_id)
        if identity is None:
            self._reject_login(Content.UNAUTHORIZED)
        elif len(client_id) > ID_BYTES:
            self._reject_login(Content.BAD_REQUEST)
        elif other is not None and not self._registry.config.replace:
            self._reject_login(Content.BUSY)
        else:
            if other is not None:
                other.evict()
            self._accept_login(client_id, event.hello)

    def _reject_login(self, status: int) -> None:
        self.send(refused(status, self._registry.new_id()))
        self._finish("refused", linger=True)

    def _accept_login(self, client_id: bytes, hello: Hello) -> None:
        self.client_id = client_id
        self._handler = FrameHandler(self, self._connection, self._registry)
        name, kind = (
            hello.get(key).encode("utf-8", "surrogateescape") for key in (CLIENT_NAME, CLIENT_TYPE)
        )
        self._registry.register(self, name, kind)
        self.send(accepted(client_id, self._registry.new_id()))
        self._check_idle()

    def evict(self) -> None:
        """Close the connection because another client has taken over its id."""
        self._registry.unregister(self)
        self._closing = True
        self._send_terminate()
        self._connection.finish("replaced")

    def _send_terminate(self) -> None:
        # Clients close as soon as they read Terminate, so confirm pending puts first.
        self._terminate_pending = bool(self._connection.broker.pending_puts)
        if not self._terminate_pending and self.client_id:
            self.send(TERMINATE)

    def _check_idle(self) -> None:
        """Ping an idle client, and disconnect it if it does not respond."""
        interval = self._registry.config.ping_s
        if not interval:
            return
        site, grace = self._connection.site, max(_MIN_PONG_TIMEOUT_S, interval / 4)
        now = site.now()
        if self._events or self._connection.broker.pending or self._connection.is_backpressured:
            self._last_activity = now  # Backpressure does not count as idle time.
            self._pinged = False
        if self._pinged:
            site.disconnect(self._connection, "no_pong")
        elif now - self._last_activity < interval:
            self._connection.later(self._last_activity + interval - now, self._check_idle)
        else:
            self._pinged = True
            self.send(PING)
            self._connection.later(grace, self._check_idle)

    @property
    def dialect(self) -> Dialect:
        """The connection's byte orders."""
        return self._wire.dialect

    @property
    def peer(self) -> str:
        """The client's address as text."""
        return self._connection.peer

    @property
    def is_backpressured(self) -> bool:
        """Whether unsent data exceeds the listener's backpressure threshold."""
        return self._connection.is_backpressured

    @property
    def is_full(self) -> bool:
        """Whether the send buffer is too full to accept more messages."""
        return self._connection.unsent >= min(
            _SEND_BUFFER_LIMIT, self._connection.limits.unsent_most_bytes // 2
        )

    def may_join(self, channel: Channel) -> bool:
        """Check the subscription limit. A channel counts once per queue, and at least once."""
        count = sum(max(1, len(each.queues)) for each in (*self.joined, channel))
        return count <= self._connection.limits.subscriptions

    def may(self, right: str, queue: str | None) -> bool:
        """Return whether the client has a permission on `queue` (None: on any queue)."""
        return self._connection.broker.may(right, queue)

    def encode(self, frame: Frame) -> bytes:
        """Encode a frame in the connection's byte order."""
        return self._wire.encode(frame)

    def write(self, data: bytes, on_flushed: Callable[[bool], object] | None = None) -> None:
        """Send bytes; see Connection.write."""
        self._connection.write(data, on_flushed)

    def send(self, frame: Frame) -> None:
        """Send a frame."""
        self._connection.write(self._wire.encode(frame))


class FrameHandler:
    """Handles the frames of one logged-in client."""

    def __init__(self, session: TmqSession, connection: Connection, registry: Registry) -> None:
        self._session = session
        self._connection = connection
        self._broker = connection.broker
        self._running_pulls = 0
        # Twino 2.1.8 and earlier ignore a pulled message in a Response frame. Clients do not
        # announce their version, so only the big-endian ones can be recognized.
        self._pull_as_channel = registry.config.pull_as_channel or session.dialect.content == "big"
        self._registry = registry

    def waits_for_puts(self, frame: Frame) -> bool:
        """Return whether the frame is a command or pull, which runs after earlier puts."""
        return frame.kind == Kind.SERVER or self._is_pull(frame)

    def handle(self, frame: Frame) -> None:
        """Dispatch a frame by its type."""
        frame = normalize(frame, self._session.client_id)
        match frame.kind:
            case Kind.PING:
                self._session.send(PONG)
            case Kind.SERVER:
                self._command(frame)
            case Kind.CHANNEL:
                self._channel(frame)
            case Kind.CLIENT | Kind.REDIRECT:
                self._peer(frame)
            case Kind.DELIVERY:
                self._delivery(frame)
            case Kind.RESPONSE:
                self._response(frame)
            case _:
                pass  # A Pong only resets the idle timer.

    def _respond(self, request: Frame, status: int) -> None:
        """Send a status, or only count it if the request has no id to match it to."""
        if request.message_id:
            self._session.send(status_for(request, status))
        else:
            self._connection.site.count("unanswered", str(int(status)))

    def _respond_if_required(self, request: Frame, status: int) -> None:
        if request.response_required:
            self._respond(request, status)

    def _command(self, frame: Frame) -> None:
        command = read_command(frame)
        if isinstance(command, InvalidCommand):
            self._respond_if_required(frame, command.status)
            return
        resume = self._session.suspend()

        def reply(status: int) -> None:
            resume(partial(self._respond_if_required, frame, status))

        CommandRunner(self._registry, self._session, command, reply).run()

    def _channel(self, frame: Frame) -> None:
        """Handle a push or pull, refreshing the registry if the queue is unknown."""
        queue = self._registry.queue(frame.target, frame.content_type)
        if queue is not None:
            self._to_queue(frame, queue)
        elif channel_name(frame.target) is None:
            self._respond(frame, Content.NOT_FOUND)
        else:
            self._refresh(frame)

    def _refresh(self, frame: Frame) -> None:
        resume = self._session.suspend()
        self._session.is_refreshed = True

        def on_refreshed(error: EmbedqError | None) -> None:
            resume(lambda: self._on_refreshed(frame, error))

        self._registry.refresh(on_refreshed)

    def _on_refreshed(self, frame: Frame, error: EmbedqError | None) -> None:
        queue = self._registry.queue(frame.target, frame.content_type)
        if error is not None:
            self._session.is_refreshed = False
            self._respond(frame, error_status(error))
        elif queue is not None:
            self._to_queue(frame, queue)
        elif not self._registry.config.create:
            self._respond(frame, Content.NOT_FOUND)
        else:
            resume = self._session.suspend()

            def created(result: Queue | int) -> None:
                if isinstance(result, int):
                    resume(lambda: self._respond(frame, result))
                else:
                    resume(lambda: self._to_queue(frame, result))

            create_queue(self._registry, self._session, frame, created)

    def _to_queue(self, frame: Frame, queue: Queue) -> None:
        config = queue.config
        if self._is_pull(frame):
            self._pull(frame, queue)
        elif not self._broker.may("put", queue.name):
            self._respond(frame, Content.UNAUTHORIZED)
        elif config.status is QueueStatus.STOPPED:
            self._respond(frame, Content.UNACCEPTABLE)
        elif config.message_bytes and len(frame.payload) > config.message_bytes:
            self._respond(frame, Content.LIMIT_EXCEEDED)
        elif (
            config.status is not QueueStatus.ROUTE
            or queue.has_consumers
            or self._registry.has_other_members(queue.channel)
        ):
            self._put(frame, queue)
        elif self._session.is_refreshed:
            self._connection.site.count("dropped", "route")
        else:
            self._refresh(frame)

    def _put(self, frame: Frame, queue: Queue) -> None:
        now = self._broker.now_ms()
        expires = now + queue.config.ttl_ms if queue.config.ttl_ms else None
        stored = partial(self._on_stored, frame, queue)
        try:
            draft = to_draft(frame, queue.channel.target, expires)
        except EmbedqError as error:
            self._respond(frame, error_status(error))
            return
        if frame.response_required:
            self._registry.pending_requests.add(
                channel_key(queue.channel.name), frame.message_id, frame.source
            )
        # No status can refer to a push without an id. The setting applies to all pending puts.
        is_retrying = self._broker.retries_puts and self._broker.pending_puts > 0
        self._broker.retries_puts = is_retrying or not frame.message_id
        self._session.pending_puts.add(queue.name)
        self._broker.put(queue.name, draft, stored)

    def _on_stored(self, frame: Frame, queue: Queue, result: Receipt | EmbedqError) -> None:
        """Report a failed put. A successful put is confirmed only if the push has AC set."""
        self._session.pending_puts.done(queue.name)
        if isinstance(result, EmbedqError):
            self._respond(frame, error_status(result))
        elif (
            frame.acknowledge
            and frame.message_id
            and queue.config.deliveries is ProducerAck.STORED
        ):
            self._session.send(server_ack(frame))
        self._session.process()

    def _is_pull(self, frame: Frame) -> bool:
        if frame.kind != Kind.CHANNEL or frame.payload:
            return False
        queue = self._registry.queue(frame.target, frame.content_type)
        return (
            frame.response_required
            and bool(frame.message_id)
            and queue is not None
            and queue.config.status is QueueStatus.PULL
        )

    def _pull(self, frame: Frame, queue: Queue) -> None:
        is_member = self._session in queue.channel.members
        if not is_member or not self._broker.may("consume", queue.name):
            self._respond(frame, Content.UNAUTHORIZED)
            return
        self._running_pulls += 1
        resume = self._session.suspend() if self._running_pulls >= _MAX_CONCURRENT_PULLS else None

        def on_claimed(result: list[Delivery] | EmbedqError) -> None:
            self._running_pulls -= 1
            if isinstance(result, EmbedqError):
                self._respond(frame, error_status(result))
            elif result:
                self._send_pulled(frame, queue, result[0])
            elif not self._pull_as_channel:
                self._respond(frame, Content.NOT_FOUND)
            if resume is not None:
                resume(lambda: None)

        self._broker.take(queue.name, 1, on_claimed, group=self._registry.config.group)

    def _send_pulled(self, request: Frame, queue: Queue, delivery: Delivery) -> None:
        if not self._registry.is_online(self._session):
            delivery.release()  # The client disconnected during the claim.
            return
        if self._pull_as_channel:
            queue.deliver_to([self._session], delivery)
            return
        message, in_flight = queue.prepare(delivery, request.message_id)
        message = replace(
            message,
            first_acquirer=queue.is_first_delivery(delivery),
            acknowledge=in_flight.needs_ack,
        )
        reply = pull_response(request, message, hide_source=queue.config.hide_names)
        if message.response_required:
            key = (channel_key(queue.channel.name), message.message_id, message.source)
            self._registry.pending_requests.record_pull(
                key, self._session, request.message_id, reply.source
            )
        in_flight.pull_target = (reply.source, reply.content_type)
        queue.send(in_flight, [(self._session, reply)])

    def _peer(self, frame: Frame) -> None:
        found = self._registry.clients(frame.target)
        if not self._broker.may("put", None):
            self._respond(frame, Content.UNAUTHORIZED)
        elif not found:
            if frame.target and (frame.response_required or not is_group(frame.target)):
                self._respond(frame, Content.NOT_FOUND)
        elif not self._relay(frame, found[:1] if frame.first_acquirer else found):
            self._respond(frame, Content.BUSY)

    def _relay(self, frame: Frame, clients: Sequence[Member]) -> bool:
        """Forward a frame. Return False if every recipient's send buffer was full."""
        if not frame.message_id:
            frame = replace(frame, message_id=self._registry.new_id())
        forwarded = relayed(frame)
        if forwarded is None:
            self._connection.site.count("dropped", "ttl")
            return True
        if frame.response_required and self._registry.config.on_response is not None:
            self._registry.pending_requests.add(DIRECT, frame.message_id, frame.source)
        ready = [client for client in clients if not client.is_full]
        for client in ready:
            client.send(forwarded)
        if len(ready) < len(clients):
            self._connection.site.count("dropped", "slow")
        return bool(ready)

    def _delivery(self, frame: Frame) -> None:
        """Settle a queue message, or relay the acknowledgement of a direct message."""
        pending = self._session.pending_acks
        pulled = pending.find((frame.target, frame.content_type), frame.message_id)
        if pulled is not None:
            self._settle(
                replace(frame, target=pulled.queue.channel.target, priority=False), pulled
            )
            return
        channel = self._registry.channel(frame.target)
        client = self._registry.client(frame.target)
        if client is not None and (frame.priority or channel is None):
            self._relay(frame, [client])
        elif channel is not None:
            callback = self._registry.config.on_delivery
            queue = channel.queues.get(frame.content_type)
            in_flight = None if queue is None else pending.find(queue.name, frame.message_id)
            if in_flight is not None:
                self._settle(frame, in_flight)
            elif callback and queue and self._broker.may("consume", queue.name):
                callback.submit(self, self._reply("unmatched", frame, channel.name))

    def _settle(self, frame: Frame, in_flight: InFlightMessage) -> None:
        if frame.payload in _NACK_PAYLOADS:
            # Not forwarded: producers before Twino 2.8 take any Delivery frame for success.
            in_flight.nack(self._session, frame.payload.decode())
        else:
            in_flight.ack(self._notify_producer(frame, in_flight))
        if (callback := self._registry.config.on_delivery) is not None:
            kind: ReplyKind = "nack" if frame.payload in _NACK_PAYLOADS else "ack"
            frame = replace(frame, message_id=in_flight.producer_message_id)
            reply = self._reply(kind, frame, in_flight.queue.channel.name, in_flight.source)
            callback.submit(self, reply)

    def _reply(self, kind: ReplyKind, frame: Frame, channel: str, producer: bytes = b"") -> Reply:
        ids = (frame.message_id, producer, frame.source)
        user = (self._connection.identity or ANYBODY).name
        return Reply(kind, channel, frame.content_type, frame.payload, user, *ids)

    def _notify_producer(
        self, frame: Frame, in_flight: InFlightMessage
    ) -> Callable[[EmbedqError | None], object]:
        registry, source, queue = self._registry, in_flight.source, in_flight.queue
        # The producer expects its own message id, not the id of a pull.
        frame = replace(frame, message_id=in_flight.producer_message_id)
        if queue.config.hide_names:
            frame = replace(frame, source=b"")

        def settled(error: EmbedqError | None) -> None:
            producer = registry.client(source)
            for peer in queue.peers:
                producer = producer or peer.find_client(source)
            wanted = queue.config.deliveries is ProducerAck.ACKNOWLEDGED
            if error is None and wanted and producer is not None:
                forwarded = relayed(frame)
                if forwarded is not None and not producer.is_full:
                    producer.send(forwarded)

        return settled

    def _response(self, frame: Frame) -> None:
        """Relay a Response to its target, or to the producer of the channel message."""
        client = self._registry.client(frame.target)
        request = self._find_request(frame, client)
        callback, pending = self._registry.config.on_response, self._registry.pending_requests
        if callback is not None:
            ids = (frame.message_id, frame.target)  # The target can also be the producer.
            # The receiver of a Redirect frame need not be a member of the request's channel.
            channels: Iterable[Channel]
            if self._registry.config.redirect and request is None:
                channels = self._registry.channels.values()
            else:
                channels = self._session.joined
            for each in channels:
                request = request or pending.get(channel_key(each.name), *ids)
            if request is not None:
                frame = replace(frame, message_id=request.message_id)
                channel = self._registry.channels.get(request.channel)
                name = request.channel if channel is None else channel.name
                reply = self._reply("response", frame, name, request.producer)
                callback.submit(self, reply, partial(self._forward, frame, request, None))
                return
            if pending.get(DIRECT, *ids) is None:
                client = None  # The request may have expired, which must not bypass the callback.
        self._forward(frame, request, client)

    def _forward(self, frame: Frame, request: PendingRequest | None, to: Member | None) -> None:
        if request is not None and request.deadline > self._connection.site.now():
            self._registry.pending_requests.remove(request)
            to = self._registry.client(request.producer)
            frame = replace(frame, message_id=request.message_id)
        if to is not None:
            self._relay(frame, [to])
        else:
            self._connection.site.count("dropped", "response")

    def _find_request(self, frame: Frame, client: Member | None) -> PendingRequest | None:
        """Return the channel message that a Response refers to, if any.

        A pulling client knows only the pull's id. It may target the channel or the message's
        source, which is empty if client names are hidden.
        """
        pending_requests, session = self._registry.pending_requests, self._session
        channel = self._registry.channel(frame.target)
        key = "" if channel is None else channel_key(channel.name)
        found = pending_requests.find_pulled(session, frame.message_id, frame.target)
        found = found or pending_requests.find_pulled(session, frame.message_id, key)
        if found is None and client is None and channel is not None and session in channel.members:
            found = pending_requests.find(key, frame.message_id)
        return found
