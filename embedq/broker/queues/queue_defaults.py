"""The stored defaults of queue settings, which come from `Limits`.

A queue stores every setting, whether or not it was given. A setting counts as the queue's own if
it differs from the default or is pinned. The others change together with the default.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Final

import msgspec

from embedq.broker.core import Core
from embedq.broker.queues.registry import declare_queue, register_queue
from embedq.broker.recovery.call_records import commit_recorded, current_call
from embedq.broker.state import QueueState
from embedq.errors import InvalidOption, StoreFull
from embedq.policy import QueueDefaults
from embedq.storage import statements
from embedq.storage.ops import DeclareQueue, Op
from embedq.storage.ops.queues import QUEUE_DEFAULTS_KEY, SaveQueueDefaults
from embedq.storage.store import Store
from embedq.storage.writer import Task

#: The `QueuePolicy` fields whose defaults can be changed.
SETTINGS: Final = frozenset({"max_crashes", "lease_ms", "dedup_window_ms"})
#: A client that finds a restored database must also keep a queue's own `max_attempts`.
_PINNABLE: Final = SETTINGS | {"max_attempts"}


def load_defaults(store: Store) -> QueueDefaults:
    """Read the defaults from the store."""
    key = (QUEUE_DEFAULTS_KEY,)
    row = store.query(lambda db: db.execute(statements.META_GET_TEXT, key).fetchone())
    try:
        return QueueDefaults() if row is None else msgspec.json.decode(row[0], type=QueueDefaults)
    except (msgspec.MsgspecError, InvalidOption, TypeError, UnicodeError) as error:
        logging.getLogger("embedq").warning("ignoring the damaged queue defaults: %s", error)
        return QueueDefaults()


def set_defaults(engine: Core, changes: Mapping[str, int]) -> None:
    """Implement `Admin.set_queue_defaults`."""
    if unknown := changes.keys() - SETTINGS:
        raise InvalidOption(
            f"queue setting {min(unknown)!r} has no configurable default",
            hint=f"use one of: {', '.join(sorted(SETTINGS))}",
        )
    if engine.queue_defaults.policy.changed(**changes) != engine.queue_defaults.policy:
        with ExitStack() as stack:  # as in `ensure_queue`
            for queue in list(engine.queues.values()):
                stack.enter_context(engine.prefetched.recalled(queue))
            commit_recorded(engine, _UpdateTask(engine, changes, {}))


def set_initial_defaults(engine: Core, changes: Mapping[str, int]) -> None:
    """Apply the defaults of a starting host. On a full disk, apply them once there is space."""
    initial = engine.queue_defaults.policy

    def set_unchanged() -> None:
        current = engine.queue_defaults.policy
        names = [name for name in changes if getattr(current, name) == getattr(initial, name)]
        set_defaults(engine, {name: changes[name] for name in names})

    try:
        set_defaults(engine, changes)
    except StoreFull:  # consumers must be able to start
        engine.maintenance.postpone(set_unchanged)


def declare(engine: Core, name: str, changes: Mapping[str, object]) -> QueueState:
    """Like `declare_queue`, but also pin the given settings that equal their default."""
    is_applied = current_call.get().record is not None and name in engine.queues
    queue = declare_queue(engine, name, {} if is_applied else changes)
    given = _PINNABLE.intersection(changes)
    if any(engine.queue_defaults.applies(queue.id, queue.policy, each) for each in given):
        engine.writer.run(_UpdateTask(engine, {}, {queue.id: given}))
    return queue


class _UpdateTask(Task):
    """Change the defaults and the queues that follow them, and add pins, in one commit."""

    exclusive = True  # `prepare` reads the settings of all queues

    def __init__(
        self, engine: Core, changes: Mapping[str, int], pins: Mapping[int, frozenset[str]]
    ) -> None:
        super().__init__(64)
        self._engine = engine
        self._changes = changes
        self._pins = pins

    def prepare(self) -> Sequence[Op]:
        """Return the operations for the affected queues and for the defaults."""
        old, pinned = self._engine.queue_defaults, {}
        self._ops: list[DeclareQueue] = []
        for queue in self._engine.queues.values():
            own = {each for each in _PINNABLE if not old.applies(queue.id, queue.policy, each)}
            own |= self._pins.get(queue.id, frozenset())
            if own:
                pinned[queue.id] = frozenset(own)
            inherited = {name: value for name, value in self._changes.items() if name not in own}
            if (policy := queue.policy.changed(**inherited)) != queue.policy:
                self._ops.append(DeclareQueue(queue.name, policy))
        self._defaults = QueueDefaults(old.policy.changed(**self._changes), pinned)
        encoded = msgspec.json.encode(self._defaults)
        return [*self._ops, SaveQueueDefaults(encoded.decode())]

    def apply(self) -> None:
        """Apply the new settings in memory."""
        self._engine.queue_defaults = self._defaults
        for op in self._ops:
            if op.row is not None:
                register_queue(self._engine, op.row)
