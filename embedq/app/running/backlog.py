"""The log record for messages that remain when the consumers stop."""

from __future__ import annotations

import logging
import threading
from collections.abc import Collection
from contextlib import suppress
from typing import Final

from embedq.errors import EmbedqError
from embedq.names import is_stream_queue
from embedq.node.host import Host
from embedq.node.roles import Node

_log = logging.getLogger("embedq")

#: How long a client's shutdown waits for the counts. The host may be unreachable.
_TIMEOUT_S: Final = 0.5

_Groups = Collection[tuple[str, str]]


def log_backlog(node: Node, groups: _Groups, failed: _Groups) -> None:
    """Log how many messages are waiting in each of the (queue, group) pairs.

    The groups in `failed` have worker processes that cannot start.
    """
    if isinstance(node, Host):
        _log_groups(node, groups, failed)
    elif groups:
        thread = threading.Thread(
            target=_log_groups, args=(node, groups, failed), name="embedq-backlog", daemon=True
        )
        with suppress(RuntimeError):  # The interpreter is exiting.
            thread.start()
            thread.join(_TIMEOUT_S)


def _log_groups(node: Node, groups: _Groups, failed: _Groups) -> None:
    for queue, group in sorted(groups):
        if is_stream_queue(queue):
            continue
        try:
            stats = node.backend.admin.group_stats(queue, group)
            paused = stats.waiting and node.backend.admin.queue_stats(queue).paused
        except EmbedqError:
            continue
        if stats.waiting:
            ready = stats.waiting > stats.delayed
            hint = (
                "; the queue is paused, so call resume() or run `embedq resume QUEUE`"
                if paused
                else "; its worker processes cannot start, so correct the error that they report"
                if (queue, group) in failed
                else "; use broker.join() or --burst to finish the backlog first"
            )
            _log.log(
                logging.WARNING if ready else logging.INFO,
                "queue %r, group %r: stopped with %d %s still queued%s",
                queue,
                group,
                stats.waiting,
                "message" if stats.waiting == 1 else "messages",
                hint if ready else "",
                extra={"embedq": {"queue": queue, "group": group, "waiting": stats.waiting}},
            )
