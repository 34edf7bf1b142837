"""Declares consumer groups through any backend. `group_starts` has the host's side."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import TYPE_CHECKING

from embedq.support.humanize import pluralize

if TYPE_CHECKING:
    from embedq.broker.backend import Backend, QueueHandle

_log = logging.getLogger("embedq")


def declare_groups(backend: Backend, queue: QueueHandle, names: Iterable[str], start: str) -> None:
    """Create the groups that are missing, and warn about each that skips waiting messages."""
    for name in names:
        if skipped := backend.admin.declare_group(queue.name, name, start):
            _log.warning(
                "queue %r: the new group %r starts with new messages, and skips %s. To receive "
                "those that are still stored, call queue.group(%r, start='beginning'). If an "
                "older group is no longer used, remove it after that call",
                queue.name,
                name,
                " and ".join(
                    f"{pluralize(count, 'waiting message')} of the group {other!r}"
                    for other, count in skipped.items()
                ),
                name,
            )
