"""Non-blocking lookup of queues and groups, and the limit on queues that clients create."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from typing import Any, cast

from embedq.broker.admin import Admin
from embedq.broker.backend import Backend, GroupHandle, QueueHandle
from embedq.errors import EmbedqError, LimitExceeded, QueueNotFound
from embedq.net.errors import log_callback_error, result_or_error
from embedq.support.locks import new_lock


class QueueCreator:
    """Creates at most `limit` queues, or any number if it is None. Thread-safe and blocking."""

    def __init__(self, backend: Backend, limit: int | None) -> None:
        self._backend = backend
        self._limit = limit
        self._created: set[str] = set()
        self._lock = new_lock()
        self.admin = cast("Admin", _CountingAdmin(backend, self))

    def declare(self, name: str, changes: Mapping[str, object]) -> QueueHandle:
        """Create a queue or change its settings. Raises LimitExceeded."""
        self.count(name)
        return cast("QueueHandle", self._backend.declare(name, changes))

    def declare_defaults(self, name: str, defaults: Mapping[str, object]) -> QueueHandle:
        """Like `declare`, for settings that apply only until the queue is declared otherwise."""
        return self.declare(name, {**defaults, "protocol_defaults": True})

    def count(self, name: str) -> None:
        """Count a queue against the limit if it does not exist yet. Raises LimitExceeded.

        A name counts once, even if creating the queue then fails.
        """
        if self._limit is None:
            return
        try:
            self._backend.existing_queue(name)
        except QueueNotFound:
            with self._lock:
                if name not in self._created and len(self._created) >= self._limit:
                    raise LimitExceeded(
                        f"cannot create queue {name!r}: this listener has reached the limit "
                        f"created_queues={self._limit}",
                        hint="create it in the application or with `embedq serve --config FILE`, "
                        "or raise created_queues in the limits of the listener",
                        limit="created_queues",
                    ) from None
                self._created.add(name)


class _CountingAdmin:
    """A proxy for `Admin` that counts created queues against the limit."""

    def __init__(self, backend: Backend, creator: QueueCreator) -> None:
        self._backend = backend
        self._creator = creator

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401
        return getattr(self._backend.admin, name)

    def declare(self, queue: str, changes: dict[str, Any]) -> object:
        self._creator.count(queue)
        return self._backend.admin.declare(queue, changes)


_Key = tuple[str, str | None, QueueCreator | None, bool]


class QueueResolver:
    """Resolves and caches queue and group handles. Use it only on the listener thread.

    Lookups run in the executor. Callbacks that wait for the same lookup run in call order.
    """

    def __init__(self, backend: Backend, loop: asyncio.AbstractEventLoop) -> None:
        self._backend = backend
        self._loop = loop
        self._queues: dict[str, QueueHandle] = {}
        self._groups: dict[tuple[str, str], GroupHandle] = {}
        self._waiting: dict[_Key, list[Callable[[Any], object]]] = {}
        self._group_lookups: dict[str, set[asyncio.Future[Any]]] = {}

    def queue(
        self,
        name: str,
        then: Callable[[QueueHandle | EmbedqError], object],
        *,
        create: QueueCreator | None,
    ) -> None:
        """Pass a queue to `then`, immediately if cached. `create` creates a missing queue."""
        known = self.known(name)
        if known is not None:
            then(known)
        else:
            self._start_lookup((name, None, create, False), then)

    def known(self, queue: str) -> QueueHandle | None:
        """Return a cached queue, or None."""
        known = self._queues.get(queue)
        return None if known is None or known.is_lost else known

    def group(
        self,
        queue: str,
        group: str,
        then: Callable[[GroupHandle | EmbedqError], object],
        *,
        create: QueueCreator | None,
        create_group: bool = True,
    ) -> None:
        """Pass a group to `then`, immediately if cached. `create` creates a missing queue."""
        known = self._groups.get((queue, group))
        if known is not None and not known.is_lost:
            then(known)
        else:
            self._start_lookup((queue, group, create, create_group), then)

    def group_lookups(self, queue: str) -> Collection[asyncio.Future[Any]]:
        """Return the pending lookups of a queue's groups. Awaiting one includes its callbacks."""
        return tuple(self._group_lookups.get(queue, ()))

    def forget(self, queue: str, group: str) -> None:
        """Drop a removed group from the cache."""
        self._groups.pop((queue, group), None)

    def forget_queue(self, queue: str | None) -> None:
        """Drop a deleted queue and its groups from the cache."""
        self._queues.pop(queue or "", None)
        self._groups = {key: group for key, group in self._groups.items() if key[0] != queue}

    def _start_lookup(self, key: _Key, then: Callable[[Any], object]) -> None:
        waiting = self._waiting.get(key)
        if waiting is not None:
            waiting.append(then)
            return
        found = self._loop.run_in_executor(None, self._look_up, key)
        self._waiting[key] = [then]
        name, group, _, _ = key
        if group is not None:
            self._group_lookups.setdefault(name, set()).add(found)
        found.add_done_callback(lambda future: self._lookup_done(key, future))

    def _look_up(self, key: _Key) -> QueueHandle | GroupHandle:
        name, group, create, create_group = key
        backend = self._backend
        queue: QueueHandle = create.declare(name, {}) if create else backend.existing_queue(name)
        if group is None:
            return queue
        find = backend.group if create_group else backend.existing_group
        found: GroupHandle = find(queue, group)
        return found

    def _lookup_done(self, key: _Key, future: asyncio.Future[Any]) -> None:
        waiting = self._waiting.pop(key)
        name, group, _, _ = key
        if group is not None:
            self._group_lookups[name].remove(future)
            if not self._group_lookups[name]:
                del self._group_lookups[name]
        result = result_or_error(future)
        if not isinstance(result, EmbedqError):
            if group is None:
                self._queues[name] = result
            else:
                self._groups[name, group] = result
        for then in waiting:
            try:
                then(result)
            except BaseException:  # noqa: BLE001
                log_callback_error()
