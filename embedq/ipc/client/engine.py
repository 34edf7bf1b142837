"""The events of a client: its own, and those of the host that somebody here listens to.

Knows: which names the host must be asked for, that the host has logged and counted its own.
Does not know: sockets, why events happen.
"""

from __future__ import annotations

import os
import socket
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar, cast

import msgspec

from embedq.broker.endings import DONE, Ending, Released
from embedq.broker.intake import check_batch, row_of, too_large
from embedq.broker.leases import Lease
from embedq.broker.port import Exchanged, Pairs
from embedq.broker.waiting import Waiter
from embedq.catalogue import CATALOGUE
from embedq.clock import Clock, SystemClock
from embedq.errors import GroupNotFound, StaleLease, StoreBusy, StoreFailed
from embedq.events import Events, Listener, Notice
from embedq.ids import MessageIds
from embedq.ipc import protocol
from embedq.ipc.client.connection import (
    TICK_S,
    BuildRequest,
    Connection,
    PendingRequest,
    result_of,
)
from embedq.ipc.client.handles import HeldLeases, RemoteGroup, RemoteLease, RemoteQueue
from embedq.ipc.keys import ClientKeys
from embedq.ipc.progress import Progress, ProgressTable
from embedq.ipc.protocol import (
    REQUIRED_DESCRIPTORS,
    WORKER_DIED,
    LeaseToken,
    SettleAndClaim,
    WorkerExit,
    disposition_to_wire,
    error_from_wire,
)
from embedq.ipc.rpc import OnProgress, admin_proxy, encode_arguments
from embedq.ipc.runtime_dir import HostInfo, create_runtime_dir, find_host, resolve_runtime_dir
from embedq.limits import LIMITS, Limits
from embedq.message import Draft, Receipt
from embedq.storage import descriptors

if TYPE_CHECKING:
    import asyncio

    from embedq.broker.awaiting import Bridge
    from embedq.broker.office import Office
    from embedq.broker.port import Pairs
    from embedq.broker.redaction import Redact
    from embedq.ipc.client.connection import Connection
#: Seconds between two ticks of a process in which nobody has a message.
_IDLE_TICK_S: Final = 5.0
T = TypeVar("T")


class RemoteEvents(Events):
    """The hub of a client. `ask(names)` asks the host for the events of these names only."""

    def __init__(self, clock: Clock, subscribe: Callable[[list[str]], object]) -> None:
        super().__init__(clock)
        self._subscribe = subscribe

    @property
    def names(self) -> list[str]:
        """The events that somebody listens to."""
        return sorted(self._listeners)

    def on(self, name: str, listener: Listener, *, queue: str | None = None) -> Callable[[], None]:
        """Call `listener(notice)` for events here and at the host; see Events.on."""
        remove_listener = super().on(name, listener, queue=queue)
        self._subscribe(self.names)

        def unsubscribe() -> None:
            remove_listener()
            self._subscribe(self.names)

        return unsubscribe

    def forward(self, notice: Notice) -> None:
        """Pass on an event of the host. One that is not known here comes from a newer version."""
        if notice.name in CATALOGUE and notice.name in self._listeners:
            self._enqueue(_HostNotice(*notice))

    def _log_event(self, notice: Notice) -> None:
        if not isinstance(notice, _HostNotice):
            super()._log_event(notice)


class _HostNotice(Notice):
    """An event of the host: it was logged there."""


class PendingReleases:
    """What a client gives back without anybody waiting. Safe to use from any thread."""

    def __init__(self, connection: Connection, held_leases: HeldLeases) -> None:
        self._connection = connection
        self._held_leases = held_leases
        self._failed: deque[list[protocol.WireDisposition]] = deque()

    def abandon(self, submitted: Sequence[PendingRequest], pairs: Pairs) -> None:
        """Nobody waits for an exchange any more: what it brings goes back, costing no attempt.

        `box`: the request, if it was made. One that failed has changed nothing.
        """

        def release(completed: PendingRequest) -> None:
            if self._connection.closed or not isinstance(
                completed.response, protocol.SettleAndClaimResult
            ):
                return  # who has left has given everything back
            self._held_leases.drop(lease for lease, _ in pairs)
            leases = completed.response.leases
            if leases:
                self._held_leases.drop_counters(
                    lease.counter for lease in leases
                )  # if they were entered
                group = cast("protocol.SettleAndClaim", completed.frame).group
                self._send(
                    [
                        protocol.WireDisposition(
                            group, lease.message.seq, lease.counter, protocol.RELEASE_CODE
                        )
                        for lease in leases
                    ]
                )

        for pending in submitted:
            if self._connection.replace_callback(pending, release):
                self._connection.cancel(pending.n)

    def _send(self, dispositions: list[protocol.WireDisposition]) -> None:
        self._connection.send(
            lambda n, seen: SettleAndClaim(n, dispositions, seen=seen), self._on_response
        )

    def _on_response(self, pending: PendingRequest) -> None:
        response = pending.response
        if isinstance(response, protocol.ErrorResponse) and error_from_wire(response).retryable:
            self._failed.append(cast("protocol.SettleAndClaim", pending.frame).endings)

    @property
    def has_failed(self) -> bool:
        """Whether there is something that the host could not store."""
        return bool(self._failed)

    def retry(self) -> None:
        """Give back what the host could not store. Called now and then on the link's thread."""
        for _ in range(len(self._failed)):
            self._send(self._failed.popleft())


class Fetch:
    """Messages that are on their way while their consumer handles those before them.

    `pairs`: the deliveries that the same request settles.
    """

    __slots__ = ("_done", "_collect", "limit", "pairs")

    def __init__(
        self, pairs: list[tuple[Lease, Ending]], limit: int, collect: Callable[[], Exchanged]
    ) -> None:
        self.pairs = pairs
        self.limit = limit
        self._collect = collect
        self._done = threading.Lock()
        self._done.acquire()

    def on_response(self, _asked: PendingRequest) -> None:
        """Let `result` return. Called by the link."""
        self._done.release()

    most = property(lambda self: self.limit)  # TEMP-ALIAS most -> limit

    def result(self) -> list[Lease]:
        """Wait for the host's answer and return the new leases. Once. Raises as `settle_and_claim`."""
        self._done.acquire()
        return self._collect().leases


class RemoteEngine:
    """The desk of a host, from another process. `open` connects, `close` leaves in order.

    `path`: the database, or with `keys` the address of a host on another machine. `find`: where
    the host is (default: what the lock file of the database says). `session`: 16 bytes that name
    this one. `boss`: the session of the process that watches over this one.
    `patience_s`: how long calls wait for a host before they fail with NoHost; None: for ever.
    `on_missing` is called again and again while there is no host; it must not wait.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        keys: ClientKeys | None = None,
        find: Callable[[], HostInfo | None] | None = None,
        name: str = "",
        session: bytes | None = None,
        supervisor: bytes | None = None,
        host_timeout: float | None = 5.0,
        on_missing: Callable[[], object] = lambda: None,
        clock: Clock | None = None,
        limits: Limits = LIMITS,
        boss: bytes | None = None,  # TEMP-ALIAS
        patience_s: float | None = -1,  # TEMP-ALIAS
    ) -> None:
        supervisor = supervisor or boss  # TEMP-ALIAS
        host_timeout = host_timeout if patience_s == -1 else patience_s  # TEMP-ALIAS
        # A text, as Desk.path; an address stays as it is.
        self.path = os.path.abspath(path) if keys is None else os.fspath(path)  # noqa: PTH100
        self.keys = keys
        self.clock = clock or SystemClock()
        self.monotonic = self.clock.monotonic
        self.limits = limits
        self.queues: dict[str, RemoteQueue] = {}
        self.redact: Redact | None = None
        self.token = session or os.urandom(16)
        self.session = 0
        self.listener_session = 0
        self.listeners = 0  # TEMP-ALIAS listeners -> listener_session
        #: Set when an internal thread of this process has failed; see `abort`.
        self.failure: StoreFailed | None = None
        suffix = "" if keys is None else f"@{socket.gethostname()}"
        self._find_host = find or self._default_host
        self._name = name or f"client-{os.getpid()}{suffix}"
        self._supervisor = supervisor
        self._epoch = 0
        self._clock_offset_ms = 0
        self._progress: ProgressTable | None = None
        #: Held while leases get new names, and while what became of one is noted under its name.
        self._progress_lock = threading.Lock()
        self._connection = Connection(
            self._find,
            self._hello,
            host_timeout=host_timeout,
            max_bytes=limits.batch_bytes + protocol.OVERHEAD,
            clock=self.clock,
            on_welcome=self._on_welcome,
            on_push=self._on_push,
            on_tick=self._on_tick,
            on_missing=on_missing,
            on_failure=self._on_failure,
        )
        self.held_leases = HeldLeases()
        self._releases = PendingReleases(self._connection, self.held_leases)
        self._waits: dict[Waiter, int] = {}
        self._waits_lock = threading.Lock()
        self.events = RemoteEvents(self.clock, self._subscribe)
        self.admin: Office = admin_proxy(self._invoke)
        self.office = self.admin  # TEMP-ALIAS office -> admin

    def open(self, timeout: float | None = None) -> None:
        """Connect. Raises NoHost, or why the host refused; InsecurePermissions, StoreFailed.

        A host on another machine cannot read marks: for it all that was handed over has started.
        """
        if self.keys is None:
            self._progress = ProgressTable.create(
                create_runtime_dir(resolve_runtime_dir(self.path)), self.token
            )
        try:
            self._check_descriptors()
            welcome = self._connection.start(timeout)
        except BaseException:
            self.close()
            raise
        self.ids = MessageIds(welcome.key)

    def _find(self) -> HostInfo | None:
        self._check_descriptors()
        return self._find_host()

    def _check_descriptors(self) -> None:
        """Raise StoreBusy where libzmq could not open what it needs: it would end the process."""
        if not descriptors.are_free(REQUIRED_DESCRIPTORS):
            raise StoreBusy(
                f"{self.path}: fewer than {REQUIRED_DESCRIPTORS} file descriptors are free, as a connection to "
                "the host needs",
                hint=descriptors.HINT,
            )

    def _default_host(self) -> HostInfo | None:
        return (
            find_host(self.path) if self.keys is None else HostInfo(None, 0, self.path, self.keys)
        )

    def _hello(self) -> protocol.Hello:
        return protocol.Hello(
            versions=list(protocol.VERSIONS),
            session=self.token,
            name=self._name,
            pid=os.getpid(),
            epoch=self._epoch,
            held=self.held_leases.present(),
            marks=None if self._progress is None else str(self._progress.path),
            boss=self._supervisor,
        )

    def _on_welcome(self, welcome: protocol.Welcome) -> None:
        with self._progress_lock:
            self.held_leases.apply_tokens(welcome.tokens)
            if self._progress is not None:
                self._progress.rewrite(welcome.epoch, self.held_leases.progress_words())
        self.session = welcome.session
        if self._epoch not in {0, welcome.epoch}:
            self._resend_max_attempts()
        self._epoch = welcome.epoch
        self._clock_offset_ms = welcome.now_ms - int(self.clock.time() * 1000)
        if self.events.names:
            self._connection.notify(protocol.Subscribe(self.events.names))

    def _resend_max_attempts(self) -> None:
        """Tell a new host what the last one was told and did not store."""
        for queue in self.queues.values():
            for group in queue.groups:
                if group.max_attempts_override is not None:
                    args = encode_arguments(
                        "bound_attempts", queue.name, group.name, group.max_attempts_override
                    )
                    self._connection.send(_call("bound_attempts", args), _ignore_response)

    def _on_push(self, response: protocol.Response) -> None:
        if isinstance(response, protocol.Event):
            self.events.forward(Notice(response.name, response.at, response.fields))
        elif isinstance(response, protocol.LeasesLost):
            self.held_leases.drop_counters(response.counters)

    def _subscribe(self, names: list[str]) -> None:
        if not self._connection.closed:
            self._connection.notify(protocol.Subscribe(names))

    def _on_tick(self) -> float:
        """See who holds leases and is gone; return in how many seconds again."""
        self._releases.retry()
        for lease in self.held_leases.pop_abandoned():
            self._stop_renewal_at_host(lease)
        return TICK_S if self.held_leases.any_unfinished else _IDLE_TICK_S

    def _invoke(
        self,
        method: str,
        args: bytes,
        idempotent: bool,  # noqa: FBT001
        progress: OnProgress | None,
    ) -> bytes:
        response = self._connection.request(
            _call(method, args), idempotent=idempotent, progress=progress
        )
        return bytes(cast("protocol.CallResult", response).value)

    def started(self, *leases: Lease) -> None:
        """Note that handlers get these messages now: what was not started costs nothing (P5)."""
        table = self._progress
        for lease in leases:
            if isinstance(lease, RemoteLease) and table is not None:
                with self._progress_lock:
                    lease.progress = Progress.LISTENER if lease.for_listener else Progress.STARTED
                    table.start(lease.slot, lease.counter, for_listener=lease.for_listener)

    def ended(self, pairs: Pairs) -> None:
        """Note how handlers have ended, before that is sent: a kill in between loses nothing."""
        table = self._progress
        for lease, disposition in pairs:
            if not isinstance(lease, RemoteLease) or table is None:
                continue
            with self._progress_lock:
                owns_slot = table.belongs_to(lease.slot, lease.counter)
                if isinstance(disposition, Released):
                    lease.progress = None
                    if owns_slot:
                        table.clear(lease.slot)
                    continue
                progress = Progress.DONE if disposition is DONE else Progress.FAILED
                lease.progress = progress
                if owns_slot:
                    table.end(lease.slot, lease.counter, progress)

    def now_ms(self) -> int:
        """Return the host's wall clock in milliseconds."""
        return int(self.clock.time() * 1000) + self._clock_offset_ms

    @property
    def host_pid(self) -> int | None:
        """The process that is the host now; None while there is none."""
        welcome = self._connection.welcome
        return None if welcome is None else welcome.pid

    @property
    def version(self) -> int:
        """The version of the wire that is spoken with the host; 0 while there is none."""
        welcome = self._connection.welcome
        return 0 if welcome is None else welcome.version

    def declare(self, name: str, changes: Mapping[str, object]) -> RemoteQueue:
        """Create a queue, or change what is said about it."""
        info = self.admin.declare(name, dict(changes))
        known = self.queues.get(name)
        if known is None:
            known = self.queues[name] = RemoteQueue(info)
        else:
            known.update(info)
        return known

    def existing_queue(self, name: str) -> RemoteQueue:
        """Return a queue that exists, as it is now. Raises QueueNotFound."""
        info = self.admin.info(name)
        known = self.queues.setdefault(name, RemoteQueue(info))
        known.update(info)
        return known

    def group(self, queue: RemoteQueue, name: str = "default", start: str = "auto") -> RemoteGroup:
        """Return a group, creating it if need be."""
        return queue.add_group(self.admin.group(queue.name, name, start))

    def existing_group(self, queue: RemoteQueue, name: str) -> RemoteGroup:
        """Return a group that exists. Raises GroupNotFound."""
        queue.update(self.admin.info(queue.name))
        for known in queue.groups:
            if known.name == name:
                return known
        raise GroupNotFound(f"queue {queue.name!r} has no group {name!r}")

    def report_death(self, report: WorkerExit) -> None:
        """Tell the host how a worker of this process ended. Nobody waits for that."""
        self._connection.send(_call(WORKER_DIED, msgspec.msgpack.encode(report)), _ignore_response)

    def set_max_attempts(self, group: RemoteGroup, limit: int) -> None:
        """Bound the attempts of messages of a group that do not say; 0 is endless."""
        group.max_attempts_override = limit
        self.admin.bound_attempts(group.queue.name, group.name, limit)

    bound_attempts = set_max_attempts  # TEMP-ALIAS bound_attempts -> set_max_attempts

    def put(self, queue: RemoteQueue, body: bytes, kind: int = 0) -> int:
        """Store one message that has nothing but a body; return its seq once it is durable."""
        return self._request(self._build_put(queue, [body], kind), _first_seq)

    def put_many(self, queue: RemoteQueue, bodies: Sequence[bytes], kind: int = 0) -> range:
        """Store messages in one transaction, in this order; return their seqs."""
        if not bodies:
            return range(0)
        first = self._request(self._build_put(queue, list(bodies), kind), _first_seq)
        return range(first, first + len(bodies))

    async def aput(self, queue: RemoteQueue, body: bytes, kind: int = 0) -> int:
        """Do the same as `put`, from a coroutine."""
        return await self._arequest(self._build_put(queue, [body], kind), _first_seq)

    def put_drafts(
        self, queue: RemoteQueue, drafts: Sequence[Draft], timeout: float | None = None
    ) -> list[Receipt]:
        """Store messages of any kind in one transaction; wait up to `timeout` for room."""
        return self._request(self._build_put_rows(queue, drafts, timeout), self._receipts)

    async def aput_drafts(
        self, queue: RemoteQueue, drafts: Sequence[Draft], timeout: float | None = None
    ) -> list[Receipt]:
        """Do the same as `put_drafts`, from a coroutine."""
        return await self._arequest(self._build_put_rows(queue, drafts, timeout), self._receipts)

    def _build_put(self, queue: RemoteQueue, bodies: list[bytes], kind: int) -> BuildRequest:
        if len(bodies) == 1:
            if len(bodies[0]) > self.limits.body_bytes:
                raise too_large(queue, len(bodies[0]), self.limits)
        else:
            check_batch(queue, list(map(len, bodies)), self.limits)
        return lambda n, seen: protocol.Put(n, queue.id, kind, bodies, seen)

    def _build_put_rows(
        self, queue: RemoteQueue, drafts: Sequence[Draft], timeout: float | None
    ) -> BuildRequest:
        check_batch(queue, [len(draft.body) for draft in drafts], self.limits)
        now = self.now_ms()
        rows = [row_of(draft, now) for draft in drafts]
        return lambda n, seen: protocol.PutRows(n, queue.id, rows, _to_ms(timeout), seen)

    def _request(
        self,
        build: BuildRequest,
        finish: Callable[[PendingRequest], T],
        pairs: Pairs = (),
        waiter: Waiter | None = None,
    ) -> T:
        """Send a request, wait for the response and return `finish(request)`.

        If the caller is interrupted, the request is cancelled and any leases that it obtained are
        released. A put, or the settlement of `pairs`, may still take effect.
        """
        done = threading.Lock()
        done.acquire()
        submitted: list[PendingRequest] = []
        try:
            pending = self._connection.send(
                build, lambda _: done.release(), on_created=submitted.append
            )
            if waiter is not None:
                self._register_waiter(waiter, pending.n)
            done.acquire()
            return finish(pending)
        except BaseException:
            self._releases.abandon(submitted, pairs)
            raise
        finally:
            if waiter is not None:
                with self._waits_lock:
                    self._waits.pop(waiter, None)

    async def _arequest(
        self, build: BuildRequest, finish: Callable[[PendingRequest], T], pairs: Pairs = ()
    ) -> T:
        loop, to_loop = _bridge()
        future: asyncio.Future[None] = loop.create_future()
        submitted: list[PendingRequest] = []
        try:
            pending = self._connection.send(
                build, lambda _: to_loop.answer(future), on_created=submitted.append
            )
            await future
            return finish(pending)
        except BaseException:
            self._releases.abandon(submitted, pairs)
            raise

    def _receipts(self, pending: PendingRequest) -> list[Receipt]:
        result = cast("protocol.PutRowsResult", result_of(pending))
        known = set(result.known)
        return [Receipt(self.ids, seq, n in known) for n, seq in enumerate(result.seqs)]

    def settle_and_claim(
        self,
        group: RemoteGroup,
        pairs: Pairs = (),
        limit: int = 1,
        *,
        lease_s: float | None = None,
        timeout: float | None = 0.0,
        waiter: Waiter | None = None,
        auto_renew: bool = False,
        ahead: bool = False,
    ) -> Exchanged:
        """Settle deliveries and claim the next ones in one request; see Desk.exchange.

        `auto_renew`: the host renews the leases for as long as this process lives. `ahead`: nobody gets
        them yet; `started` will say when.
        """
        pairs = list(pairs)
        if waiter is not None and waiter.cancelled:
            limit = 0
        build = self._build_claim(group, pairs, limit, lease_s, timeout, auto_renew=auto_renew)
        finish = partial(self._finish_claim, group, pairs, ahead=ahead)
        return self._request(build, finish, pairs, waiter)

    def fetch(self, group: RemoteGroup, pairs: Pairs, limit: int) -> Fetch:
        """Begin what `settle_and_claim` does with `auto_renew` and `ahead`, and claim only what is there.

        The caller goes on meanwhile, and must ask for the result.
        """
        pairs = list(pairs)
        submitted: list[PendingRequest] = []
        fetch = Fetch(
            pairs, limit, lambda: self._finish_claim(group, pairs, submitted[0], ahead=True)
        )
        build = self._build_claim(group, pairs, limit, None, 0.0, auto_renew=True)
        self._connection.wait_until_sent(
            self._connection.send(build, fetch.on_response, on_created=submitted.append)
        )
        return fetch

    async def asettle_and_claim(
        self,
        group: RemoteGroup,
        pairs: Pairs = (),
        limit: int = 1,
        *,
        lease_s: float | None = None,
        timeout: float | None = 0.0,
        session: int | None = None,
        auto_renew: bool = False,
    ) -> Exchanged:
        """Do the same as `settle_and_claim`, from a coroutine. Cancelling it loses nothing."""
        pairs = list(pairs)
        for_listener = session == self.listener_session
        build = self._build_claim(
            group, pairs, limit, lease_s, timeout, auto_renew=auto_renew, for_listener=for_listener
        )
        return await self._arequest(build, partial(self._finish_claim, group, pairs), pairs)

    def wait_claim(
        self,
        group: RemoteGroup,
        most: int = 1,
        timeout: float | None = None,
        lease_s: float | None = None,
        *,
        waiter: Waiter | None = None,
    ) -> list[Lease]:
        """Lease up to `most` messages; wait for the first one for `timeout` seconds."""
        done = self.settle_and_claim(
            group, (), most, lease_s=lease_s, timeout=timeout, waiter=waiter
        )
        return done.leases

    async def await_claim(
        self,
        group: RemoteGroup,
        most: int = 1,
        timeout: float | None = None,
        lease_s: float | None = None,
    ) -> list[Lease]:
        """Do the same as `wait_claim`, from a coroutine."""
        done = await self.asettle_and_claim(group, (), most, lease_s=lease_s, timeout=timeout)
        return done.leases

    def settle(self, pairs: Pairs) -> list[Lease]:
        """Settle deliveries of any groups; return those that no longer counted."""
        pairs = list(pairs)
        if not pairs:
            return []
        return self._request(self._build_settle(pairs), partial(self._finish_settle, pairs), pairs)

    async def asettle(self, pairs: Pairs) -> list[Lease]:
        """Do the same as `settle`, from a coroutine."""
        pairs = list(pairs)
        if not pairs:
            return []
        return await self._arequest(
            self._build_settle(pairs), partial(self._finish_settle, pairs), pairs
        )

    def _build_settle(self, pairs: Pairs) -> BuildRequest:
        dispositions = self._encode_dispositions(pairs)
        return lambda n, seen: SettleAndClaim(n, dispositions, seen=seen)

    def _build_claim(
        self,
        group: RemoteGroup,
        pairs: Pairs,
        limit: int,
        lease_s: float | None,
        timeout: float | None,
        *,
        auto_renew: bool,
        for_listener: bool = False,
    ) -> BuildRequest:
        dispositions = self._encode_dispositions(pairs)
        wait_ms, lease_ms = _to_ms(timeout), _to_ms(lease_s)
        return lambda n, seen: SettleAndClaim(
            n, dispositions, group.id, limit, wait_ms, lease_ms, auto_renew, seen, for_listener
        )

    def _encode_dispositions(self, pairs: Pairs) -> list[protocol.WireDisposition]:
        return [
            disposition_to_wire(lease, disposition, self.redact) for lease, disposition in pairs
        ]

    def _finish_claim(
        self, group: RemoteGroup, pairs: Pairs, pending: PendingRequest, *, ahead: bool = False
    ) -> Exchanged:
        response, request = (
            cast("protocol.SettleAndClaimResult", result_of(pending)),
            cast("protocol.SettleAndClaim", pending.frame),
        )
        stale = self._finish_settle(pairs, pending)
        now, for_listener = self.monotonic(), request.outside
        leases = self.held_leases.add(group, response.leases, now, for_listener=for_listener)
        if request.keep:
            self.held_leases.mark_auto_renewed(leases)
        if not ahead:
            self.started(*leases)
        return Exchanged(list(leases), stale)

    def _finish_settle(self, pairs: Pairs, pending: PendingRequest) -> list[Lease]:
        response = cast("protocol.SettleAndClaimResult", result_of(pending))
        leases = [lease for lease, _ in pairs]
        self.held_leases.drop(leases)
        return [leases[position] for position in response.stale]

    def _register_waiter(self, waiter: Waiter, n: int) -> None:
        with self._waits_lock:
            self._waits[waiter] = n
        if waiter.cancelled:  # meanwhile
            self._connection.cancel(n)

    def cancel_wait(self, *waiters: Waiter) -> None:
        """Let waiters wait no more: their claims return at once, now and in future."""
        for waiter in waiters:
            waiter.cancelled = True
            with self._waits_lock:
                n = self._waits.get(waiter)
            if n is not None:
                self._connection.cancel(n)

    def extend(self, lease: Lease, seconds: float) -> None:
        """Let a lease end `seconds` from now instead. Raises StaleLease."""
        if not lease.is_held:
            raise StaleLease(f"{lease!r} no longer counts")
        token = LeaseToken(lease.group.id, lease.seq, lease.counter)
        self._connection.request(lambda n, _: protocol.Extend(n, token, round(seconds * 1000)))
        lease.deadline = self.monotonic() + seconds

    def auto_renew(self, lease: Lease, alive: Callable[[], bool]) -> None:
        """Let the host renew a lease for as long as this process lives and `alive()` says so."""
        if self.held_leases.auto_renew(lease, alive):
            self._connection.notify(protocol.AutoRenew(_token(lease), on=True))

    def stop_auto_renew(self, lease: Lease) -> None:
        """Renew a lease no more: it ends when its time is over."""
        if self.held_leases.stop_auto_renew(lease):
            self._stop_renewal_at_host(lease)

    keep = auto_renew  # TEMP-ALIAS keep -> auto_renew
    unkeep = stop_auto_renew  # TEMP-ALIAS unkeep -> stop_auto_renew

    # ruff: noqa: ANN001, ANN003, ANN201, D102  # TEMP-ALIAS
    def exchange(self, group, pairs=(), most=1, *, keep=False, **options):  # TEMP-ALIAS
        return self.settle_and_claim(group, pairs, most, auto_renew=keep, **options)

    def aexchange(self, group, pairs=(), most=1, *, keep=False, **options):  # TEMP-ALIAS
        return self.asettle_and_claim(group, pairs, most, auto_renew=keep, **options)

    def _stop_renewal_at_host(self, lease: Lease) -> None:
        """Tell the host that nobody needs a lease renewed."""
        self._connection.notify(protocol.AutoRenew(_token(lease), on=False))

    def announce(self) -> None:
        """Tell that this process is connected."""
        self.events.emit("connected", path=self.path, host=self.host_pid, epoch=self._epoch)

    def abort(self, component: str, error: BaseException) -> None:
        """Fail this client because the internal thread `component` cannot continue."""
        self._connection.abort(component, error)

    def _on_failure(self, failure: StoreFailed) -> None:
        self.failure = failure
        self.events.emit("store_failed", path=self.path, code=failure.code, detail=str(failure))

    def record_crashes(self) -> None:
        """Do nothing: the host sees how its clients end."""

    def close(self) -> None:
        """Leave: what this process holds is given back. Safe to call twice.

        Without a host to tell that to, the marks stay: the next one learns from them what is done.
        """
        unreported = self.host_pid is None and bool(self.held_leases)
        self._connection.close()
        self.events.close()
        if self._progress is not None:
            self._progress.close(remove=not unreported)


def _call(method: str, args: bytes) -> BuildRequest:
    return lambda n, _: protocol.Call(n, method, msgspec.Raw(args))


def _ignore_response(_asked: PendingRequest) -> None:
    """Nobody waits for the answer."""


def _bridge() -> tuple[asyncio.AbstractEventLoop, Bridge]:
    from embedq.broker.awaiting import bridge  # noqa: PLC0415  # asyncio only where it is used

    return bridge()


def _first_seq(pending: PendingRequest) -> int:
    return cast("protocol.PutResult", result_of(pending)).first


def _token(lease: Lease) -> LeaseToken:
    return LeaseToken(lease.group.id, lease.seq, lease.counter)


def _to_ms(timeout: float | None) -> int | None:
    return None if timeout is None else max(0, round(timeout * 1000))
