"""X."""

from __future__ import annotations

from embedq.net.compat import AliasOverrides
import asyncio
import logging
import socket
import ssl
from collections import Counter
from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import Any, Final, Protocol, TypeVar, cast

from embedq.net import sockets
from embedq.net.access import Access
from embedq.net.auth import ANYBODY, Authenticator, Credentials, Identity, LoginRunner
from embedq.net.config import AllowList, Endpoint, Options
from embedq.net.limits import NetLimits
from embedq.net.network import Network
from embedq.net.queues import QueueCreator
from embedq.net.stream import Stream, WriteCallback
from embedq.net.timers import Timer, cancel_all
from embedq.net.tls import TLS
from embedq.storage.fork import immortalise, on_fork


class Session:
    """The state of one connection: bytes come in, operations follow, bytes go out.

    Subclass it. An exception from any of its methods ends its connection and no other.
    """

    #: The connection is inside a frame: its deadline runs. Set it after each `received`.
    pending: bool = False
    #: Complete frames so far: when it rises, the deadline of the frame begins anew.
    frames: int = 0
    #: What was received last will be answered, and the client sends nothing before it has that:
    #: an acknowledgement by the kernel would be a packet for nothing.
    answers: bool = False

    def received(self, data: bytes) -> None:
        """Bytes have come. They may end anywhere; not called again once the session closes."""
        raise NotImplementedError

    def ended(self) -> bool | None:
        """The client will send no more, but may read on.

        Returns True to keep the connection. Otherwise it is finished: what is being stored is
        stored and answered, what is written leaves, then the connection is closed.
        """
        return None

    def draining(self) -> None:
        """The listener stops: say goodbye if the protocol can, and close soon.

        Without an answer here the connection is finished as after `ended`.
        """

    def lost(self, cause: str) -> None:
        """The connection is gone, whatever ended it; what is written now goes nowhere.

        Deliveries may be settled here in the way of the protocol; all others are released
        afterwards, which costs no attempt.
        """


class Transport(Protocol):
    """One protocol. An entry point in `embedq.transports` names an object like this."""

    #: The scheme of its URLs and the name in events and dead letters.
    name: str
    default_port: int
    #: Clients can prove who they are on the wire: without it listen(auth=) is refused, with it
    #: the deadline of the login runs until Connection.admit or a login that succeeds.
    has_login: bool

    def open(self, site: Site) -> Callable[[Connection], Session]:
        """Read the options of a listener; return what makes the session of a connection.

        State that several connections share lives in what is returned (or in `site.share`).
        Raises InvalidOption for an option it does not like.
        """
        ...


_log = logging.getLogger("embedq.net")


class Connection(AliasOverrides):
    """A client. `peer`: its address in words. `broker`: what it may do with queues."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.limits = site.limits
        self.queue_creator = site.queue_creator
        self.counts = site.counts
        #: Who it is, once that is known; ANYBODY where nobody asks. None: not yet.
        self.identity: Identity | None = None
        self.broker = Access(site.network, self)
        self.stream = Stream(
            self,
            now=site.network.monotonic,
            soon=site.network.soon,
            context=site.context,
            read_buffer=site.network.read_buffer,
        )
        self.connected_at = site.now()
        #: Why it has ended, or is about to.
        self.cause: str | None = None
        self._session: Session | None = None
        self._timers: set[Timer] = set()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._frame_started_at: float | None = None
        self._frames = 0
        self._closing = False  # no more bytes go to the session
        self._paused_for_puts = False  # too many are under way: nothing is read
        self._finishing: tuple[str, float] | None = None
        self._closed = False
        self._is_late = False

    @property
    def protocol(self) -> str:
        """The name of the protocol."""
        return self.site.transport.name

    @property
    def peer(self) -> str:
        """The address of the client in words."""
        return self.stream.peer

    @property
    def host(self) -> str:
        """The address alone, without its port; empty for a Unix socket."""
        return self.stream.host

    @property
    def coalesce_writes(self) -> bool:
        """Whether what one turn of the loop writes is sent together. Else each write by itself."""
        return self.stream.coalesce_writes

    @coalesce_writes.setter
    def coalesce_writes(self, enabled: bool) -> None:
        self.stream.coalesce_writes = enabled

    @property
    def is_open(self) -> bool:
        """Whether it can still be written to."""
        return self.stream.is_open and self.cause is None

    @property
    def is_closing(self) -> bool:
        """Whether nothing more is taken in: what has come and is not done yet must not be."""
        return self._closing

    @property
    def unsent(self) -> int:
        """Bytes that wait to be sent."""
        return self.stream.unsent

    @property
    def has_unread(self) -> bool:
        """Whether the client has sent bytes that nobody has read: what is closed loses them."""
        return self.stream.has_unread

    @property
    def is_backpressured(self) -> bool:
        """Whether the client reads so slowly that it gets nothing unasked."""
        return self.stream.unsent > self.limits.unsent_pause_bytes

    def write(self, data: bytes, left: WriteCallback | None = None, *, ends: bool = False) -> None:
        """Send bytes, in the order of the calls, each call's in one piece.

        `left(True)` is called when they have left for the kernel, `left(False)` when they never
        will. A client that does not read is cut once more than unsent_most_bytes wait, unless
        what is sent is a few bytes that end what has begun (`ends`).
        """
        stream, limits = self.stream, self.limits
        slow = stream.unsent > limits.unsent_most_bytes and not ends
        if self.cause is None and not slow:
            if stream.write(data, left) > limits.unsent_pause_bytes and not self._closing:
                self.pause_reading("unsent")
            return
        if left is not None:
            self.site.soon(lambda: left(False))
        if slow and self.cause is None:
            self.site.disconnect(self, "too_slow")

    def later(self, seconds: float, call: Callable[[], object]) -> Timer:
        """Call something after a while, unless the connection ends before. `.cancel()` it."""

        def due() -> None:
            self._timers.discard(timer)
            self._guard(call)

        timer = self.site.later(seconds, due)
        self._timers.add(timer)
        return timer

    def pause_reading(self, why: str = "session") -> None:
        """Read nothing more until `resume_reading` with the same reason.

        What `received` has brought already is the session's to keep back.
        """
        self.stream.pause_reading(why)

    def resume_reading(self, why: str = "session") -> None:
        """Read on, if no other reason holds it."""
        self.stream.resume_reading(why)

    def reset_if_killed(self, *, on: bool) -> None:
        """Let the kernel reset the connection, not end it in order, if this process dies.

        For protocols in which an orderly end means success. Turn it off before `finish`. A Unix
        socket knows no reset.
        """
        self.stream.reset_if_killed(on=on)

    def admit(self, identity: Identity = ANYBODY) -> None:
        """The client has shown who it is, or need not: the deadline of the login is over.

        Who has shown a certificate is not made ANYBODY.
        """
        if self.identity is None or identity is not ANYBODY:
            self.identity = identity

    def login(self, credentials: Credentials, then: Callable[[Identity | None], object]) -> None:
        """Ask who this is; `then` gets the identity, which is admitted, or None.

        Where the listener does not ask, anybody is ANYBODY, or who its certificate names. While it
        is asked nothing is read; what has come already is the session's to keep back.
        """
        self.site.identify(self, credentials, then)

    def start(self, coroutine: Any) -> None:  # noqa: ANN401  # of any result
        """Run a coroutine for the session; it ends with the connection."""
        task = asyncio.get_running_loop().create_task(self._run(coroutine))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def fault(self, code: str, text: str = "") -> None:
        """The client broke the protocol: count and tell it, send what is written, close."""
        self.site.report_fault(self, code, text)
        self.close("protocol")

    def close(self, cause: str = "server") -> None:
        """Take nothing more in, send what is written, close."""
        self._finish(cause, 0.0)

    def finish(self, cause: str = "end", *, linger: bool = False) -> None:
        """Take nothing more in; once what is being stored is answered and sent, close.

        `linger`: shut down our side first and read on, for linger_s at most, until the client
        closes: a client that is closed while it still sends sees a reset and not our answer.
        """
        self._closing = True
        self.broker.end_subscriptions()
        linger_s = self.limits.linger_s if linger else 0.0
        if self.broker.pending:
            self._finishing = (cause, linger_s)
        else:
            self._finish(cause, linger_s)

    def abort(self, cause: str) -> None:
        """Close at once; what is not sent is lost."""
        self.cause = self.cause or cause
        self._closing = True
        self.stream.abort()

    def _finish(self, cause: str, linger_s: float) -> None:
        if self.cause is not None or self._closed:
            return
        self._closing = True
        self._finishing = None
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
        else:
            self.stream.close()

    def on_connect(self) -> bool:
        """Somebody has connected: the site may refuse it."""
        self._closed = self.site.add_connection(self) is not None
        if self._closed:
            self.broker.close()
        return not self._closed

    def on_ready(self, name: str | None) -> None:
        """Make its session. Who a certificate names needs no login."""
        if name is not None:
            self.identity = Identity(name)
        elif not self.site.has_login:
            self.identity = ANYBODY
        self._guard(self._create_session)

    def _create_session(self) -> None:
        self._session = self.site.make_session(self)

    def on_data(self, data: bytes) -> bool:
        """Give bytes to the session."""
        session = self._session
        if session is None or self._closing:
            if data:
                self._count_late_data()
            return False
        try:
            if data:
                session.received(data)
        except BaseException:  # noqa: BLE001  # see _failed
            self._session_failed()
        frames = session.frames
        if not (session.pending or self.stream.has_partial_record) or self._closing:
            self._frame_started_at = None
        elif self._frame_started_at is None or frames != self._frames:
            self._frame_started_at = self.stream.last_read_at
        self.stream.adjust_read_size(frames - self._frames)
        self._frames = frames
        return session.answers

    def _count_late_data(self) -> None:
        """Count who is not told that it was too late: its connection ends as if all were well."""
        if self.cause == "end" and not self._is_late:
            self._is_late = True
            self.site.count("late")

    def on_eof(self) -> None:
        """The client sends no more; our side stays open for now."""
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

    def on_tls_error(self, why: str) -> None:
        """It is no TLS, or no client that may come."""
        self.site.report_fault(self, "tls", why)
        self.abort("tls")

    def on_flushed(self) -> None:
        """Everything that waited has left: read on, and get messages again."""
        if not self.is_backpressured:
            self.resume_reading("unsent")
            self.broker.wake_dispatchers()

    def on_close(self, error: Exception | None) -> None:
        """It is over."""
        self._closed = self._closing = True
        if self.cause is None:
            self.cause = "end" if error is None else "reset"
        cancel_all(self._timers)
        for task in self._tasks:
            task.cancel()
        session, cause = self._session, self.cause
        if session is not None:
            self._guard(lambda: session.lost(cause))
        self.broker.close()
        self.site.remove_connection(self, cause)
        self._session = None

    def _guard(self, call: Callable[[], object]) -> None:
        """Call the session; what it raises ends this connection only."""
        try:
            call()
        except BaseException:  # noqa: BLE001  # see _failed
            self._session_failed()

    def _session_failed(self) -> None:
        """A session has raised something: a defect, which must not reach its neighbours."""
        _log.exception("a session of %s failed; its connection is closed", self.site.url)
        self.site.report_fault(self, "defect", "")
        self.abort("defect")

    def run_callback(self, call: Callable[[], object]) -> None:
        """Make a call of the session's, if it is still there."""
        if self._session is not None and not self._closed:
            self._guard(call)

    def pass_result(self, then: Callable[[Any], object], result: object) -> None:
        """Give an answer to the session, if it is still there."""
        if self._session is not None and not self._closed:
            try:
                then(result)
            except BaseException:  # noqa: BLE001  # see _failed
                self._session_failed()

    async def _run(self, coroutine: Any) -> None:  # noqa: ANN401
        try:
            await coroutine
        except (Exception, SystemExit):  # noqa: BLE001  # as above
            _log.exception("a task of %s failed; its connection is closed", self.site.url)
            self.abort("defect")

    def ops_changed(self) -> None:
        """What is under way became more or less."""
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
        """The listener stops."""
        session = self._session
        if session is None:
            self.abort("drain")
            return
        self._guard(session.draining)
        if not self._closing:
            self.finish("drain")

    def overdue(self, now: float) -> str | None:
        """Return the deadline that has passed, if any."""
        limits, stream = self.limits, self.stream
        if self._closed:
            return None
        if self.identity is None and limits.login_s and now - self.connected_at >= limits.login_s:
            return "login_timeout"
        if stream.is_paused and self._frame_started_at is not None:
            self._frame_started_at = now  # it is we who do not read
        since = self._frame_started_at
        if since is not None and limits.frame_s and now - since >= limits.frame_s:
            return "frame_timeout"
        if stream.unsent:
            stalled = limits.stall_s and now - stream.last_write_at >= limits.stall_s
            return "stalled" if stalled else None
        idle_s = now - max(stream.last_read_at, stream.last_write_at)
        if limits.idle_s and idle_s >= limits.idle_s and not self.broker.is_busy:
            return "idle"
        return None

    is_clogged = is_backpressured  # Compatibility alias (0.1.0).
    called_back = run_callback  # Compatibility alias (0.1.0).
    answered = pass_result  # Compatibility alias (0.1.0).
    gathers = coalesce_writes  # Compatibility alias (0.1.0).
    hold = pause_reading  # Compatibility alias (0.1.0).
    unhold = resume_reading  # Compatibility alias (0.1.0).
    arrived = on_connect  # Compatibility alias (0.1.0).
    opened = on_ready  # Compatibility alias (0.1.0).
    came = on_data  # Compatibility alias (0.1.0).
    ended = on_eof  # Compatibility alias (0.1.0).
    broken = on_tls_error  # Compatibility alias (0.1.0).
    moved = on_flushed  # Compatibility alias (0.1.0).
    gone = on_close  # Compatibility alias (0.1.0).
    channel = property(attrgetter("stream"))  # Compatibility alias (0.1.0).
    making = property(attrgetter("queue_creator"))  # Compatibility alias (0.1.0).
    since = property(attrgetter("connected_at"))  # Compatibility alias (0.1.0).


S = TypeVar("S")
#: Seconds between two looks at the deadlines of all connections.
_TIMEOUT_CHECK_INTERVAL_S: Final = 0.5
#: Connections that one turn of the loop accepts for a listener: each costs a third of a
#: millisecond until its first bytes are read, and all listeners of a crowd are busy at once.
_MAX_ACCEPTS_PER_ITERATION: Final = 2


class Site(AliasOverrides):
    """What a transport knows of the listener that it serves, and the listener's own part of it."""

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
        #: Made of the certificates as they were read last.
        self.context: ssl.SSLContext | None = None
        #: What has happened: ("accepted", ""), ("refused", why), ("closed", why), …
        self.counts: Counter[tuple[str, str]] = Counter()
        #: Creates what clients name. What the listener's own options name is not counted.
        self.queue_creator = QueueCreator(network.backend, limits.created_queues)
        #: The queues, for what belongs to no single connection.
        self.broker = Access(network, self, QueueCreator(network.backend, None))
        #: Who it is when it uses `broker`.
        self.identity: Identity | None = ANYBODY
        self.peer = "listener"
        #: An orderly end tells clients that all was done: nobody else is to see one. A transport
        #: sets it in its `open`; its sessions turn resets off before they `finish`.
        self.end_confirms = False
        self.connections: dict[Connection, None] = {}
        self.per_host: Counter[str] = Counter()
        self.bytes_in = self.bytes_out = 0
        self.is_draining = False
        self.address: tuple[str, int] | str = ""
        self.url = place.transport
        self._session_factory: Callable[[Connection], Session] | None = None
        self._servers: list[asyncio.Server] = []
        self._bound: list[socket.socket] = []
        self._socket_file_id: tuple[int, int] | None = None
        self._timeout_timer: Timer | None = None
        self._empty: asyncio.Future[None] | None = None
        self._grace_ended = asyncio.Event()

    @property
    def protocol(self) -> str:
        """The name of the protocol."""
        return self.transport.name

    @property
    def has_login(self) -> bool:
        """Whether clients have to say who they are before they are admitted."""
        return self.transport.has_login

    @property
    def requires_auth(self) -> bool:
        """Whether it is checked who clients are."""
        return self.auth is not None

    def share(self, make: Callable[[], S]) -> S:
        """Return what all listeners of this protocol and broker share; made by the first."""
        shared = self.network.shared
        if self.transport.name not in shared:
            shared[self.transport.name] = make()
        return cast("S", shared[self.transport.name])

    def now(self) -> float:
        """Return the monotonic clock in seconds."""
        return self.network.monotonic()

    def later(self, seconds: float, call: Callable[[], object]) -> Timer:
        """Call something after a while. `.cancel()` takes it back."""
        return self.network.timers.add(seconds, call)

    def soon(self, call: Callable[[], object]) -> None:
        """Call something in the next turn of the loop."""
        self.network.soon(call)

    def count(self, what: str, of: str = "") -> None:
        """Count something for the numbers of the listener."""
        self.counts[what, of] += 1

    @property
    def is_backpressured(self) -> bool:
        """A listener itself takes everything."""
        return False

    def run_callback(self, call: Callable[[], object]) -> None:
        """Make a call of the transport's. What it raises is its defect: all others go on."""
        try:
            call()
        except BaseException:  # noqa: BLE001  # see _failed
            self._callback_failed()

    def pass_result(self, then: Callable[[Any], object], result: object) -> None:
        """Give the transport an answer."""
        try:
            then(result)
        except BaseException:  # noqa: BLE001  # see _failed
            self._callback_failed()

    def _callback_failed(self) -> None:
        """A transport has raised something: a defect, which is told and counted."""
        _log.exception("a call of the listener %s failed; the others go on", self.url)
        self.count("fault", "defect")

    def ops_changed(self) -> None:
        """Nothing depends on it."""

    async def open(self) -> None:
        """Let the transport read its options, then bind. Raises InvalidOption, OSError."""
        self._session_factory = self.transport.open(self)
        self.options.check_all_known()
        loop = asyncio.get_running_loop()
        endpoint = self.endpoint
        port = self.transport.default_port if endpoint.port is None else endpoint.port
        self.context = await loop.run_in_executor(None, self.read_certificates)
        bind = partial(sockets.bind, endpoint, port, resets=self.end_confirms)
        bound = await loop.run_in_executor(None, bind)
        if endpoint.path is None:
            name = bound[0].getsockname()
            self.address = (name[0], name[1])
        else:
            self.address = endpoint.path
            if sockets.provider is None:  # otherwise the provider removes the file
                self._socket_file_id = sockets.file_id(endpoint.path)
        self.url = endpoint.url(self.address)
        self._bound = bound
        on_fork(self)
        for sock in bound:
            self.network.accept_errors.register(sock, self.url)
            self._servers.append(
                await loop.create_server(
                    lambda: Connection(self).stream, sock=sock, backlog=_MAX_ACCEPTS_PER_ITERATION
                )
            )
            sock.listen(sockets.BACKLOG)  # which asyncio has set to the same
        self.check_timeouts()

    def read_certificates(self) -> ssl.SSLContext | None:
        """Read the files of TLS. Raises InvalidOption."""
        return None if self.tls is None else self.tls.context()

    async def stop_accepting(self) -> None:
        """Accept nobody any more."""
        loop = asyncio.get_running_loop()
        for server in self._servers:
            for sock in server.sockets:
                loop.remove_reader(sock.fileno())
        # What was accepted in this very turn becomes a connection first: asyncio forgets, and
        # never closes, a socket whose server was closed meanwhile.
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        for sock in self._bound:
            self.network.accept_errors.unregister(sock)
        if self._servers and self.endpoint.path is not None and self._socket_file_id is not None:
            sockets.remove(self.endpoint.path, self._socket_file_id)
        for server in self._servers:
            server.close()
        self._servers = []
        self._bound = []

    def forked_in_child(self) -> None:
        """Let go of the parent's sockets in a child: clients would not see the parent's end."""
        immortalise(self)  # or sockets that are closed here would be closed again, as others
        for sock in self._bound:
            sock.close()
        for connection in list(self.connections):
            connection.stream.close_after_fork()

    async def drain(self, grace_s: float) -> int:
        """Accept nobody, let clients go, cut those that stay. Returns how many were cut."""
        self.is_draining = True
        await self.stop_accepting()
        for connection in list(self.connections):
            connection.drain()
        aborted = 0
        if self.connections:
            self._empty = asyncio.get_running_loop().create_future()
            grace_ended = asyncio.ensure_future(self._grace_ended.wait())
            either = (self._empty, grace_ended)
            await asyncio.wait(either, timeout=grace_s, return_when=asyncio.FIRST_COMPLETED)
            grace_ended.cancel()
            aborted = len(self.connections)
            for connection in list(self.connections):
                connection.abort("drain")
            if self.connections:
                await asyncio.wait([self._empty], timeout=1.0)
        if self._timeout_timer is not None:
            self._timeout_timer.cancel()
        self.broker.close()
        return aborted

    def end_grace_period(self) -> None:
        """End the grace of a drain that is under way, or of the next one."""
        self._grace_ended.set()

    def add_connection(self, connection: Connection) -> str | None:
        """Take a connection in, or return why not."""
        limits, host = self.limits, connection.host
        refusal = None
        if self.is_draining:
            refusal = "draining"
        elif self.allow is not None and not self.allow.has(host):
            refusal = "address"
        elif len(self.connections) >= limits.connections:
            refusal = "connections"
        elif host and self.per_host[host] >= limits.connections_per_peer:
            refusal = "connections_per_peer"
        if refusal is not None:
            self.count("refused", refusal)
            self.emit("connection_refused", connection, reason=refusal)
            return refusal
        self.connections[connection] = None
        self.per_host[host] += 1
        self.count("accepted")
        return None

    def make_session(self, connection: Connection) -> Session:
        """Return the session of a new connection."""
        make = cast("Callable[[Connection], Session]", self._session_factory)
        return make(connection)

    def mark_half_closed(self, connection: Connection) -> None:
        """A client sends no more: it takes no place of its address from now on.

        Its connection may stay for as long as a queue is full, and a consumer at that address is
        who makes room.
        """
        self.per_host[connection.host] -= 1
        if not self.per_host[connection.host]:
            del self.per_host[connection.host]

    def remove_connection(self, connection: Connection, cause: str) -> None:
        """A connection has ended."""
        self.connections.pop(connection, None)
        if not connection.stream.has_ended:
            self.mark_half_closed(connection)
        self.count("closed", cause)
        self.bytes_in += connection.stream.bytes_in
        self.bytes_out += connection.stream.bytes_out
        if self._empty is not None and not self.connections and not self._empty.done():
            self._empty.set_result(None)

    def report_fault(self, connection: Connection, code: str, text: str) -> None:
        """A client broke its protocol, or a session failed."""
        self.count("fault", code)
        self.emit("connection_faulty", connection, reason=code, detail=text)

    def disconnect(self, connection: Connection, cause: str) -> None:
        """End a connection that is over a deadline, or does not read."""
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
        """See Connection.login."""
        logins = self._logins

        def complete(identity: Identity | None) -> None:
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

        def authenticated(identity: Identity | None) -> None:
            connection.resume_reading("login")
            complete(identity)

        connection.start(logins.authenticate(credentials, authenticated))

    def check_timeouts(self) -> None:
        """Cut."""
        if self._timeout_timer is not None:
            self._timeout_timer.cancel()
        self._timeout_timer = self.later(_TIMEOUT_CHECK_INTERVAL_S, self.check_timeouts)
        now = self.now()
        for connection in list(self.connections):
            cause = connection.overdue(now)
            if cause is not None:
                self.count("overdue", cause)
                self.disconnect(connection, cause)

    is_clogged = is_backpressured  # Compatibility alias (0.1.0).
    called_back = run_callback  # Compatibility alias (0.1.0).
    answered = pass_result  # Compatibility alias (0.1.0).
    arrived = add_connection  # Compatibility alias (0.1.0).
    ended = mark_half_closed  # Compatibility alias (0.1.0).
    left = remove_connection  # Compatibility alias (0.1.0).
    faulty = report_fault  # Compatibility alias (0.1.0).
    cut = disconnect  # Compatibility alias (0.1.0).
    tell = emit  # Compatibility alias (0.1.0).
    look = check_timeouts  # Compatibility alias (0.1.0).
    hurry = end_grace_period  # Compatibility alias (0.1.0).
    asks = requires_auth  # Compatibility alias (0.1.0).
    close_doors = stop_accepting  # Compatibility alias (0.1.0).
    making = property(attrgetter("queue_creator"))  # Compatibility alias (0.1.0).
    place = property(attrgetter("endpoint"))  # Compatibility alias (0.1.0).
