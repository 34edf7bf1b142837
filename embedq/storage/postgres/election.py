"""The host's advisory lock, and the row in which it publishes its address.

The lock belongs to the host's server session, so it is released when that session ends. The server
ends the session of a host that is silent for `SILENCE_S`. That timeout does not apply while a
message is only partly transferred, so the processes that look for the host also end the session.
A host that is only transferring slowly prevents that with a second session; see `Heartbeat`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Final, NamedTuple
from zlib import crc32

from embedq.errors import EmbedqError, StoreInUse
from embedq.limits import LIMITS, Limits
from embedq.storage import vacancy
from embedq.storage.database import ServerError, translate_server_errors
from embedq.storage.postgres.connection import PostgresConnection, PostgresCursor
from embedq.storage.postgres.driver import SILENCE_S
from embedq.storage.schema import APPLICATION_ID

_HEARTBEAT_S: Final = 1.0
#: After a call of this length, the host opens a second session, which times out as quickly.
_LONG_CALL_MS: Final = 3_000
#: The first key of that session's lock. The second is the server process of the host's lock.
_RUNNING_CLASS: Final = APPLICATION_ID + 1
#: The first key of the lock that a worker holds while its sidecar starts, and its time limit.
_RESERVATION_CLASS: Final = APPLICATION_ID + 2
_RESERVATION_S = 15
#: The settings of the session that holds the lock.
_HOST_SETTINGS: Final = {
    "idle_session_timeout": f"{SILENCE_S}s",
    "idle_in_transaction_session_timeout": f"{SILENCE_S}s",
    "tcp_user_timeout": f"{SILENCE_S}s",
}
#: How often the server checks for a lost host during a statement. Windows does not support that.
_CONNECTION_CHECK: Final = "1s"
#: For how many milliseconds a session has waited for its client. Only the same role can see that.
_SILENT_MS: Final = """CASE WHEN wait_event_type='Client' THEN CAST(
  extract(epoch FROM clock_timestamp()-greatest(state_change,query_start))*1000 AS BIGINT) END"""
#: The session that holds the lock, and that time, unless a second session says that the host runs.
_HOLDER: Final = f"""
SELECT l.pid, (
  SELECT {_SILENT_MS} FROM pg_stat_get_activity(l.pid) WHERE NOT EXISTS (
    SELECT FROM pg_locks WHERE locktype='advisory' AND objsubid=2 AND database=l.database
    AND CAST(classid AS BIGINT)={_RUNNING_CLASS} AND CAST(objid AS BIGINT)=l.pid))
FROM pg_locks l WHERE locktype='advisory' AND granted AND objsubid=2
AND CAST(classid AS BIGINT)=? AND CAST(objid AS BIGINT)=?
AND database=(SELECT oid FROM pg_database WHERE datname=current_database())
"""
_PUBLISHED: Final = """
SELECT (SELECT value FROM meta WHERE key='epoch'),pid,machine,endpoint,socket,public_key,
  client_secret,format,backend
FROM host WHERE backend=?
"""
_OTHER_RELEASE: Final = """
SELECT 1 FROM host
WHERE backend IS NOT NULL AND NOT EXISTS (SELECT FROM meta WHERE key='release' AND value=?)
"""
#: A session that has waited this long for the rest of a message is ended by `current_host`.
_STUCK_MS: Final = (SILENCE_S + 1) * 1000
#: The host's session must exist and must not be stuck. A pooler can keep it without the lock.
_WATCH: Final = f"""
SELECT {{}} FROM pg_stat_get_activity(CAST(? AS INTEGER))
WHERE CASE WHEN pg_try_advisory_xact_lock_shared(CAST(? AS INTEGER),CAST(? AS INTEGER)) THEN FALSE
  WHEN {_SILENT_MS}>{_STUCK_MS}
  THEN NOT pg_try_advisory_xact_lock({_RUNNING_CLASS},pid) ELSE TRUE END
"""
#: Whether the last host's session exists, and how many connections this role could still open.
VACANCY: Final = """
SELECT EXISTS (SELECT FROM host,pg_stat_get_activity(CAST(backend AS INTEGER))),least(
  CAST(current_setting('max_connections') AS INTEGER)-count(*)
    -CAST(current_setting('superuser_reserved_connections') AS INTEGER)
    -coalesce(CAST(current_setting('reserved_connections',TRUE) AS INTEGER),0),
  nullif(min(rolconnlimit),-1)-count(*) FILTER (WHERE usesysid=r.oid),
  nullif(min(datconnlimit),-1)-count(*) FILTER (WHERE datid=d.oid))
FROM pg_roles r,pg_database d,pg_stat_get_activity(NULL)
WHERE rolname=session_user AND datname=current_database() AND datid IS NOT NULL
"""


class PublishedHost(NamedTuple):
    """The holder of the lock. `endpoint` is empty while it starts or stops, or is not a host."""

    silent_s: float
    epoch: int = 0
    pid: int | None = None
    machine: str = ""
    endpoint: str = ""
    socket: str = ""
    public_key: bytes = b""
    client_secret: bytes = b""
    #: The format of the schema, which is also that of the host's release.
    format: int = 0
    #: The server process of the session that holds the lock.
    backend: int = 0

    @property
    def name(self) -> str:
        """The process and its machine, for messages."""
        return "another process" if self.pid is None else f"process {self.pid} on {self.machine}"

    def __repr__(self) -> str:
        return f"<host: {self.name}>"


class Heartbeat:
    """Calls `beat` every second, so that the session with the lock does not time out.

    `beat` needs `mutex`. While a long call holds that, the server cannot tell a slow transfer from
    a frozen host, so a second session holds a lock that refers to the session of `db`.
    """

    def __init__(
        self,
        db: PostgresConnection,
        mutex: threading.Lock | threading.RLock,
        beat: Callable[[], object],
    ) -> None:
        self._beat = beat
        self._mutex = mutex
        self._url = db.url
        self._backend: int = db.execute("SELECT pg_backend_pid()").fetchone()[0]
        self._is_reporting = False
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="embedq-lock", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def _run(self) -> None:
        while not self._stopping.wait(_HEARTBEAT_S):
            if self._mutex.acquire(timeout=_LONG_CALL_MS / 1000):
                self._mutex.release()
                self._beat()
            else:
                self._is_reporting = True
                with suppress(EmbedqError, ServerError):
                    self._report_running()
                self._is_reporting = False

    def _report_running(self) -> None:
        settings = {"idle_session_timeout": f"{_LONG_CALL_MS}ms"}
        query = "SELECT pg_advisory_lock_shared(CAST(? AS INTEGER),CAST(? AS INTEGER))"
        with closing(PostgresConnection(self._url, settings)) as db:
            while not self._stopping.is_set():
                db.execute(query, (_RUNNING_CLASS, self._backend)).fetchone()
                if self._mutex.acquire(timeout=_HEARTBEAT_S):
                    self._mutex.release()
                    return

    def stop(self) -> None:
        """End the thread, and wait for it if it can be in `beat` and is not the caller."""
        self._stopping.set()
        can_join = self._thread.is_alive() and self._thread is not threading.current_thread()
        if can_join and not self._is_reporting:
            self._thread.join()


def _lock_key(db: PostgresConnection) -> tuple[int, int]:
    return APPLICATION_ID, crc32(db.schema.encode()) >> 1


def acquire(url: str, limits: Limits = LIMITS, *, writes: bool = True) -> PostgresConnection:
    """Return a new connection that holds the lock. Raises StoreInUse if the lock is held."""
    timeout = {"lock_timeout": f"{limits.busy_timeout_s * 1000:.0f}"}
    db = PostgresConnection(url, _HOST_SETTINGS | timeout, writes=writes)
    query = "SELECT pg_try_advisory_lock(CAST(? AS INTEGER),CAST(? AS INTEGER))"
    try:
        with suppress(ServerError):
            setting = ("client_connection_check_interval", _CONNECTION_CHECK)
            db.execute("SELECT set_config(?,?,FALSE)", setting).fetchone()
        if _may_compete(db) and db.execute(query, _lock_key(db)).fetchone()[0]:
            return db
        host = current_host(db) or PublishedHost(0)
    except BaseException:
        db.close()
        raise
    db.close()
    raise StoreInUse(f"database {db.url} is in use by {host.name}")


def _may_compete(db: PostgresConnection) -> bool:
    """Return whether to try the lock. After a host of another release, see `vacancy`."""
    try:
        if not db.execute("SELECT to_regclass('host') IS NOT NULL").fetchone()[0]:
            return True
        other = db.execute(_OTHER_RELEASE, (vacancy.release_number(),)).fetchone()
    except ServerError:  # opening the schema reports the cause
        return True
    return other is None or vacancy.stays_vacant(lambda: current_host(db), vacancy.POSTGRES_S)


@contextmanager
def reserve(url: str) -> Iterator[None]:
    """Make waiting processes leave the lock to this one. Raises StoreInUse if it is too late."""
    settings = {"idle_session_timeout": f"{_RESERVATION_S}s"}
    query = "SELECT pg_try_advisory_lock(CAST(? AS INTEGER),CAST(? AS INTEGER))"
    with translate_server_errors(), closing(PostgresConnection(url, settings, writes=True)) as db:
        is_first = db.execute(query, (_RESERVATION_CLASS, _lock_key(db)[1])).fetchone()[0]
        if not is_first or current_host(db) is not None:
            raise StoreInUse(f"database {db.url} already has a host, or one is starting")
        yield


def is_reserved(db: PostgresConnection) -> bool:
    """Return whether another process is in `reserve`."""
    query = "SELECT pg_try_advisory_xact_lock_shared(CAST(? AS INTEGER),CAST(? AS INTEGER))"
    return not db.execute(query, (_RESERVATION_CLASS, _lock_key(db)[1])).fetchone()[0]


def release(db: PostgresConnection) -> None:
    """Release the lock. Closing the connection does that too, but does not wait for it."""
    query = "SELECT pg_advisory_unlock(CAST(? AS INTEGER),CAST(? AS INTEGER))"
    db.execute(query, _lock_key(db)).fetchone()


def current_host(db: PostgresConnection) -> PublishedHost | None:
    """Return the holder of the lock, or None."""
    backend, silent_ms = db.execute(_HOLDER, _lock_key(db)).fetchone() or (None, None)
    if backend is None:
        return None
    silent_s = (silent_ms or 0) / 1000
    if (silent_ms or 0) > _STUCK_MS and not db.in_transaction:
        with suppress(ServerError):  # this role may lack the privilege
            db.execute("SELECT pg_terminate_backend(CAST(? AS INTEGER))", (backend,)).fetchone()
    # A qualified name raises an error if this role cannot use the schema.
    if not db.execute("SELECT to_regclass(?) IS NOT NULL", (f'"{db.schema}".host',)).fetchone()[0]:
        return PublishedHost(silent_s)
    return PublishedHost(silent_s, *db.execute(_PUBLISHED, (backend,)).fetchone() or ())


def watch_host(db: PostgresConnection, backend: int, endpoint: str | None) -> PostgresCursor:
    """Queue a query for the TCP endpoint of a host. It has no row once that host has ended.

    If the `endpoint` is known, the query reads no table, so that a table lock does not block it.
    """
    if endpoint is None:
        return db.execute(_WATCH.format("(SELECT endpoint FROM host)"), (backend, *_lock_key(db)))
    return db.execute(_WATCH.format("?"), (endpoint, backend, *_lock_key(db)))


def find_host(url: str, *, writes: bool = False) -> PublishedHost | None:
    """Like `current_host`, on a new connection. Raises EmbedqError."""
    with translate_server_errors(), closing(PostgresConnection(url, writes=writes)) as db:
        return current_host(db)
