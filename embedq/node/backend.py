"""Lazy opening, closing and reopening of a broker's backend."""

from __future__ import annotations

import gc
import logging
import os
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, ClassVar, TypeAlias, cast

from embedq.access import host_view
from embedq.access.location import Location, locate
from embedq.broker.redaction.redaction import safe_redactor
from embedq.clock import Clock
from embedq.errors import (
    ForkedBroker,
    NotRunning,
    QueueNotFound,
    StorageError,
    UsageError,
    WrongVersion,
    join_hint,
)
from embedq.ipc import same_release
from embedq.limits import Limits, queue_defaults_of, supported, unsupported_values
from embedq.node.client import Client
from embedq.node.host import Host
from embedq.node.roles import Node, open_node
from embedq.node.runtime import Runtime, django_test_directory
from embedq.node.settings import Settings, check_arguments, check_clock_and_limits, resolve
from embedq.platform import is_frozen_child
from embedq.support.fork import detect_fork, immortalise, is_multiprocessing_child, on_fork
from embedq.support.imports import imported_module
from embedq.support.locks import LazyRLock, new_lock
from embedq.telemetry.events import Events, Listener, check_listener
from embedq.workers.child.worker_context import CURRENT_WORKER, EXIT_UNGUARDED
from embedq.workers.consumer.registry import Consumers

if TYPE_CHECKING:
    from asyncio import Future

    from embedq.access.observer import Observer
    from embedq.access.view import View
    from embedq.broker.backend import Backend, QueueHandle
    from embedq.broker.redaction.redaction_rules import Rule
    from embedq.broker.redaction.redactor import Redactor
    from embedq.ipc.client.engine import RemoteEngine
    from embedq.policy import RetryPolicy
    from embedq.storage.retained_memory import RetainedMemoryStore
    from embedq.telemetry.propagation import Variables
    from embedq.workers.manager import ConsumerManager

#: A backend and its handle for one queue. The pair is valid until the backend is closed.
OpenQueue: TypeAlias = "tuple[Backend, QueueHandle]"
#: How many deleted queues keep their settings although no `Queue` object refers to them.
_DELETED_QUEUES_KEPT = 1000
#: The number of open brokers on one database that causes a warning.
_MANY_BROKERS = 10
#: The process and database of each open broker.
_open_brokers: dict[object, tuple[int, str]] = {}
_reported: set[tuple[int, str]] = set()
#: By process and database: the number of open brokers that causes the next garbage collection.
_collect_at: dict[tuple[int, str], int] = {}


class Declaration(dict[str, object]):
    """The settings with which a broker has declared a queue. It supports weak references."""

    #: The latest `retry` argument. It is not stored, because it refers to classes.
    retry: RetryPolicy | None = None


class BackendHolder:
    """Owns a broker's settings and its backend, which it opens on first use.

    Queues refer to the holder and never store the backend. Queue declarations and
    event subscriptions are applied again on every open. A broker can therefore be closed, pointed
    at another database and reopened without invalidating the application's module-level objects.
    """

    #: Shared by all brokers of the process.
    runtime: ClassVar[Runtime] = Runtime()

    def __init__(
        self, arguments: Mapping[str, object], clock: Clock | None, limits: Limits
    ) -> None:
        self._arguments = check_arguments(arguments)
        check_clock_and_limits(clock, limits)
        if problems := unsupported_values(limits):
            logging.getLogger("embedq").warning(
                "some limits do not apply as given: %s. Remove or change these values; "
                "see docs/reference/limits.md",
                "; ".join(problems),
            )
            limits = supported(limits)
        self.clock = clock
        self.limits = limits
        self._lock = LazyRLock()
        self.subscriptions = EventSubscriptions()
        #: The open host or client, or None while the database is closed.
        self.current: Node | None = None
        #: The running consumers, or None unless the broker is started.
        self.runner: ConsumerManager | None = None
        #: The context variables that each put copies into headers.
        self.variables: Variables = ()
        self._settings: Settings | None = None
        self._pinned: Settings | None = None
        #: The result of `django_test_directory` with which the settings were resolved.
        self.test_directory: str | None = None
        self._declarations: dict[str, Declaration] = {}
        self._queues: dict[str, OpenQueue] = {}
        #: The groups of the declared consumers, by queue.
        self._groups: dict[str, list[str]] = {}
        #: The entries of `_queues` for which `open_for_put` has created those groups.
        self._put_queues: dict[str, OpenQueue] = {}
        #: The running calls of `open_for_put` that tasks await, by event loop and queue.
        self._opening: dict[tuple[object, str], Future[OpenQueue]] = {}
        #: The queues that this broker marks as job queues again if it recreates them.
        self.job_queues: set[str] = set()
        #: Declared queues that this broker has deleted and not used since.
        self._deleted = weakref.WeakValueDictionary[str, Declaration]()
        self._recently_deleted: deque[Declaration] = deque(maxlen=_DELETED_QUEUES_KEPT)
        #: By job name: returns the names of the job's positional parameters.
        self.job_parameters: dict[str, Callable[[], Sequence[str]]] = {}
        self._stored_rules: object = None
        self._redactor: tuple[object, Redactor] | None = None
        #: Called when a started broker begins to wait for a host of another release to exit.
        self.on_standby: Callable[[], object] = lambda: None
        #: The cause of that wait. Opening or closing the database resets it.
        self._refusal: WrongVersion | None = None
        #: Why the start after that wait has failed, until the broker is started again.
        self.start_failure: str | None = None
        self._stopped = False
        self._closed_memory: RetainedMemoryStore | None = None
        self._pid = os.getpid()
        self._finalizer_pid = 0
        self._key = object()
        #: Closes the open client if this holder is garbage collected.
        self._finalizer: weakref.finalize[..., BackendHolder] | None = None
        on_fork(self)

    @property
    def lock(self) -> threading.RLock:
        """The lock for opening, closing and declarations."""
        detect_fork()
        return self._lock.get()

    @property
    def label(self) -> str:
        """The broker's name in error messages."""
        return f"Broker({self._arguments['path']!r})" if "path" in self._arguments else "Broker()"

    @property
    def arguments(self) -> Mapping[str, object]:
        """The settings that were passed as arguments."""
        return dict(self._arguments)

    @property
    def settings(self) -> Settings:
        """The effective settings, resolved on first access."""
        self._follow_django_tests()
        if self._settings is None:
            self._settings = resolve(self._arguments)
        return self._settings

    @property
    def pinned_settings(self) -> Settings:
        """The settings with absolute paths, fixed at first use so that chdir() has no effect."""
        self._follow_django_tests()
        if self._pinned is None:
            self._pinned = self.settings.with_absolute_paths()
        return self._pinned

    @property
    def path(self) -> str:
        """The database path. It is absolute once the database has been opened."""
        self._follow_django_tests()
        return (self._pinned or self.settings).path

    def _follow_django_tests(self) -> None:
        """Discard the settings of a closed database if they precede Django's test environment."""
        if self.current is None and (directory := django_test_directory()) != self.test_directory:
            self._settings = self._pinned = None
            self.test_directory = directory

    @property
    def location(self) -> Location:
        """The kind of database that `path` names."""
        return locate(self.path)

    def override(self, arguments: Mapping[str, object]) -> None:
        """Replace settings for the next open. Raises UsageError if the database is open."""
        with self.lock:
            if self.current is not None:
                raise UsageError(
                    f"cannot change the settings of {self.label}: the database is already open",
                    hint="do not put or get messages at import time",
                )
            self._arguments.update(check_arguments(arguments))
            self._settings = self._pinned = None

    def reset(self) -> None:
        """Close the database. The next use resolves the settings again and opens it."""
        self.close()
        with self.lock:
            self._settings = self._pinned = self._closed_memory = None
            self._declarations.update(self._deleted)
            self._deleted.clear()
            self._stopped = False

    @property
    def is_forked(self) -> bool:
        """Whether the caller is a forked child that has not opened the broker itself."""
        detect_fork()
        return os.getpid() != self._pid

    def check_fork(self) -> None:
        """Adopt the broker in a forked child. Raises ForkedBroker if its data is in memory."""
        if self.is_forked:
            if self.current is not None:
                raise ForkedBroker(
                    f"{self.label} keeps its messages in the memory of the parent process",
                    hint="use a database file, or create a new Broker in the child",
                )
            self._pid = os.getpid()

    def forked_in_child(self) -> None:
        """Abandon the parent's backend and consumers, so that the next call opens the database."""
        self._queues = {}
        self._put_queues = {}
        self._refusal = None
        self.subscriptions.detach()
        if (
            self.current is not None
            and not locate(self.current.path).is_memory
            and self.runtime.closes_backends
        ):
            immortalise((self.current, self.runner))  # finalizers would act on shared resources
            self.current = self.runner = None
            self.share_with_children()

    def share_with_children(self) -> None:
        """Let each forked child open the database on first use, whichever process is the host."""
        self._stopped = False
        if self.pinned_settings.role == "host":
            self._pinned = replace(self.pinned_settings, role="auto")

    @property
    def may_become_host(self) -> bool:
        """Whether accessing `backend` would open a database, which an observer must avoid."""
        detect_fork()
        is_unopened = self.current is None and not self._stopped
        return is_unopened and self.location.is_readable and self.runtime.closes_backends

    @property
    def wrong_version(self) -> WrongVersion | None:
        """The refusal by a host of another release, while the broker waits for its exit."""
        node = self.current
        if node is None:
            return self._refusal
        is_client = node.backend.local_engine is None
        return cast("RemoteEngine", node.backend).wrong_version if is_client else None

    def stand_by(self, refusal: WrongVersion) -> None:
        """Record that the broker was started, although a host of another release refuses it."""
        with self.lock:
            self._stopped = False
            if self.current is None:  # otherwise the connection has recorded and logged it
                self._refusal = refusal
                same_release.log_waiting(self.path, refusal)
        self.on_standby()

    @property
    def node(self) -> Node:
        """The host or client, opened if necessary."""
        detect_fork()
        return self.current or self.open()

    @property
    def backend(self) -> Backend:
        """The local or remote engine, opened if necessary."""
        return self.node.backend

    @property
    def view(self) -> View:
        """Reads through the backend or, after `close`, without becoming the host again."""
        memory = self._closed_memory
        if not self._stopped or (memory is None and not self.location.is_readable):
            return host_view.HostView(self.backend)
        from embedq.access import view  # noqa: PLC0415  # lazy import

        if memory is None:
            return view.detached_view(self.path, self.clock, self.settings.redact)
        return view.StoreView(memory.reader(self.clock), redact=self.settings.redact)

    def queue_view(self, name: str) -> View:
        """Return `view`, creating the queue first unless it is deleted or the broker stopped."""
        if self._stopped or name in self._deleted:
            return self.view
        return host_view.HostView(self.open_queue(name)[0])

    def running_host(self, observer: Observer) -> Backend | None:
        """Return the host for monitoring, or None. This never makes the broker the host.

        The `observer` is used until the application opens the broker.
        """
        from embedq.access import observer as observers  # noqa: PLC0415

        if self.may_become_host:
            return observer.host(self.path)
        observer.close()
        return observers.host_of(self.backend, observer.timeout)

    @contextmanager
    def temporary_backend(self) -> Iterator[Backend]:
        """Provide the backend. If the broker is not open, it is closed again after the block."""
        if not self.may_become_host:
            yield self.backend
            return
        with closing(open_node(self.pinned_settings, self.clock, self.limits)) as node:
            node.backend.redact = self.settings.redact
            yield node.backend

    def open(self, *, reopen: bool = False) -> Node:
        """Open the database if necessary. After `close`, raises NotRunning unless `reopen`."""
        with self.lock:
            self.check_fork()
            if self.current is not None:
                return self.current
            if self._stopped and not reopen:
                raise NotRunning(self.start_failure or f"{self.label} was stopped")
            if is_frozen_child() and any(x.uses_processes for x in chain(*Consumers.instances())):
                os._exit(EXIT_UNGUARDED)  # Each worker would repeat the program's puts.
            node = self._open_node()
            backend: Backend = node.backend
            try:
                # In a sandbox or a worker process, another broker may have set them.
                if (redact := self.settings.redact) is not None:
                    backend.redact, backend.events.hide = redact, safe_redactor(redact)
                self.subscriptions.attach(backend.events)  # first, to receive startup events
                backend.announce()
                self._store_queue_defaults(backend)
                queues = {
                    name: (backend, self._declare(backend, name, changes))
                    for name, changes in self._declarations.items()
                }
                self._stored_rules = None
                self.store_redaction(backend)
                node.serve()
            except BaseException:
                self.subscriptions.detach()
                node.close()
                raise
            self.current = node
            self._queues = queues
            self._stopped = False
            self._closed_memory = self._refusal = None
            self._close_when_child_exits()
            if node.backend is not CURRENT_WORKER.backend:
                self._close_when_collected(node)
                self._check_open_brokers()
            return node

    def _open_node(self) -> Node:
        try:
            with join_hint():
                return self.runtime.open_node(self, self.pinned_settings, self.clock, self.limits)
        except StorageError as error:
            if error.retryable:
                error.details["opening"] = True  # see `release_for`
            raise

    def _close_when_collected(self, node: Node) -> None:
        if isinstance(node, Client) and self.runtime.closes_backends:
            self._finalizer = weakref.finalize(
                self, _on_collected, node, self.subscriptions, self._key, os.getpid()
            )
            self._finalizer.atexit = False

    def keep_open(self) -> None:
        """Keep the open client, and with it failover, even if this holder is garbage collected."""
        if self._finalizer is not None:
            self._finalizer.detach()

    def _check_open_brokers(self) -> None:
        """Collect the dropped brokers of a database if it has many, and warn if many remain.

        A broker has reference cycles, and a large program can run out of descriptors before the
        next automatic collection of its oldest objects.
        """
        if self.location.is_memory or not self.runtime.closes_backends:
            return
        database = _open_brokers[self._key] = os.getpid(), self.location.identity
        count = list(_open_brokers.values()).count(database)
        if count >= _collect_at.get(database, _MANY_BROKERS) and gc.isenabled():
            gc.collect()
            count = list(_open_brokers.values()).count(database)
            _collect_at[database] = _MANY_BROKERS * (count // _MANY_BROKERS + 1)
        if count >= _MANY_BROKERS and database not in _reported:
            _reported.add(database)
            logging.getLogger("embedq").warning(
                "this process has opened %d brokers on %s and not stopped them, and each keeps "
                "file descriptors and threads; create one Broker at module level, or use "
                "`with Broker(...)`",
                count,
                self.location.name,
            )

    def _store_queue_defaults(self, backend: Backend) -> None:
        if defaults := queue_defaults_of(self.limits):
            try:
                backend.producer_admin.set_queue_defaults(defaults)
            except StorageError as error:
                logging.getLogger("embedq").warning("cannot store the queue defaults: %s", error)

    def redaction_rules(self) -> list[Rule]:
        """Return the rules for this broker's redaction settings and jobs."""
        redact, names = self.settings.redact, self.settings.redact_args
        if redact is None and not names:
            return []
        from embedq.broker.redaction.redaction_rules import position_rules, setting_rules  # noqa: PLC0415

        rules = list(setting_rules(redact, names))
        if names:
            for job, parameters in dict(self.job_parameters).items():
                rules += position_rules(job, parameters(), names)
        return rules

    def argument_redactor(self) -> Redactor | None:
        """Return a redactor for the `redact_args` setting alone, or None if it is empty."""
        names = self.settings.redact_args
        if not names:
            return None
        key = (names, tuple(self.job_parameters.values()))
        if self._redactor is None or self._redactor[0] != key:
            from embedq.broker.redaction.redactor import Redactor  # noqa: PLC0415

            rules = [rule for rule in self.redaction_rules() if rule[0] in ("name", "position")]
            self._redactor = key, Redactor(rules)
        return self._redactor[1]

    def store_redaction(self, backend: Backend) -> None:
        """Store the redaction rules for other processes, unless this host already has them."""
        rules = self.redaction_rules()
        stored = (backend.host_pid, rules) if rules else None
        if stored and stored != self._stored_rules:
            try:
                backend.producer_admin.redaction_add(rules)
            except StorageError as error:  # Consumers must be able to start on a full disk.
                logging.getLogger("embedq").warning("cannot store the redaction rules: %s", error)
            else:
                self._stored_rules = stored

    def _close_when_child_exits(self) -> None:
        """Register an exit handler in a `multiprocessing` child, which skips those of `atexit`."""
        if is_multiprocessing_child() and self._finalizer_pid != os.getpid():
            from multiprocessing.util import Finalize  # noqa: PLC0415

            self._finalizer_pid = os.getpid()
            # A negative priority runs it after the child has joined its own children.
            Finalize(None, _close_if_unused, (weakref.ref(self),), exitpriority=-1)

    def close(self) -> None:
        """Close the database or the connection. Idempotent."""
        node = None
        try:
            with self.lock:
                self._queues = {}
                self._put_queues = {}
                node, self.current = self.current, None
                self._refusal = None
                _open_brokers.pop(self._key, None)
                if self._finalizer is not None:
                    self._finalizer.detach()
                self._stopped = self.runtime.closes_backends
                if isinstance(node, Host):
                    self._closed_memory = node.memory
                self.subscriptions.detach(unsubscribe=not self.runtime.closes_backends)
            if node is not None:
                node.close()
        except BaseException:  # After Ctrl-C, the file lock must still be released.
            if node is not None:
                node.close()
            raise

    @property
    def declarations(self) -> dict[str, dict[str, object]]:
        """The settings of the declared queues, by name."""
        return dict(self._declarations)

    def declare(self, name: str, changes: dict[str, object]) -> Declaration:
        """Record a queue declaration, and apply it now if the database is open."""
        with self.lock:
            declaration = self._declarations.setdefault(
                name, self._deleted.pop(name, Declaration())
            )
            declaration.update(changes)
            if self.current is not None:
                backend = self.backend
                self._queues[name] = backend, self._declare(backend, name, changes)
                self._put_queues.pop(name, None)
            return declaration

    def declare_group(self, queue: str, group: str) -> None:
        """Record a consumer's group, so that the next put to its queue creates it."""
        with self.lock:
            if group not in (groups := self._groups.setdefault(queue, [])):
                groups.append(group)
                self._put_queues.pop(queue, None)

    def queue_retry(self, name: str) -> RetryPolicy | None:
        """Return the latest retry policy with which a queue was declared."""
        declaration = self._declarations.get(name)
        return None if declaration is None else declaration.retry

    def _declare(self, backend: Backend, name: str, changes: dict[str, object]) -> QueueHandle:
        handle: QueueHandle = backend.declare(name, changes)
        if handle.policy.protocol_defaults:
            handle = backend.declare(name, {"protocol_defaults": False})
        if name in self.job_queues:
            backend.producer_admin.job_register(name)
        return handle

    def forget_queue(self, name: str, *, deleted: bool = False) -> None:
        """Drop the handle of a queue, so that the next `open_queue` declares the queue again."""
        self._queues.pop(name, None)
        self._put_queues.pop(name, None)
        if deleted:
            with self.lock:
                if (declaration := self._declarations.pop(name, None)) is not None:
                    self._deleted[name] = declaration
                    self._recently_deleted.append(declaration)

    def cached_queue(self, name: str) -> OpenQueue | None:
        """Return the result of `open_queue` if it is available without blocking."""
        detect_fork()
        return self._queues.get(name)

    def open_queue(self, name: str) -> OpenQueue:
        """Return the backend and a queue handle, opening the database if necessary."""
        detect_fork()
        found = self._queues.get(name)
        if found is None:
            with self.lock:
                backend = self.backend
                found = self._queues.get(name)
                if found is None:
                    if (deleted := self._deleted.pop(name, None)) is not None:
                        self._declarations[name] = deleted
                    handle = self._declare(backend, name, self._declarations.get(name, {}))
                    found = self._queues[name] = backend, handle
        return found

    def cached_for_put(self, name: str) -> OpenQueue | None:
        """Return the result of `open_for_put` if it is available without blocking."""
        detect_fork()
        if (found := self._put_queues.get(name)) is not None:
            return found
        return None if self._groups.get(name) else self._queues.get(name)

    def open_for_put(self, name: str) -> OpenQueue:
        """Like `open_queue`, but first create the groups of the declared consumers."""
        detect_fork()
        found = self._put_queues.get(name)
        if found is None:
            with self.lock:
                try:
                    found = self._with_groups(name)
                except QueueNotFound:  # another broker has deleted it
                    self.forget_queue(name)
                    found = self._with_groups(name)
                self._put_queues[name] = found
        return found

    def _with_groups(self, name: str) -> OpenQueue:
        backend, handle = self.open_queue(name)
        known = {each.name for each in handle.groups}
        if missing := [each for each in self._groups.get(name, ()) if each not in known]:
            for group in missing:
                backend.producer_admin.imply_group(name, group)
            handle = backend.existing_queue(name)  # a client restores only the groups it knows
        return backend, handle

    async def aopen_for_put(self, name: str) -> OpenQueue:
        """Async version of `open_for_put`."""
        found = self.cached_for_put(name)
        if found is not None:
            return found
        import asyncio  # noqa: PLC0415

        from embedq.support.executors import to_thread_or_here  # noqa: PLC0415  # loads asyncio

        key = (asyncio.get_running_loop(), name)  # Puts that share one call keep their order.
        if (opening := self._opening.get(key)) is None:
            opening = asyncio.ensure_future(to_thread_or_here(self.open_for_put, name))
            opening.add_done_callback(partial(self._end_opening, key))
            self._opening[key] = opening
        return await asyncio.shield(opening)

    def _end_opening(self, key: tuple[object, str], opening: Future[OpenQueue]) -> None:
        del self._opening[key]
        if not opening.cancelled():
            opening.exception()  # All of its puts may have been cancelled.

    def queue_on(self, backend: Backend, name: str) -> QueueHandle:
        """Like `open_for_put`, but raise NotRunning once `backend` is closed. For services."""
        with self.lock:
            if self.current is None or self.current.backend is not backend:
                raise NotRunning(f"{self.label} was stopped")
            return self.open_for_put(name)[1]

    async def aopen_queue(self, name: str) -> OpenQueue:
        """Async version of `open_queue`."""
        found = self.cached_queue(name)
        if found is not None:
            return found
        from embedq.support.executors import to_thread_or_here  # noqa: PLC0415  # loads asyncio

        return await to_thread_or_here(self.open_queue, name)


class EventSubscriptions:
    """Event subscriptions that are reattached each time the database is opened. Thread-safe."""

    def __init__(self) -> None:
        self._lock = new_lock()
        self._last_id = 0
        self._subscriptions: dict[int, tuple[str, Listener, str | None]] = {}
        self._detachers: dict[int, Callable[[], None]] = {}
        self._events: Events | None = None

    @property
    def is_empty(self) -> bool:
        """Whether there is no subscription. This takes no lock."""
        return not self._subscriptions

    def add(self, event: str, listener: Listener, queue: str | None) -> Callable[[], None]:
        """Subscribe `listener` and return a function that cancels the subscription."""
        check_listener(event, listener, queue)
        with self._lock:
            self._last_id += 1
            key = self._last_id
            self._subscriptions[key] = (event, listener, queue)
            if self._events is not None:
                self._detachers[key] = self._events.on(event, listener, queue=queue)

        def unsubscribe() -> None:
            with self._lock:
                self._subscriptions.pop(key, None)
                detach = self._detachers.pop(key, None)
            if detach is not None:
                detach()

        return unsubscribe

    def attach(self, events: Events) -> None:
        """Attach all subscriptions to a newly opened backend."""
        with self._lock:
            self._events = events
            for key, (event, listener, queue) in self._subscriptions.items():
                self._detachers[key] = events.on(event, listener, queue=queue)

    def detach(self, *, unsubscribe: bool = False) -> None:
        """Drop the references to a backend. Without `unsubscribe`, its final events arrive."""
        with self._lock:
            self._events = None
            detachers, self._detachers = self._detachers, {}
        if unsubscribe:
            for detach in detachers.values():
                detach()


def _on_collected(
    client: Client, subscriptions: EventSubscriptions, key: object, pid: int
) -> None:
    """Close the client of a collected holder, unless it delivers events. Never blocks.

    A host or the client that has started it stays open, because other brokers may depend on it.
    """
    if pid == os.getpid() and not client.has_started_host and subscriptions.is_empty:
        _open_brokers.pop(key, None)
        client.close_in_background()


def _close_if_unused(reference: weakref.ref[BackendHolder]) -> None:
    """Close a broker, unless its consumers or a thread that delays the exit may still use it."""
    holder, current = reference(), threading.current_thread()
    others = [each for each in threading.enumerate() if each is not current and not each.daemon]
    if holder is None or (node := holder.current) is None or holder.runner is not None or others:
        return
    exit_waits = imported_module("embedq.broker.waiting.exit_waits")
    if not (exit_waits and exit_waits.applies_to(node.backend.path)):  # or exit handlers may put
        holder.close()
