"""The server side of a listener, and the interface that a protocol implements.

A `Site` creates a `Connection` for each socket that its `Acceptor` accepts. The site's `Transport`
supplies a `Session` per connection. Everything here runs on the listener thread and must not
block.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections import Counter
from collections.abc import Callable
from itertools import chain
from typing import Any, Final, Protocol, TypeVar, cast
from weakref import WeakSet

from embedq.errors import EmbedqError
from embedq.net.acceptor import MAX_ACCEPTS_PER_ITERATION, Acceptor
from embedq.net.access import Access
from embedq.net.auth import ANYBODY, Authenticator, Credentials, Identity, LoginRunner
from embedq.net.config import AllowList, Endpoint, Options
from embedq.net.fault_warnings import FaultWarnings
from embedq.net.limits import NetLimits
from embedq.net.network import Network
from embedq.net.queues import QueueCreator
from embedq.net.session import Session
from embedq.net.shutdown import Shutdown
from embedq.net.stream import Stream, StreamHandler, WriteCallback
from embedq.net.timers import Timer
from embedq.net.tls import TLS
from embedq.support.fork import immortalise, on_fork

_log = logging.getLogger("embedq.net")


class Transport(Protocol):
    """A protocol implementation, registered in the entry point group `embedq.transports`."""

    #: The URL scheme, also used in events and dead letters.
    name: str
    default_port: int
    #: Whether the protocol carries credentials. If true, `login_s` runs until a successful login
    #: or `Connection.admit`. If false, `listen(auth=...)` is rejected.
    has_login: bool

    def open(self, site: Site) -> Callable[[Connection], Session]:
        """Set up the transport for a new listener.

        Args:
            site: The listener. Read the options from `site.options`.

        Returns:
            A function that creates the session for each connection.

        Raises:
            InvalidOption: An option is missing or invalid.
        """


class Connection(StreamHandler):
    """One client connection. After `Session.lost`, none of its callbacks run.

    Attributes:
        broker: The queue operations available to this client.
        site: The listener.
        limits: The listener's limits.
    """

    def __init__(self, site: Site) -> None:
        self.site = site
        self.limits = site.limits
        self.queue_creator = site.queue_creator
        self.counts = site.counts
        #: None until the client is admitted. ANYBODY if it is anonymous.
        self.identity: Identity | None = None
        self.broker = Access(site.network, self)
        self.stream = Stream(
            self,
            now=site.network.monotonic,
            soon=site.network.soon,
            context=site.context,
            read_buffer=site.network.read_buffer,
            in_transit=site.network.in_transit,
        )
        self.connected_at = site.now()
        #: Why the connection closed or is closing.
        self.cause: str | None = None
        self._session: Session | None = None
        self._timers: set[Timer] = set()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._frame_started_at: float | None = None
        self._frame_offset = 0  # the incomplete frame begins no later than at this input byte
        #: The number of complete frames.
        self.frames = 0
        self._closing = False  # input is no longer passed to the session
        self._paused_for_puts = False
        self._finishing: tuple[str, float] | None = None
        self._closed = False
        self._is_late = self._lingers = False

    @property
    def protocol(self) -> str:
        """The protocol name."""
        return self.site.transport.name

    @property
    def peer(self) -> str:
        """The client's address as "host:port", or "unix"."""
        return self.stream.peer

    @property
    def host(self) -> str:
        """The client's IP address. Empty for a Unix socket."""
        return self.stream.host

    @property
    def coalesce_writes(self) -> bool:
        """Whether the writes of one loop iteration are sent together. True by default."""
        return self.stream.coalesce_writes

    @coalesce_writes.setter
    def coalesce_writes(self, enabled: bool) -> None:
        self.stream.coalesce_writes = enabled

    @property
    def is_open(self) -> bool:
        """Whether the connection accepts writes."""
        return self.stream.is_open and self.cause is None

    @property
    def is_closing(self) -> bool:
        """Whether the connection is closing. The session must start no further requests."""
        return self._closing

    @property
    def unsent(self) -> int:
        """The number of bytes not yet passed to the kernel."""
        return self.stream.unsent

    @property
    def has_unread(self) -> bool:
        """Whether unread input exists, which closing would discard."""
        return self.stream.has_unread

    @property
    def has_partial_frame(self) -> bool:
        """Whether a frame or the TLS handshake is incomplete."""
        return self._frame_started_at is not None or self.stream.is_in_handshake

    @property
    def partial_frame_bytes(self) -> int:
        """A lower bound on the received bytes of an incomplete frame."""
        return 0 if self._frame_started_at is None else self.stream.bytes_in - self._frame_offset

    @property
    def is_suspended(self) -> bool:
        """See `Session.is_suspended`."""
        return self._session is not None and self._session.is_suspended

    @property
    def is_backpressured(self) -> bool:
        """Whether deliveries are suspended because the client reads too slowly."""
        return self.stream.unsent > self.limits.unsent_pause_bytes

    def write(self, data: bytes, left: WriteCallback | None = None, *, ends: bool = False) -> None:
        """Send bytes. Writes keep their order and are never interleaved.

        If more than `unsent_most_bytes` are already waiting, the connection is aborted instead.

        Args:
            data: The bytes to send.
            left: Called with True once the peer's TCP has acknowledged the bytes, or with False
                if the connection ends first. Unix sockets and Windows report no acknowledgements,
                so there it is called once the bytes reach the kernel.
            ends: Exempts a short write that terminates a response from `unsent_most_bytes`.
        """
        stream, limits = self.stream, self.limits
        slow = stream.unsent > limits.unsent_most_bytes and not ends
        if self.cause is None and not slow:
            unsent = stream.write(data) if left is None else stream.deliver(data, left)
            if unsent > limits.unsent_pause_bytes and not self._closing:
                self.pause_reading("unsent")
            return
        if left is not None:
            self.site.soon(lambda: left(False))
        if slow and self.cause is None:
            self.site.disconnect(self, "too_slow")

    def when_flushed(self, call: Callable[[], object]) -> None:
        """Run `call` once the output so far has reached the kernel, unless the connection ends."""
        self.stream.write(b"", lambda left: self.run_callback(call) if left else None)

    def end_output(self) -> None:
        """Send EOF after the output so far. Input still arrives, but nothing may be written."""
        self.when_flushed(self.stream.send_eof)

    def later(self, seconds: float, call: Callable[[], object]) -> Timer:
        """Schedule `call` after `seconds` and return a timer, which is cancelled on close."""

        def due() -> None:
            self._timers.discard(timer)
            self._guard(call)

        timer = self.site.later(seconds, due)
        self._timers.add(timer)
        return timer

    def pause_reading(self, why: str = "session") -> None:
        """Stop reading until `resume_reading` is called with the same key `why`.

        The session must buffer any requests that it has already received.
        """
        self.stream.pause_reading(why)

    def resume_reading(self, why: str = "session") -> None:
        """Remove the pause with the key `why`. Reading resumes when no pause remains."""
        self.stream.resume_reading(why)

    def reset_if_killed(self, *, on: bool) -> None:
        """Make the kernel reset the connection if this process dies.

        Use it for protocols in which a graceful close means success, and turn it off before
        `finish`. It has no effect on Unix sockets.
        """
        self.stream.reset_if_killed(on=on)

    def admit(self, identity: Identity = ANYBODY) -> None:
        """Set the client's identity and stop the login timeout.

        ANYBODY does not replace an existing identity, such as one from a client certificate.
        """
        if self.identity is None or identity is not ANYBODY:
            self.identity = identity

    def login(self, credentials: Credentials, then: Callable[[Identity | None], object]) -> None:
        """Authenticate the client, and admit it on success.

        Reading pauses meanwhile. The session must buffer any requests that it has already
        received. A listener without `auth=` admits every client immediately.

        Args:
            credentials: The credentials that the client sent.
            then: Called with the identity, or with None if the login failed.
        """
        self.site.identify(self, credentials, then)

    def start(self, coroutine: Any) -> None:  # noqa: ANN401
        """Run a coroutine as a task that is cancelled when the connection closes."""
        task = asyncio.get_running_loop().create_task(self._run(coroutine))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def fault(self, code: str, text: str = "") -> None:
        """Report a protocol error with a short `code` and a description, then `close`."""
        self.site.report_fault(self, code, text)
        self.close("protocol")

    def close(self, cause: str = "server") -> None:
        """Stop processing input, flush the output and close. `cause` is counted in the stats."""
        self._finish(cause, 0.0)

    def finish(self, cause: str = "end", *, linger: bool = False) -> None:
        """Stop processing input, wait for pending operations, flush the output and close.

        Args:
            cause: The close cause for the statistics.
            linger: Half-close first and discard input until the client's EOF, for at most
                `linger_s`. Otherwise a client that is still sending may get a reset instead of the
                response.
        """
        self._closing = True
        self.broker.end_subscriptions()
        self._lingers = linger
        linger_s = self.limits.linger_s if linger else 0.0
        if self.broker.pending:
            self._finishing = (cause, linger_s)
        else:
            self._finish(cause, linger_s)

    def abort(self, cause: str) -> None:
        """Close immediately and discard unsent data."""
        self.cause = self.cause or cause
        self._closing = True
        self.stream.discard_unread()
        self.stream.abort()

    def _finish(self, cause: str, linger_s: float) -> None:
        if self.cause is not None or self._closed:
            return
        self._closing = True
        self._finishing = None
        # Check before the last output, because a reply to it contains no message.
        self.stream.discard_unread()
        self.stream.flush()
        if self.stream.unsent:
            self.stream.write(
                b"", lambda left: self._close_stream(cause, linger_s) if left else None
            )
        else:
            self._close_stream(cause, linger_s)

    def _close_stream(self, cause: str, linger_s: float) -> None:
        if self._closed or self.cause is not None:
            return
        self.cause = cause
        if linger_s and not self.stream.has_ended:
            self.stream.shutdown_write()
            self._timers.add(self.site.later(linger_s, self.stream.close))
        elif self.stream.must_reset:
            self.stream.abort()
        else:
            self.stream.close()

    def on_connect(self) -> bool:
        """Register with the listener. Return False if it refuses the connection."""
        self._closed = self.site.add_connection(self) is not None
        if self._closed:
            self.broker.close()
        return not self._closed

    def on_ready(self, name: str | None) -> None:
        """Create the session. A `name` from a client certificate counts as a login."""
        if name is not None:
            self.identity = Identity(name)
        elif not self.site.has_login:
            self.identity = ANYBODY
        self._guard(self._create_session)

    def _create_session(self) -> None:
        self._session = self.site.make_session(self)

    def on_data(self, data: bytes) -> bool:
        """Pass input to the session and update the frame timeout."""
        session = self._session
        if session is None or self._closing:
            if data:
                self.stream.discard_input(len(data))
                self._count_late_data()
                if self.site.end_confirms and not self._lingers:
                    self.reset_if_killed(on=True)  # a graceful close would confirm this input
            return False
        try:
            if data:
                session.received(data)
        except BaseException:  # noqa: BLE001
            self._session_failed()
        frames = session.frames
        if not (session.pending or self.stream.has_partial_record) or self._closing:
            self._frame_started_at = None
        elif self._frame_started_at is None or frames != self.frames:
            self._frame_started_at = self.stream.last_read_at
            self._frame_offset = self.stream.bytes_in - (len(data) if frames == self.frames else 1)
        self.stream.adjust_read_size(frames - self.frames)
        self.frames = frames
        return session.answers

    def _count_late_data(self) -> None:
        """Count a client that sent data after a graceful close, which it may take for success."""
        if self.cause == "end" and not self._is_late:
            self._is_late = True
            self.site.count("late")

    def on_eof(self) -> None:
        """Handle the client's EOF."""
        self.site.mark_half_closed(self)
        session = self._session
        self._frame_started_at = None
        if session is None:
            self.abort("end")
        elif self.cause is not None:
            self.stream.close()
        elif not self._closing:
            keep_open: list[bool] = []
            self._guard(lambda: keep_open.append(bool(session.ended())))
            if not any(keep_open) and not self._closing:
                self.finish("end")
            if self.broker.retries_puts and self.broker.pending_puts and self.site.is_congested:
                self.close("end")  # the puts continue, and reconnecting needs free descriptors

    def on_tls_error(self, why: str) -> None:
        """Abort after invalid TLS data or a rejected client certificate."""
        self.site.report_fault(self, "tls", why)
        self.abort("tls")

    def on_flushed(self) -> None:
        """Resume reading and deliveries after the write buffer has drained."""
        if not self.is_backpressured:
            self.resume_reading("unsent")
            self.broker.wake_dispatchers()

    def on_close(self, error: Exception | None) -> None:
        """Notify the session and free everything that the connection holds."""
        self._closed = self._closing = True
        if self.cause is None:
            self.cause = "end" if error is None else "reset"
        for timer in self._timers:
            timer.cancel()
        self._timers.clear()
        for task in self._tasks:
            task.cancel()
        session, cause = self._session, self.cause
        if session is not None:
            self._guard(lambda: session.lost(cause))
        self.broker.close()
        self.site.remove_connection(self, cause)
        self._session = None

    def _guard(self, call: Callable[[], object]) -> None:
        """Run session code. An exception closes only this connection."""
        try:
            call()
        except BaseException:  # noqa: BLE001
            self._session_failed()

    def _session_failed(self) -> None:
        _log.exception(
            "unexpected error in a session of %s; closing its connection", self.site.url
        )
        self.site.report_fault(self, "defect", "")
        self.abort("defect")

    def run_callback(self, call: Callable[[], object]) -> None:
        """Run a session callback, unless the session has ended."""
        if self._session is not None and not self._closed:
            self._guard(call)

    def pass_result(self, then: Callable[[Any], object], result: object) -> None:
        """Call `then(result)`, unless the session has ended."""
        if self._session is not None and not self._closed:
            try:
                then(result)
            except BaseException:  # noqa: BLE001
                self._session_failed()

    async def _run(self, coroutine: Any) -> None:  # noqa: ANN401
        try:
            await coroutine
        except (Exception, SystemExit):  # noqa: BLE001
            _log.exception("unexpected error in a session task of %s; closing it", self.site.url)
            self.abort("defect")

    def ops_changed(self) -> None:
        """Apply the pending put limits, and complete `finish` once nothing is pending."""
        broker, limits = self.broker, self.limits
        if self._closed:
            return
        over_limit = (
            broker.pending_puts >= limits.pending_puts
            or broker.pending_bytes >= limits.pending_bytes
        )
        if over_limit is not self._paused_for_puts:
            self._paused_for_puts = over_limit
            (self.pause_reading if over_limit else self.resume_reading)("puts")
        if self._finishing is not None and not broker.pending:
            self._finish(*self._finishing)

    def drain(self) -> None:
        """Start closing because the listener is stopping."""
        session = self._session
        if session is None:
            self.abort("drain")
            return
        self._guard(session.draining)
        self.stream.limit_ack_wait()
        if not self._closing:
            self.finish("drain")

    def overdue(self, now: float) -> str | None:
        """Return the name of a timeout that has expired at monotonic time `now`, or None."""
        limits, stream = self.limits, self.stream
        if self._closed:
            return None
        if self.identity is None and limits.login_s and now - self.connected_at >= limits.login_s:
            return "login_timeout"
        if stream.is_paused and self._frame_started_at is not None:
            self._frame_started_at = now  # the server paused reading, so the client is not late
        since = self._frame_started_at
        if since is not None and limits.frame_s and now - since >= limits.frame_s:
            return "frame_timeout"
        if stream.unsent or stream.awaits_ack:
            stalled = limits.stall_s and now - stream.last_write_at >= limits.stall_s
            return "stalled" if stalled else None
        idle_s = now - max(stream.last_read_at, stream.last_write_at)
        if limits.idle_s and idle_s >= limits.idle_s and not self.broker.is_busy:
            return "idle"
        return None


S = TypeVar("S")
_TIMEOUT_CHECK_INTERVAL_S: Final = 0.5
#: After a pause, the puts of the clients that have waited are expected for this long.
_BACKLOG_S: Final = 5.0
_MAX_HALF_CLOSED: Final = 64


class Site:
    """One listener, as its transport sees it: sockets, connections, options and counters.

    Attributes:
        options: The options from the URL and from `Broker.listen`.
        limits: The listener's limits.
        broker: Queue operations for state that outlives connections.
    """

    def __init__(
        self,
        network: Network,
        transport: Transport,
        place: Endpoint,
        options: Options,
        limits: NetLimits,
        *,
        auth: Authenticator | None,
        tls: TLS | None = None,
        allow: AllowList | None = None,
    ) -> None:
        self.network = network
        self.transport = transport
        self.endpoint = place
        self.options = options
        self.limits = limits
        self.auth = auth
        self._logins = None if auth is None else LoginRunner(auth)
        self.tls = tls
        self.allow = allow
        #: The TLS context for new connections.
        self.context: ssl.SSLContext | None = None
        #: Counters keyed by category and reason, such as ("closed", "idle").
        self.counts: Counter[tuple[str, str]] = Counter()
        #: Creates queues for clients. Queues from the listener's options are not counted.
        self.queue_creator = QueueCreator(network.backend, limits.created_queues)
        self.broker = Access(network, self, QueueCreator(network.backend, None))
        #: The identity under which `broker` operates.
        self.identity: Identity | None = ANYBODY
        self.peer = "listener"
        #: Set in `Transport.open` if a graceful close means success. Connections are then reset on
        #: close unless the session calls `reset_if_killed(on=False)`.
        self.end_confirms = False
        self.connections: dict[Connection, None] = {}
        self.per_host: Counter[str] = Counter()
        self.bytes_in = self.bytes_out = 0
        self.is_draining = self._is_drained = False
        self._acceptor = Acceptor(network, place, lambda: Connection(self).stream)
        self._session_factory: Callable[[Connection], Session] | None = None
        self._setup_steps: list[Callable[[Callable[[object], None]], object]] = []
        self._drain_callbacks: list[Callable[[], object]] = []
        self._timeout_timer: Timer | None = None
        self._grace_ended = asyncio.Event()
        #: Closed connections whose puts are still retried. Only those puts refer to them.
        self._retrying: WeakSet[Access] = WeakSet()
        self._expects_puts_until = self.now()
        self._fault_warnings = FaultWarnings(network.backend)

    @property
    def protocol(self) -> str:
        """The protocol name."""
        return self.transport.name

    @property
    def address(self) -> tuple[str, int] | str:
        """Host and port, or the path of the Unix socket."""
        return self._acceptor.address

    @property
    def url(self) -> str:
        """The listener URL, with the actual port if port 0 was requested."""
        return self._acceptor.url

    @property
    def has_login(self) -> bool:
        """Whether the protocol has a login step."""
        return self.transport.has_login

    @property
    def requires_auth(self) -> bool:
        """Whether the listener has an authenticator."""
        return self.auth is not None

    @property
    def is_congested(self) -> bool:
        """Whether many half-closed connections are waiting for their operations."""
        return len(self.connections) - self.per_host.total() > _MAX_HALF_CLOSED

    def share(self, make: Callable[[], S]) -> S:
        """Return state shared by the broker's listeners of this protocol, calling `make` once."""
        shared = self.network.shared
        if self.transport.name not in shared:
            shared[self.transport.name] = make()
        return cast("S", shared[self.transport.name])

    def before_accept(self, start: Callable[[Callable[[object], None]], object]) -> None:
        """Register a setup step from `Transport.open`, such as creating a queue.

        The steps run one after another before the listener binds its address.

        Args:
            start: Starts the step and passes the result to its argument. A result that is an
                `EmbedqError` is raised by `Broker.listen` or `Broker.start`.
        """
        self._setup_steps.append(start)

    def when_draining(self, call: Callable[[], object]) -> None:
        """Run `call` when the listener begins to stop, after its subscriptions have ended."""
        self._drain_callbacks.append(call)

    def now(self) -> float:
        """Return the broker's monotonic time in seconds."""
        return self.network.monotonic()

    def later(self, seconds: float, call: Callable[[], object]) -> Timer:
        """Schedule `call` after `seconds` and return a cancellable timer."""
        return self.network.timers.add(seconds, call)

    def soon(self, call: Callable[[], object]) -> None:
        """Schedule `call` for the next loop iteration."""
        self.network.soon(call)

    def count(self, what: str, of: str = "") -> None:
        """Increment the statistics counter with category `what` and reason `of`."""
        self.counts[what, of] += 1

    @property
    def is_backpressured(self) -> bool:
        """Always false, because a listener has no write buffer."""
        return False

    def run_callback(self, call: Callable[[], object]) -> None:
        """Run a transport callback. An exception is logged and counted."""
        try:
            call()
        except BaseException:  # noqa: BLE001
            self._callback_failed()

    def pass_result(self, then: Callable[[Any], object], result: object) -> None:
        """Call `then(result)`. An exception is logged and counted."""
        try:
            then(result)
        except BaseException:  # noqa: BLE001
            self._callback_failed()

    def _callback_failed(self) -> None:
        _log.exception("unexpected error in a transport callback of %s", self.url)
        self.count("fault", "defect")

    def ops_changed(self) -> None:
        """Do nothing, because a listener has no limit on pending operations."""

    async def open(self) -> None:
        """Open the transport and start accepting. Raises InvalidOption or OSError."""
        self._session_factory = self.transport.open(self)
        self.options.check_all_known()
        await asyncio.get_running_loop().run_in_executor(None, self.load_certificates)
        results: asyncio.Queue[object] = asyncio.Queue()
        for start in self._setup_steps:
            start(results.put_nowait)
            if isinstance(result := await results.get(), EmbedqError):
                raise result
        await self._acceptor.bind(self.transport.default_port, resets=self.end_confirms)
        on_fork(self)
        await self._acceptor.start()
        self.check_timeouts()

    def load_certificates(self) -> None:
        """Create the TLS context for new connections, if TLS is used. Raises InvalidOption."""
        if self.tls is not None:
            self.context = self.tls.context()

    def forked_in_child(self) -> None:
        """Close inherited sockets, so that clients notice when the parent exits."""
        immortalise(self)  # finalizers would close reused descriptor numbers
        self._acceptor.close_after_fork()
        for connection in list(self.connections):
            connection.stream.close_after_fork()

    async def drain(self, grace_s: float) -> int:
        """Close all connections within `grace_s` seconds. Return how many had to be aborted."""
        self.is_draining = True
        self.broker.stop_deliveries()
        for call in self._drain_callbacks:
            self.run_callback(call)
        shutdown = Shutdown(
            self.network,
            self._acceptor,
            self.connections.keys(),
            self._retrying,
            grace_s=grace_s,
            grace_ended=self._grace_ended,
        )
        aborted = await shutdown.run()
        self._is_drained = True
        if self._timeout_timer is not None:
            self._timeout_timer.cancel()
        self._stop_retrying()
        self.broker.close()
        return aborted

    def _stop_retrying(self) -> None:
        for access in list(self._retrying):
            access.retries_puts = False
            self.network.puts.cancel_blocked(access)

    def end_grace_period(self) -> None:
        """End the grace period of the current or next drain."""
        self._grace_ended.set()

    def add_connection(self, connection: Connection) -> str | None:
        """Register a connection, or return the reason for refusing it."""
        limits, host = self.limits, connection.host
        refusal = None
        if self._is_drained:
            refusal = "draining"
        elif self.allow is not None and not self.allow.has(host):
            refusal = "address"
        elif self.network.free_sockets <= 0:
            refusal = "connections"
        elif self.is_draining:
            # The whole backlog is accepted at once, which can exceed the limits.
            connection.broker.stop_deliveries()
        elif self._excess >= 0 and not self._pause_for_puts():
            refusal = "connections"
        elif host and self.per_host[host] >= limits.connections_per_peer:
            refusal = "connections_per_peer"
        if refusal is not None:
            self.count("refused", refusal)
            self.emit("connection_refused", connection, reason=refusal)
            return refusal
        self.connections[connection] = None
        self.network.free_sockets -= 1
        self.per_host[host] += 1
        self.count("accepted")
        return None

    @property
    def _excess(self) -> int:
        return len(self.connections) + len(self._retrying) - self.limits.connections

    def _has_waiting_puts(self) -> bool:
        senders = chain(self._retrying, (each.broker for each in self.connections))
        if any(each.pending_puts for each in senders if each.retries_puts):
            self._expects_puts_until = self.now() + _BACKLOG_S
        return self.now() < self._expects_puts_until

    def _pause_for_puts(self) -> bool:
        """Stop accepting while puts wait, because their senders would not notice a refusal.

        Return whether to keep a connection that was accepted before the pause.
        """
        if not self._has_waiting_puts():
            return False
        self._acceptor.pause_while(lambda: self._excess >= 0 and self._has_waiting_puts())
        return self._excess < 8 * MAX_ACCEPTS_PER_ITERATION

    def make_session(self, connection: Connection) -> Session:
        """Create the session for a new connection."""
        make = cast("Callable[[Connection], Session]", self._session_factory)
        return make(connection)

    def mark_half_closed(self, connection: Connection) -> None:
        """Exclude a half-closed connection from the per-peer limit.

        It stays open while its puts wait on a full queue, and must not lock out a consumer from
        the same address that would drain that queue.
        """
        self.per_host[connection.host] -= 1
        if not self.per_host[connection.host]:
            del self.per_host[connection.host]

    def remove_connection(self, connection: Connection, cause: str) -> None:
        """Unregister a closed connection and update the statistics."""
        self.connections.pop(connection, None)
        if connection.broker.retries_puts and connection.broker.pending_puts:
            self._retrying.add(connection.broker)
        self.network.free_sockets += 1
        if not connection.stream.has_ended:
            self.mark_half_closed(connection)
        self.count("closed", cause)
        if cause == "frame_timeout":
            text = "expected the rest of a frame; check its lengths"
            self._fault_warnings.warn_once(self.url, connection.peer, cause, text)
        self.bytes_in += connection.stream.bytes_in
        self.bytes_out += connection.stream.bytes_out

    def report_fault(self, connection: Connection, code: str, text: str) -> None:
        """Count a protocol or session error, emit `connection_faulty`, and warn once per code."""
        self.count("fault", code)
        self.emit("connection_faulty", connection, reason=code, detail=text)
        if code == "tls":
            text = f"{text}; expected TLS 1.2 or newer, and certificates that each side trusts"
        self._fault_warnings.warn_once(self.url, connection.peer, code, text)

    def disconnect(self, connection: Connection, cause: str) -> None:
        """Abort a connection that timed out or reads too slowly, and emit `connection_cut`."""
        self.emit("connection_cut", connection, reason=cause)
        connection.abort(cause)

    def emit(self, event: str, connection: Connection, **fields: Any) -> None:  # noqa: ANN401
        """Emit an event about a connection."""
        events = self.network.backend.events
        events.emit(event, listener=self.url, peer=connection.peer, **fields)

    def identify(
        self,
        connection: Connection,
        credentials: Credentials,
        then: Callable[[Identity | None], object],
    ) -> None:
        """Implement `Connection.login`."""
        logins = self._logins

        def authenticated(identity: Identity | None) -> None:
            connection.resume_reading("login")
            if identity is not None:
                connection.admit(identity)
            else:
                self.count("refused", "login")
                self.emit("login_failed", connection, name=credentials.name)
            connection.run_callback(lambda: then(identity))

        if logins is None:
            connection.admit()
            connection.run_callback(lambda: then(connection.identity))
            return
        connection.pause_reading("login")
        connection.start(logins.authenticate(credentials, authenticated))

    def check_timeouts(self) -> None:
        """Disconnect clients that have timed out, and schedule the next check."""
        if self._timeout_timer is not None:
            self._timeout_timer.cancel()
        self._timeout_timer = self.later(_TIMEOUT_CHECK_INTERVAL_S, self.check_timeouts)
        now = self.now()
        for connection in list(self.connections):
            cause = connection.overdue(now)
            if cause is not None:
                self.count("overdue", cause)
                self.disconnect(connection, cause)
