"""The base class of the subject classes, and the decorators that mark their RPC methods."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from embedq.broker.core import Core
from embedq.broker.queues.registry import get_group, get_queue
from embedq.broker.state import GroupState, QueueState

F = TypeVar("F", bound=Callable[..., Any])


def non_idempotent(method: F) -> F:
    """Mark an RPC method that clients must not retry if its response is lost in a failover."""
    method.__dict__["non_idempotent"] = True
    return method


def recorded(method: F) -> F:
    """Mark an RPC method that commits through `call_records`, so that a resend has no effect."""
    method.__dict__["recorded"] = True
    return method


def serialized(method: F) -> F:
    """Mark an RPC method of which the host runs only one call at a time.

    SQLite connections in one process share an allocator mutex. Concurrent queries that build large
    values contend for it on every row, using more CPU without finishing sooner.
    """
    method.__dict__["serialized"] = True
    return method


class AdminBase:
    """Holds the engine, and looks up queues and groups by name.

    The subject classes are parts of one `Admin` object, so their attribute names must differ, and
    each `__init__` must call `super().__init__`.
    """

    def __init__(self, engine: Core) -> None:
        self._engine = engine

    def _queue(self, name: str) -> QueueState:
        return get_queue(self._engine, name)

    def _group(self, queue: str, name: str) -> GroupState:
        return get_group(self._queue(queue), name)
