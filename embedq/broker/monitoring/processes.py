"""The host's registry of running application processes, with their consumers and listeners."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from embedq.support.locks import new_lock

#: Seconds between the reports of a client.
REPORT_INTERVAL_S: Final = 2.0
#: A client that has not reported for this many seconds is no longer listed.
REPORT_TTL_S: Final = 7.0
#: How many running messages are listed per process.
LISTED_MAX: Final = 100
#: The close causes in the listener metrics. Any further cause counts as "other".
_CLOSE_CAUSES: Final = (
    *("end", "reset", "protocol", "refused", "tls", "server", "drain", "defect", "replaced"),
    *("idle", "login_timeout", "frame_timeout", "stalled", "too_slow", "no_pong", "held_too_long"),
)


class StuckCall(msgspec.Struct, frozen=True):
    """A handler call that was abandoned but has not returned. `job` is None for a message.

    `kept` has the seqs of its messages that stay leased, so that they keep their keys.
    """

    seq: int
    job: str | None
    attempt: int
    started: int
    kept: tuple[int, ...] = ()


class ConsumerInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One consumer. `pool` is "thread", "async" or "process"; `pids` are its worker processes.

    `jobs` names the jobs whose default queue this is. It is None for a consumer that runs no
    jobs. `calls` has the seq and pid of up to `LISTED_MAX` running jobs. It reveals those that
    continue after their cancellation.

    `stuck_calls` has up to `LISTED_MAX` of the `stuck` calls. `failed_workers` counts the worker
    processes whose latest start has failed, and `start_error` is the redacted error of one of
    them.
    """

    name: str
    queue: str
    group: str
    pool: str
    concurrency: int
    running: int
    stuck: int
    pids: tuple[int, ...] = ()
    jobs: tuple[str, ...] | None = None
    calls: tuple[tuple[int, int], ...] = ()
    stuck_calls: tuple[StuckCall, ...] = ()
    failed_workers: int = 0
    start_error: str = ""


class ListenerInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One network listener, with its open connections and its totals since it started."""

    url: str
    connections: int
    accepted: int
    refused: int
    bytes_in: int
    bytes_out: int
    #: `refused` includes these.
    failed_logins: int = 0
    closed: dict[str, int] = {}

    @property
    def protocol(self) -> str:
        """The URL's scheme, which is the same for TCP and Unix sockets."""
        return self.url.partition(":")[0].removesuffix("+unix")

    def counts(self) -> dict[tuple[str, ...], int]:
        """Return the totals by counter name and label values, which are part of the IPC format."""
        closed = {cause: self.closed.get(cause, 0) for cause in _CLOSE_CAUSES}
        closed["other"] = sum(self.closed.values()) - sum(closed.values())
        return {
            ("accepted", self.protocol): self.accepted,
            ("refused", self.protocol): self.refused - self.failed_logins,
            ("failed_logins", self.protocol): self.failed_logins,
            ("received_bytes", self.protocol): self.bytes_in,
            ("sent_bytes", self.protocol): self.bytes_out,
            **{("closed", self.protocol, cause): n for cause, n in closed.items()},
        }


class ProcessInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One running broker. The field names are part of the IPC format."""

    pid: int
    hostname: str
    program: str
    version: str
    started_ms: int
    consumers: tuple[ConsumerInfo, ...] = ()
    listeners: tuple[ListenerInfo, ...] = ()
    #: The session of a client. It is 0 in the host.
    session: int = 0
    #: How the process reaches the host.
    route: str = ""
    #: The process has consumers and can become the host of a PostgreSQL store.
    wants_lock: bool = False
    #: How long its interpreter has not responded. The host sets it, and keeps the last report.
    unresponsive_s: int = 0

    def serves(self, protocol: str) -> bool:
        """Return whether the process has a listener for a protocol."""
        return any(each.url.startswith(protocol) for each in self.listeners)


class ClientSession(Protocol):
    """A session of the IPC server. `supervisor` is the token of a worker process's parent."""

    id: int
    name: str
    pid: int
    token: bytes
    supervisor: bytes | None
    silent_s: int
    is_unresponsive: bool

    @property
    def is_connected(self) -> bool:
        """Whether the client's connection is open."""


class ProcessRegistry:
    """Keeps the latest report of each client in memory. Thread-safe."""

    def __init__(self, monotonic: Callable[[], float], started_ms: int) -> None:
        self._monotonic = monotonic
        self._lock = new_lock()
        self._reports: dict[str, tuple[float, ProcessInfo]] = {}
        self._listener_totals: Counter[tuple[str, ...]] = Counter()
        #: The listener counts of each reporter that must not be added again.
        self._counted: dict[str, Counter[tuple[str, ...]]] = {}
        #: A client that started before this time may have been counted, here or by another host.
        self._counted_before_ms = started_ms
        #: Describes the host's own broker on demand, so that the host needs no reporting thread.
        self.describe_host: Callable[[], ProcessInfo] | None = None
        #: Replaced by the IPC server.
        self.client_sessions: Callable[[], Sequence[ClientSession]] = tuple
        #: Called with each report, once it is stored.
        self.on_report: Callable[[ProcessInfo], object] = lambda _: None

    def report(self, key: str, info: ProcessInfo | None) -> None:
        """Replace the report stored under `key`, or remove it if `info` is None."""
        with self._lock:
            self._expire()
            if info is None:
                self._reports.pop(key, None)
                self._counted.pop(key, None)
            else:
                self._count(key, info, is_new=info.started_ms >= self._counted_before_ms)
                self._reports[key] = (self._monotonic() + REPORT_TTL_S, info)
        if info is not None:
            self.on_report(info)

    def processes(self) -> list[ProcessInfo]:
        """Return the host's own broker, if it is running, and then the connected clients."""
        with self._lock:
            self._expire()
            reports = [info for _, info in self._reports.values()]
        connected = [each for each in self.client_sessions() if each.is_connected]
        sessions = {each.id for each in connected}
        clients = [report for report in reports if report.session in sessions]
        for each in connected:
            if each.is_unresponsive:
                last = next((r for r in clients if r.session == each.id), None)
                clients = [r for r in clients if r is not last]
                info = last or unreported(each.name, each.pid)
                clients.append(replace(info, session=each.id, unresponsive_s=each.silent_s))
        describe = self.describe_host
        return clients if describe is None else [describe(), *clients]

    def listener_totals(self) -> list[tuple[tuple[str, ...], int]]:
        """Return the sums of `ListenerInfo.counts` since the host started. They never decrease."""
        host = None if (describe := self.describe_host) is None else describe()
        with self._lock:
            if host is not None:
                self._count("", host, is_new=True)
            return list(self._listener_totals.items())

    def _count(self, key: str, info: ProcessInfo, *, is_new: bool) -> None:
        counts: Counter[tuple[str, ...]] = Counter()
        for listener in info.listeners:
            counts.update(listener.counts())
        counted = self._counted.setdefault(key, Counter() if is_new else counts)
        for name, n in counts.items():
            self._listener_totals[name] += max(0, n - counted[name])
        counted |= counts  # the maximum, because a listener's counts are read without a lock

    def _expire(self) -> None:
        now = self._monotonic()
        kept = {each.id for each in self.client_sessions() if each.is_unresponsive}
        for key, (expires, info) in list(self._reports.items()):
            if expires <= now and info.session not in kept:
                del self._reports[key], self._counted[key]
                self._counted_before_ms = max(self._counted_before_ms, info.started_ms + 1)


def unreported(name: str, pid: int) -> ProcessInfo:
    """Describe a process that calls `get`, or that has not reported to this host yet."""
    return ProcessInfo(pid=pid, hostname="", program=name, version="", started_ms=0)
