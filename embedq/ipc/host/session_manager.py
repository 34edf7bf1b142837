"""The life cycle of client sessions: handshake, reconnect, exit detection and close."""

from __future__ import annotations

import asyncio
import logging
import math
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from embedq.broker.core import ExclusiveOpsTask
from embedq.broker.dispositions import UNSTARTED
from embedq.broker.engine import Engine
from embedq.broker.recovery.idempotence import RequestLog
from embedq.broker.state import Lease
from embedq.errors import EmbedqError
from embedq.ipc import protocol
from embedq.ipc.host.late_tables import TableSearch
from embedq.ipc.host.recovery import RecoveredSessions, SessionCleanup
from embedq.ipc.host.session import Session
from embedq.ipc.liveness import ConnectionTable, connected_before
from embedq.ipc.progress.table import is_alive, owner_pid, read_slots
from embedq.ipc.protocol import BusyWorkers, WorkerExit
from embedq.ipc.routes import BY_PREFIX, SOCKET
from embedq.platform.processes import has_ended, watch_process
from embedq.platform.sockets import peer_pid
from embedq.storage.epochs import find_restore
from embedq.storage.ops import CloseSession, OpenSession, decode_put_results

_log = logging.getLogger("embedq.ipc")

#: Seconds for which a disconnected client keeps its leases.
RECONNECT_GRACE_S: Final = 1.0
#: Seconds for which a new host waits for a client without a progress table, such as a remote one.
#: If the host's address was unreachable, the client's current attempt must first time out.
AWAITED_GRACE_S: Final = 5.0
#: The longest extension of a grace period while no client can reach the host through PostgreSQL.
REFUSED_GRACE_S: Final = 300.0

#: Seconds to wait for a connection to close after its process has exited.
_LINGER_S: Final = 0.1
#: Seconds allowed for reading the remaining messages of a closed connection.
_DRAIN_S: Final = 0.005
#: Seconds between checks for the exit of a disconnected client. A process can close its
#: connection before it releases its file lock, and without a pidfd, nothing else reports the exit.
_EXIT_CHECK_S: Final = 0.1
_LEASE_CHECK_S: Final = 0.25
_ROUTE_TEST_S: Final = 1.0

_TOKEN_BYTES: Final = 16

Send = Callable[[bytes, protocol.Response], object]
#: Called when the last session ends. The argument is True if the client sent Bye; it is then still
#: waiting for the response.
OnEmpty = Callable[[bool], object]


class SessionManager:
    """Tracks all sessions by routing address and by token."""

    def __init__(
        self,
        engine: Engine,
        send: Send,
        flush: Callable[[Session], object],
        *,
        folder: Path,
        grace_s: float = RECONNECT_GRACE_S,
        on_empty: OnEmpty = lambda _: None,
        busy_workers: BusyWorkers = frozenset,
        own_token: bytes = b"",
    ) -> None:
        self._engine = engine
        self._own_busy_workers = busy_workers
        self._own_token = own_token
        self._admits_clients = getattr(engine.store, "admits_clients", None)
        self._is_testing = False
        #: When the last successful test of the route began, and when the last failed one ended.
        self._passed_at = self._failed_at = -math.inf
        self._lookup_delay_s: float = getattr(engine.store, "lookup_delay_s", 0.0)
        self._send = send
        self._flush = flush
        self.cleanup = SessionCleanup(engine, folder, self._is_supervisor_present)
        self._recovered = RecoveredSessions(engine, self.cleanup)
        self._grace_s = grace_s
        self._loop = asyncio.get_running_loop()
        #: One table for each route, by prefix. A descriptor can be reused on another route, and
        #: the events of different monitors are read in any order.
        self.connections: dict[bytes, ConnectionTable[bytes]] = {
            prefix: ConnectionTable(connected_before) for prefix in BY_PREFIX
        }
        self.by_address: dict[bytes, Session] = {}
        self.by_token: dict[bytes, Session] = {}
        #: The early requests of clients whose session is being opened, by address.
        self.opening: dict[bytes, list[protocol.AnyRequest]] = {}
        self._pidfds: dict[Session, int] = {}
        self._timers: dict[Session, asyncio.TimerHandle] = {}
        self._check_scheduled = False
        self._on_empty = on_empty
        self._closing = 0
        self.refused = 0

    def close(self) -> frozenset[Lease]:
        """End all sessions, and return the leases that clients can present to the next host."""
        held = set()
        for session in list(self.by_token.values()):
            if session.table_path is None or _owner_is_alive(session.table_path):
                # The next host would not know that a reported delivery has not started.
                held |= {
                    each.lease
                    for each in session.leases.values()
                    if each.slot != protocol.REPORTED_SLOT or each.lease.outcome is not UNSTARTED
                }
            self._remove(session)
        self.cleanup.close()
        return frozenset(held)

    def on_hello(
        self, address: bytes, fd: int, hello: protocol.Hello, on_open: Callable[[Session], object]
    ) -> None:
        """Open or resume a session. `on_open` is called once a new session has been accepted."""
        is_open, displaced = self.connections[address[:1]].claim(fd, address)
        if displaced is not None:
            self.on_connection_closed(displaced)
        if len(hello.session) != _TOKEN_BYTES:
            self.refuse(
                address, "protocol_error", f"the session token must be {_TOKEN_BYTES} bytes"
            )
        elif is_open:
            if self._replaced_after(hello.known) is not None:
                hello = replace(hello, held=[])
            session = self.by_token.get(hello.session)
            if session is None or session.recovering:
                if session is not None:
                    self._stop_timer(session)  # a slow commit must not cost the client its leases
                self.opening[address] = []
                self.cleanup.spawn(self._open(address, fd, hello, on_open))
            else:
                self._attach(session, address, fd, hello)
        else:
            _log.debug("ignoring Hello from %s: its connection has closed", hello.name)

    def _replaced_after(self, known: protocol.KnownIds | None) -> tuple[int, int] | None:
        store = self._engine.store
        if known is not None and known.key != store.key:
            return 0, 0
        if not (known and store.is_local):  # PostgreSQL skips lost ids
            return None
        ids = known.queue, known.group, known.seq
        return find_restore(store.epoch_starts, known.epoch_id, *ids)

    def refuse(self, address: bytes, code: str, text: str) -> None:
        """Send a Refused frame."""
        self.refused += 1
        self._send(address, protocol.Refused(code, text))

    async def _open(
        self,
        address: bytes,
        fd: int,
        hello: protocol.Hello,
        on_open: Callable[[Session], object],
    ) -> None:
        now = self._engine.now_ms()
        op = OpenSession(hello.name, now, hello.session, awaited=hello.progress_table is None)
        op.parent = (
            self._engine.session if hello.supervisor == self._own_token else hello.supervisor
        )
        try:
            await self._engine.arun(ExclusiveOpsTask([op]))
        except EmbedqError as error:
            self.opening.pop(address, None)
            self.refuse(address, error.code, error.message)
        session = self.by_token.get(hello.session)
        if address not in self.opening:  # the client was refused or has disconnected
            if session is not None:
                self._start_grace_period(session)
            return
        if session is None or session.recovering:
            slots = _slot_count(hello.progress_table)
            request_log = RequestLog(op.id, decode_put_results(op.requests))
            if session is None:
                session = Session(hello, request_log, slots, recovering=True)
            else:
                session.request_log = request_log
                session.allocate_slots(slots)
            self.by_token[hello.session] = session
            self._stop_timer(session)
            await self._recovered.reissue(session, hello)
            if address not in self.opening:  # the client has disconnected
                self._start_grace_period(session)
                return
        self._attach(session, address, fd, hello)
        on_open(session)

    def _attach(self, session: Session, address: bytes, fd: int, hello: protocol.Hello) -> None:
        """Attach a session to a connection and send Welcome."""
        if session.address is not None:
            self.by_address.pop(session.address, None)
            self.connections[session.address[:1]].release(session.address)
            self.connections[address[:1]].claim(fd, address)
        self._stop_timer(session)
        session.begin_connection()
        session.update(hello)
        session.address, session.connection_closed = address, False
        session.route = BY_PREFIX[address[:1]]
        self.by_address[address] = session
        self._watch(session, fd)
        if not session.slots and session.route is SOCKET:
            TableSearch(self._engine, self.cleanup, session, hello).schedule()
        session.enqueue(self._welcome(session, hello), 1024 + 16 * len(hello.held))
        self._flush(session)

    def _welcome(self, session: Session, hello: protocol.Hello) -> protocol.Welcome:
        engine = self._engine
        tokens: list[tuple[int, int]] = []
        presented: set[int] = set()
        for position, entry in enumerate(hello.held):
            held = session.find(entry)
            if held is not None:
                tokens.append((position, held.lease.counter))
                presented.add(held.lease.counter)
                if entry.started:
                    session.known_started.add(held.lease.counter)
        # Release leases that the client never received or no longer holds.
        missing = [c for c in session.leases if c not in presented and c not in session.settling]
        if missing:
            self.cleanup.spawn(self.cleanup.release(session, missing))
        return protocol.Welcome(
            epoch=engine.store.epoch,
            session=session.id,
            pid=os.getpid(),
            key=engine.store.key,
            now_ms=engine.now_ms(),
            tokens=tokens,
            progress_slots=session.slots,
            max_bytes=protocol.request_limit(engine.limits),
            epoch_id=engine.store.epoch_starts[-1].id,
            replaced_after=self._replaced_after(hello.known),
            address=session.address or b"",
        )

    def _stop_timer(self, session: Session) -> None:
        timer = self._timers.pop(session, None)
        if timer is not None:
            timer.cancel()

    def recover(self) -> None:
        """Clean up the previous host's exited clients, and give the others time to reconnect."""
        for session in self._recovered.load():
            self.by_token[session.token] = session
            if self._is_dead(session):
                session.snapshot_progress()
                self._on_client_exit(session)
            else:
                self._start_grace_period(session)
                self._watch_pid(session, session.pid or None)
        self._recovered.subscribe()

    def _grace_period_s(self, session: Session) -> float:
        is_local = self._engine.store.is_local
        # To find the host in PostgreSQL, a local client may also have to wait for a timeout.
        if session.recovering and (session.table_path is None or not is_local):
            return max(self._grace_s, AWAITED_GRACE_S) + self._lookup_delay_s
        return self._grace_s if is_local else max(self._grace_s, session.route.lookup_s)

    def _start_grace_period(self, session: Session) -> None:
        """Wait for a session's client to reconnect, unless it already has.

        With PostgreSQL, the period restarts whenever a test of the host's route fails.
        """
        if session.address is not None:
            return
        self._stop_timer(session)
        grace_s = self._grace_period_s(session)
        deadline, test = self._loop.time() + grace_s, self._admits_clients
        latest = deadline + REFUSED_GRACE_S

        def schedule() -> None:
            seconds = min(max(deadline - self._loop.time(), _DRAIN_S), _EXIT_CHECK_S)
            self._timers[session] = self._loop.call_later(seconds, check)

        def check() -> None:
            nonlocal deadline, latest
            now = self._loop.time()
            if self._is_dead(session):
                self._on_client_exit(session)
                return
            if self._is_busy_worker(session):
                deadline, latest = now + grace_s, now + grace_s + REFUSED_GRACE_S
                self._renew_recovered(session)
            elif self._failed_at + grace_s > deadline:
                deadline = self._failed_at + grace_s
                self._renew_recovered(session)
            if now >= latest or (now if test is None else self._passed_at) >= deadline:
                self._on_grace_expired(session, grace_s)
                return
            if test is not None and not self._is_testing:
                due = max(self._passed_at, deadline - grace_s) + _ROUTE_TEST_S
                if now >= min(due, deadline):
                    self._is_testing = True
                    self.cleanup.spawn(self._test_route(test))
            schedule()

        schedule()

    async def _test_route(self, admits_clients: Callable[[], bool]) -> None:
        """Record whether a client could reach this host. All sessions share the result."""
        started = self._loop.time()
        try:
            if await self._loop.run_in_executor(None, admits_clients):
                self._passed_at = started
        finally:
            self._is_testing = False
            if self._passed_at != started:
                self._failed_at = self._loop.time()

    def _renew_recovered(self, session: Session) -> None:
        """Renew the leases of earlier hosts, which the client would request in its Hello."""
        for counter in session.recovered:
            self._engine.auto_renew(session.leases[counter].lease, session.is_alive)

    def _is_busy_worker(self, session: Session) -> bool:
        """Return whether a supervisor says that this client is running a handler.

        A handler that holds the GIL keeps its process from reconnecting.
        """
        return session.token in self._own_busy_workers() or any(
            session.token in each.busy_workers for each in self.by_token.values()
        )

    def _is_supervisor_present(self, token: bytes) -> bool:
        """Return whether a supervisor is this process or a client whose session has not ended."""
        return token == self._own_token or token in self.by_token

    def _watch(self, session: Session, fd: int) -> None:
        """Watch for the exit of the client's process."""
        self._unwatch(session)
        pid = peer_pid(fd)
        if pid is None:
            pid = _table_owner(session.table_path)
        self._watch_pid(session, pid)

    def _watch_pid(self, session: Session, pid: int | None) -> None:
        pidfd = None if pid is None or pid == os.getpid() else watch_process(pid)
        if pidfd is not None:
            self._pidfds[session] = pidfd
            self._loop.add_reader(pidfd, self._process_ended, session)

    def _unwatch(self, session: Session) -> None:
        pidfd = self._pidfds.pop(session, None)
        if pidfd is not None:
            self._loop.remove_reader(pidfd)
            os.close(pidfd)

    def _process_ended(self, session: Session) -> None:
        pidfd = self._pidfds.get(session)
        if pidfd is not None:
            self._loop.remove_reader(pidfd)  # a pidfd stays readable
        # A forked child of the client may keep the connection open.
        wait = 0 if session.address is None else _LINGER_S
        self._loop.call_later(wait, self._on_client_exit_when_read, session)

    def _on_client_exit_when_read(self, session: Session) -> None:
        self._call_when_read(session, partial(self._on_client_exit, session))

    def _call_when_read(self, session: Session, callback: Callable[[], object]) -> None:
        """Call `callback` once no message of a client has been processed for `_DRAIN_S`.

        After a stall of the host, the client's last messages can take much longer than that.
        """

        def check(received: int) -> None:
            if session.received_messages <= received:  # a reconnect resets the count
                callback()
            else:
                self._call_when_read(session, callback)

        self._loop.call_later(_DRAIN_S, check, session.received_messages)

    def _is_dead(self, session: Session) -> bool:
        pidfd = self._pidfds.get(session)
        if pidfd is not None:
            return has_ended(pidfd)
        if session.table_path is None:
            return False
        try:
            return os.path.exists(session.table_path) and not is_alive(session.table_path)  # noqa: PTH110
        except OSError:
            return False

    def on_connection_closed(self, address: bytes) -> None:
        """Handle a disconnect, after allowing time to read the connection's last messages."""
        self.opening.pop(address, None)
        if (session := self.by_address.get(address)) is not None:
            session.connection_closed = True
            self._call_when_read(session, partial(self._disconnected, address))

    def _disconnected(self, address: bytes) -> None:
        session = self.by_address.pop(address, None)
        if session is None or session.address != address:
            return  # the client has reconnected
        session.address = None
        session.clear_outbox()
        if self._is_dead(session):
            self._on_client_exit(session)
        else:
            self._start_grace_period(session)

    def drop(self, session: Session, code: str, text: str) -> None:
        """End a session because the client violated the protocol or stopped reading."""
        if session.address is not None:
            self.refuse(session.address, code, text)
        if not session.ended:
            self._remove(session)
            self.cleanup.spawn(self.cleanup.stop_awaiting(session))
            self.cleanup.spawn(self.cleanup.after_drop(session, text))
            self._notify_if_empty()

    def on_worker_exit(self, report: WorkerExit) -> None:
        """Handle a supervisor's report that a worker process has exited."""
        self.cleanup.add_report(report)
        session = self.by_token.get(report.session)
        if session is not None:
            self._loop.call_later(_LINGER_S, self._on_client_exit_when_read, session)

    def _end_if_closed(self, session: Session) -> None:
        """End the session of a client that has closed without reaching this host.

        Such a client cannot send Bye, but removes its progress table if it has nothing to settle.
        """
        path = session.table_path
        if session.ended or session.leases or session.supervisor is not None or path is None:
            return
        was_visible = session.recovering or session.slots > 0
        if was_visible and not os.path.exists(path):  # noqa: PTH110
            self._remove(session)
            self.cleanup.spawn(self._engine.arun(ExclusiveOpsTask([CloseSession(session.id)])))
            self._notify_if_empty()

    def _on_client_exit(self, session: Session) -> None:
        self._end_if_closed(session)
        if not session.ended:
            session.is_exiting = True  # first, so that no lease expires in between
            self._remove(session)
            self.cleanup.spawn(self.cleanup.after_exit(session))
            self._notify_if_empty()

    def _on_grace_expired(self, session: Session, grace_s: float) -> None:
        self._end_if_closed(session)
        if not session.ended:
            self._remove(session)
            self.cleanup.spawn(self.cleanup.stop_awaiting(session))
            self.cleanup.spawn(self.cleanup.after_timeout(session, grace_s))
            self._notify_if_empty()

    def _remove(self, session: Session) -> None:
        if session.address is not None:
            self.by_address.pop(session.address, None)
            self.connections[session.address[:1]].release(session.address)
        if self.by_token.get(session.token) is session:
            del self.by_token[session.token]
        self._recovered.forget(session)
        self._stop_timer(session)
        self._unwatch(session)
        session.end()
        self._engine.attempt_limits.withdraw(session)

    async def close_session(self, session: Session) -> None:
        """Handle Bye: release the session's leases and close it in the store."""
        address = session.address
        self._remove(session)
        self._closing += 1
        try:
            await self.cleanup.release(session, list(session.leases))
            await self._engine.arun(ExclusiveOpsTask([CloseSession(session.id)]))
        finally:
            self._closing -= 1
            self._notify_if_empty(clean=True)
        session.address = address  # needed for the response to Bye

    def _notify_if_empty(self, *, clean: bool = False) -> None:
        if not (self.by_token or self.opening or self._closing):
            self._on_empty(clean)

    def schedule_lease_check(self) -> None:
        """Check periodically, while any leases are held, and notify clients of lost ones."""
        if not self._check_scheduled:
            self._check_scheduled = True
            self._loop.call_later(_LEASE_CHECK_S, self._check_leases)

    def _check_leases(self) -> None:
        self._check_scheduled = False
        any_held = False
        for session in list(self.by_token.values()):
            if session.enqueue_lost():
                self._flush(session)
            any_held = any_held or session.holds_leases
        if any_held:
            self.schedule_lease_check()


def _slot_count(table_path: str | None) -> int:
    if table_path is None:
        return 0
    try:
        return len(read_slots(table_path))
    except OSError as error:
        _log.warning("cannot read progress table %s: %s", table_path, error)
        return 0


def _table_owner(table_path: str | None) -> int | None:
    """Return the pid that has locked a progress table, or None if it is unknown."""
    if table_path is None:
        return None
    try:
        return owner_pid(table_path) or None
    except OSError:
        return None


def _owner_is_alive(table_path: str) -> bool:
    try:
        return is_alive(table_path)
    except OSError as error:
        _log.warning("cannot check the lock on progress table %s: %s", table_path, error)
        return False
