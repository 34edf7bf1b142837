"""Raise instead of waiting for consumers that the exit of this process has made unavailable.

Those are the consumers that the exit has stopped, and for single messages, those whose handler
Python has refused an executor. A wait continues while another process consumes the queue.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, TypeAlias

from embedq.errors import UsageError
from embedq.platform.processes import host_name

if TYPE_CHECKING:
    from embedq.broker.backend import Backend
    from embedq.broker.waiting.idle import Backlog
    from embedq.storage.read.jobs import JobRecord

#: The names of a queue and of one of its groups.
Group: TypeAlias = tuple[str, str]

#: How often an affected wait checks that another process still consumes its queue.
POLL_S: Final = 1.0
_REFUSAL: Final = "cannot schedule new futures after interpreter shutdown"
_STOPPED_HINT: Final = (
    "do this before the main thread ends, inside `with broker:`; stored messages remain queued "
    "for the next start"
)
#: By database: the groups whose consumers the exit has stopped.
_stopped: dict[str, set[Group]] = {}
#: By database and group: the seqs of the messages whose handler was refused.
_refused: dict[str, dict[Group, set[int]]] = {}


def record_stop(path: str, groups: Iterable[Group]) -> None:
    """Record that the exit has stopped a broker with consumers of `groups`."""
    _stopped.setdefault(path, set()).update(groups)


def record_refusals(path: str, group: Group, seqs: set[int]) -> None:
    """Record the set to which a consumer adds its refused messages."""
    _refused.setdefault(path, {})[group] = seqs


def forget(path: str) -> None:
    """Let waits continue, because a broker starts again."""
    if _stopped.pop(path, None) is not None:
        _refused.pop(path, None)


def applies_to(path: str) -> bool:
    """Return whether the exit can affect the waits for a database. Does not block."""
    return path in _stopped or path in _refused


def check_job(backend: Backend, record: JobRecord) -> None:
    """Raise UsageError if an unfinished job, or a child that it waits for, cannot run."""
    if not record.seq:
        check_outbox(backend, record.queue, "result()")
        return
    for group, seqs in list(_refused.get(backend.path, {}).items()):
        if record.seq in seqs:
            _check_refused(backend, group, "result()")
    if record.state != "running":
        _check_stopped(backend, record.queue, None, "result()")
        blockers = backend.admin.job_blockers(record.seq)
        if blockers is not None and blockers.child is not None:
            check_job(backend, blockers.child)


def check_backlog(backend: Backend, backlog: Backlog) -> None:
    """Raise UsageError if the messages that a join waits for cannot be handled."""
    _check_stopped(backend, backlog.queue, backlog.group, "join()")
    _check_all_refused(backend, backlog.queue, "join()")


def check_outbox(backend: Backend, queue: str, call: str) -> None:
    """Raise UsageError if the rows of an outbox wait for a relay that the exit has stopped."""
    if backend.path in _stopped and not backend.admin.processes():
        raise UsageError(
            f"{call} cannot finish: queue {queue!r} has rows in the outbox, whose relay has "
            "stopped because the process is exiting",
            hint=_STOPPED_HINT,
        )


def check_put(backend: Backend, queue: str) -> None:
    """Raise UsageError if a queue is full, and its consumers cannot free space."""
    stats = backend.admin.queue_stats(queue)
    if stats.max_length is not None and stats.length:
        _check_stopped(backend, queue, None, "a put into a full queue")
        _check_all_refused(backend, queue, "a put into a full queue")


def _check_stopped(backend: Backend, queue: str, group: str | None, call: str) -> None:
    for stopped in list(_stopped.get(backend.path, ())):
        if stopped[0] == queue and group in (None, stopped[1]):
            stats = backend.admin.group_stats(*stopped)
            if not (stats.leased or stats.waiters or _consuming_processes(backend, stopped)):
                raise UsageError(
                    f"{call} cannot finish: the consumers of queue {queue!r} have stopped, "
                    "because the process is exiting",
                    hint=_STOPPED_HINT,
                )


def _check_all_refused(backend: Backend, queue: str, call: str) -> None:
    for group, seqs in list(_refused.get(backend.path, {}).items()):
        if group[0] == queue:
            stats = backend.admin.group_stats(*group)
            if 0 < stats.waiting + stats.leased <= len(seqs):
                _check_refused(backend, group, call)


def _check_refused(backend: Backend, group: Group, call: str) -> None:
    if not _consuming_processes(backend, group) - {(host_name(), os.getpid())}:
        raise UsageError(
            f"{call} cannot finish: a handler of queue {group[0]!r} needs an executor, which "
            "Python refuses after the main thread has ended",
            hint="keep the main thread inside `with broker:` until the work is done, for example "
            "with Thread.join()",
        ) from RuntimeError(_REFUSAL)  # With this cause, a handler that waits uses no attempt.


def _consuming_processes(backend: Backend, group: Group) -> set[tuple[str, int]]:
    return {
        (process.hostname, process.pid)
        for process in backend.admin.processes()
        if any((each.queue, each.group) == group for each in process.consumers)
    }
