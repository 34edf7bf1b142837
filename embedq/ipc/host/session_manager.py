"""The sessions of a host: how each begins, is taken up again, and ends.

Knows: who is connected, whose process has ended, what becomes of leases that nobody holds.
Does not know: sockets, requests (serving.py).
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from embedq.broker import moves
from embedq.broker.desk import Desk
from embedq.broker.leases import Lease
from embedq.broker.numbered import Numbers
from embedq.errors import EmbedqError
from embedq.ipc import protocol
from embedq.ipc.host.recovery import RecoveredSessions, SessionCleanup
from embedq.ipc.host.session import Session
from embedq.ipc.liveness import (
    ConnectionTable,
    connected_before,
    has_ended,
    peer_pid,
    watch_process,
)
from embedq.ipc.progress import is_alive, owner_pid, read_slots
from embedq.ipc.protocol import WorkerExit
from embedq.storage import answered
from embedq.storage.ops import CloseSession, OpenSession

_log = logging.getLogger("embedq.ipc")

#: Seconds that a client may be away before its leases end.
RECONNECT_GRACE_S: Final = 1.0

#: Seconds after the end of a process until its connection must be closed, too.
_LINGER_S: Final = 0.1
#: Seconds after the end of a connection: what came over it is read first.
_DRAIN_S: Final = 0.005
#: Seconds between two looks for leases that ended by themselves.
_LEASE_CHECK_S: Final = 0.25

_TOKEN_BYTES: Final = 16

Send = Callable[[bytes, protocol.Response], object]
#: Told that the last session has ended, and whether its client left in order.
OnEmpty = Callable[[bool], object]


class SessionManager:
    """All sessions, by address and by token. Belongs to the loop of the server."""

    def __init__(
        self,
        engine: Desk,
        send: Send,
        flush: Callable[[Session], object],
        *,
        folder: Path,
        grace_s: float = RECONNECT_GRACE_S,
        on_empty: OnEmpty = lambda _: None,
    ) -> None:
        self._engine = engine
        self._send = send
        self._flush = flush
        self._folder = folder
        self.cleanup = SessionCleanup(engine, folder)
        self._recovered = RecoveredSessions(engine, self.cleanup)
        self._grace_s = grace_s
        self._loop = asyncio.get_running_loop()
        self.connections: ConnectionTable[bytes] = ConnectionTable(connected_before)
        self.by_address: dict[bytes, Session] = {}
        self.by_token: dict[bytes, Session] = {}
        #: Addresses whose session is being opened, with what they sent meanwhile.
        self.opening: dict[bytes, list[protocol.AnyRequest]] = {}
        self._pidfds: dict[Session, int] = {}
        self._timers: dict[Session, asyncio.TimerHandle] = {}
        self._check_scheduled = False
        self._on_empty = on_empty
        self._closing = 0
        self.refused = 0

    def close(self) -> frozenset[Lease]:
        """Forget all sessions; return what is held by those that can show it to the next host."""
        held = set()
        for session in list(self.by_token.values()):
            if (
                session.table_path is not None
                and not session.ended
                and _owner_is_alive(session.table_path)
            ):
                held |= {each.lease for each in session.leases.values()}
            self._remove(session)
        self.cleanup.close()
        return frozenset(held)

    def on_hello(
        self, address: bytes, fd: int, hello: protocol.Hello, on_open: Callable[[Session], object]
    ) -> None:
        """A client introduces itself. `then(session)` is called once it is welcomed."""
        is_open, displaced = self.connections.claim(fd, address)
        if displaced is not None:
            self.on_connection_closed(displaced)
        version = next((v for v in protocol.VERSIONS if v in hello.versions), None)
        if version is None:
            text = (
                f"the host speaks the versions {_format_versions(protocol.VERSIONS)} of the wire, and "
                f"{hello.name} speaks {_format_versions(hello.versions)}"
            )
            self.refuse(address, "wrong_version", text)
        elif len(hello.session) != _TOKEN_BYTES:
            self.refuse(address, "protocol_error", f"a session has {_TOKEN_BYTES} bytes")
        elif is_open:
            session = self.by_token.get(hello.session)
            if session is None or session.recovering:
                self.opening[address] = []
                self.cleanup.spawn(self._open(address, fd, hello, version, on_open))
            else:
                self._attach(session, address, fd, hello, version)
        else:
            # Its connection has closed; a client that is there says hello again over another.
            _log.debug("a hello of %s came behind the end of its connection", hello.name)

    def refuse(self, address: bytes, code: str, text: str) -> None:
        """Tell a client that it is not served."""
        self.refused += 1
        self._send(address, protocol.Refused(code, text, list(protocol.VERSIONS)))

    async def _open(
        self,
        address: bytes,
        fd: int,
        hello: protocol.Hello,
        version: int,
        on_open: Callable[[Session], object],
    ) -> None:
        op = OpenSession(hello.name, self._engine.now_ms(), hello.session)
        try:
            await self._engine.arun(moves.Change([op]))
        except EmbedqError as error:
            self.opening.pop(address, None)
            self.refuse(address, error.code, error.message)
            return
        if address not in self.opening:
            return  # it left meanwhile
        session = self.by_token.get(hello.session)
        if session is None or session.recovering:
            slots = _slot_count(hello.marks)
            results = Numbers(op.id, answered.decode(op.requests))
            if session is None:
                session = Session(hello, results, slots, recovering=True)
            else:
                session.results = results
                session.allocate_slots(slots)
            self.by_token[hello.session] = session
            self._stop_timer(session)
            await self._recovered.reissue(session, hello)
            if address not in self.opening:  # and gone again
                self._start_grace_period(session)
                return
        self._attach(session, address, fd, hello, version)
        on_open(session)

    def _attach(
        self, session: Session, address: bytes, fd: int, hello: protocol.Hello, version: int
    ) -> None:
        """A session is connected now, perhaps again."""
        if session.address is not None:
            self.by_address.pop(session.address, None)
            self.connections.release(session.address)
            self.connections.claim(fd, address)
        self._stop_timer(session)
        session.clear_outbox()
        session.update(hello)
        session.address = address
        self.by_address[address] = session
        self._watch(session, fd)
        session.enqueue(self._welcome(session, hello, version), 1024 + 16 * len(hello.held))
        self._flush(session)

    def _welcome(self, session: Session, hello: protocol.Hello, version: int) -> protocol.Welcome:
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
        # What was handed over and never arrived, or was let go.
        missing = [c for c in session.leases if c not in presented and c not in session.settling]
        if missing:
            self.cleanup.spawn(self.cleanup.release(session, missing))
        return protocol.Welcome(
            version=version,
            epoch=engine.store.epoch,
            session=session.id,
            pid=os.getpid(),
            key=engine.store.key,
            now_ms=engine.now_ms(),
            tokens=tokens,
            marks=session.slots,
        )

    def _stop_timer(self, session: Session) -> None:
        timer = self._timers.pop(session, None)
        if timer is not None:
            timer.cancel()

    def recover(self) -> None:
        """Wait for the sessions of earlier hosts: those that live for a moment, others not."""
        for session in self._recovered.load(self._folder):
            self.by_token[session.token] = session
            if self._is_dead(session):
                session.snapshot_progress()
                self._on_client_exit(session)
            else:
                self._start_grace_period(session)
                self._watch_pid(session, session.pid or None)
        self._recovered.subscribe()

    def _start_grace_period(self, session: Session) -> None:
        self._timers[session] = self._loop.call_later(
            self._grace_s, self._on_grace_expired, session
        )

    def _watch(self, session: Session, fd: int) -> None:
        """Learn at once when the process of a session ends."""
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
            self._loop.remove_reader(pidfd)  # it stays readable
        # A child of it may hold the connection open.
        wait = _DRAIN_S if session.address is None else _LINGER_S
        self._loop.call_later(wait, self._on_client_exit, session)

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
        """A connection is closed. What came over it may still have to be read."""
        self.opening.pop(address, None)
        self._loop.call_later(_DRAIN_S, self._disconnected, address)

    def _disconnected(self, address: bytes) -> None:
        session = self.by_address.pop(address, None)
        if session is None or session.address != address:
            return  # it came back over another connection
        session.address = None
        session.clear_outbox()
        if self._is_dead(session):
            self._on_client_exit(session)
        else:
            self._start_grace_period(session)

    def drop(self, session: Session, code: str, text: str) -> None:
        """A client that breaks the rules is not served any more."""
        if session.address is not None:
            self.refuse(session.address, code, text)
        if not session.ended:
            self._remove(session)
            self.cleanup.spawn(self.cleanup.after_drop(session, text))
            self._notify_if_empty()

    def on_worker_exit(self, report: WorkerExit) -> None:
        """Somebody who watched over the process of a session says how it ended."""
        self.cleanup.add_report(report)
        session = self.by_token.get(report.session)
        if session is not None:
            self._loop.call_later(_LINGER_S, self._on_client_exit, session)

    def _on_client_exit(self, session: Session) -> None:
        """The process of a session has ended."""
        if not session.ended:
            self._remove(session)
            self.cleanup.spawn(self.cleanup.after_exit(session))
            self._notify_if_empty()

    def _on_grace_expired(self, session: Session) -> None:
        """A client has been away for too long."""
        if not session.ended:
            self._remove(session)
            self.cleanup.spawn(self.cleanup.after_timeout(session, self._grace_s))
            self._notify_if_empty()

    def _remove(self, session: Session) -> None:
        if session.address is not None:
            self.by_address.pop(session.address, None)
            self.connections.release(session.address)
        if self.by_token.get(session.token) is session:
            del self.by_token[session.token]
        self._recovered.forget(session)
        self._stop_timer(session)
        self._unwatch(session)
        session.end()

    async def close_session(self, session: Session) -> None:
        """A client leaves in order: everything goes back."""
        address = session.address
        self._remove(session)
        self._closing += 1
        try:
            await self.cleanup.release(session, list(session.leases))
            await self._engine.arun(moves.Change([CloseSession(session.id)]))
        finally:
            self._closing -= 1
            self._notify_if_empty(clean=True)
        session.address = address  # for the last answer

    def _notify_if_empty(self, *, clean: bool = False) -> None:
        if not (self.by_token or self.opening or self._closing):
            self._on_empty(clean)

    def schedule_lease_check(self) -> None:
        """Tell clients of leases that ended without them. Goes on while there are leases."""
        if not self._check_scheduled:
            self._check_scheduled = True
            self._loop.call_later(_LEASE_CHECK_S, self._check_leases)

    def _check_leases(self) -> None:
        self._check_scheduled = False
        any_held = False
        for session in list(self.by_token.values()):
            lost = session.pop_lost()
            if lost and session.address is not None:
                session.enqueue(protocol.LeasesLost(lost), 16 * len(lost))
                self._flush(session)
            any_held = any_held or session.holds_leases
        if any_held:
            self.schedule_lease_check()


def _format_versions(versions: Sequence[int]) -> str:
    return " and ".join(map(str, versions[:8])) or "none"


def _slot_count(table_path: str | None) -> int:
    """Return how many places a file of marks has."""
    if table_path is None:
        return 0
    try:
        return len(read_slots(table_path))
    except OSError as error:
        _log.warning("the marks %s cannot be read: %s", table_path, error)
        return 0


def _table_owner(table_path: str | None) -> int | None:
    """Return the process that holds a file of marks; None if that is not known."""
    if table_path is None:
        return None
    try:
        return owner_pid(table_path) or None
    except OSError:
        return None


def _owner_is_alive(table_path: str) -> bool:
    """Whether the client of these marks is there; no, if that cannot be found out."""
    try:
        return is_alive(table_path)
    except OSError as error:
        _log.warning("the marks %s cannot be looked at: %s", table_path, error)
        return False
