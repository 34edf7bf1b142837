"""Views, through which every interface reads a database.

The store shows a prefetched message as leased before its handler starts and after it has returned.
Only the host knows which handlers are running. A `StoreView` therefore reads the store, and asks
the host if the stored answer involves an open delivery. If the host does not answer, the view
returns the stored answer, and its `host_error` says why.

A process that has joined the database, or cannot read it, asks the host through a `HostView`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, TypeAlias

from embedq.access.host_view import HostView
from embedq.access.observer import observe_host, shared_connection
from embedq.access.status_reader import open_reader
from embedq.access.store_view import StoreView
from embedq.storage.read.reuse import reusing_connections

if TYPE_CHECKING:
    from embedq.broker.redaction.redaction import Redact
    from embedq.clock import Clock

__all__ = ["HostView", "StoreView", "View", "detached_view", "open_view", "reusing_connections"]

View: TypeAlias = HostView | StoreView


@contextmanager
def open_view(path: str) -> Iterator[StoreView]:
    """Provide the view of a file or a PostgreSQL URL. Its questions share one connection.

    Raises InvalidOption if the database does not exist.
    """
    store = open_reader(path)
    with shared_connection(path) as connect:
        yield StoreView(store, connect, require=partial(observe_host, path, required=True))


def detached_view(
    path: str, clock: Clock | None = None, redact: Redact | None = None
) -> StoreView:
    """Like `open_view`, for a caller that cannot close the view. Each question connects again."""
    connect = partial(observe_host, path)
    return StoreView(open_reader(path, clock), connect, redact, partial(connect, required=True))
