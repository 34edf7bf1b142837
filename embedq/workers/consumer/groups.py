"""Declares a consumer's group, and declares it again if the database has lost its creation."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from embedq.broker.backend import Backend, GroupHandle, QueueHandle
from embedq.broker.limits.options import apply_limits
from embedq.broker.settlement.attempt_limits import JobLimits
from embedq.errors import GroupNotFound, QueueNotFound
from embedq.policy import QueuePolicy
from embedq.workers.consumer.spec import ConsumerSpec

_log = logging.getLogger("embedq")


class KnownGroup(NamedTuple):
    """The ids that a consumer's group and queue were given, and the queue's settings."""

    id: int
    queue_id: int
    policy: QueuePolicy


def is_lost(error: Exception) -> bool:
    """Return whether a claim has failed because its group was lost, and not deleted."""
    return isinstance(error, GroupNotFound) and "lost" in error.details


def declare_missing_groups(
    backend: Backend, specs: Iterable[ConsumerSpec]
) -> dict[str, QueueHandle]:
    """Create the groups of consumers that start together, before any of them can ack.

    Returns their queues by name.
    """
    names: dict[str, list[str]] = {}
    for spec in specs:
        names.setdefault(spec.queue, []).append(spec.group)
    queues: dict[str, QueueHandle] = {}
    for name, groups in names.items():
        queue = backend.declare(name, {})
        known = {each.name for each in queue.groups}
        for group in groups:
            if group not in known:
                backend.admin.declare_group(name, group, "auto")
        queues[name] = queue
    return queues


def declare_group(
    backend: Backend, spec: ConsumerSpec, queue: QueueHandle, job_limits: JobLimits
) -> GroupHandle:
    """Return a consumer's group, creating it if necessary, and apply the consumer's limits.

    `queue` comes from `declare_missing_groups`.
    """
    group = _open_group(backend, queue, spec.group)
    limit = spec.group_attempt_limit()
    backend.set_max_attempts(group, limit, job_limits)  # first; see `Admin.set_limits`
    apply_limits(backend.admin, spec.queue, spec.group, spec.limits, spec.quotas)
    return group


def _open_group(backend: Backend, queue: QueueHandle, name: str) -> GroupHandle:
    """Return a group. The queue is declared again unless its handle already has that group."""
    group: GroupHandle
    if known_ids := [each.id for each in queue.groups if each.name == name]:
        with suppress(QueueNotFound):
            group = backend.group(queue, name)
            if group.id in known_ids:  # otherwise, the queue may have been replaced
                return group
    group = backend.group(backend.declare(queue.name, {}), name)
    return group


def restore_group(backend: Backend, spec: ConsumerSpec, lost: KnownGroup) -> GroupHandle:
    """Replace a lost group and, if it was also lost, its queue. Safe to repeat.

    Settings and limits that another process has declared since then are kept.
    """
    admin, default = backend.admin, QueuePolicy()
    # Unlike `backend.declare`, this leaves the cached settings for a retry or another consumer.
    found = admin.declare(spec.queue, {})
    is_new_queue = found.id != lost.queue_id
    changes = {}
    if is_new_queue:
        for name in QueuePolicy.__struct_fields__:
            if getattr(found.policy, name) == getattr(default, name) != getattr(lost.policy, name):
                changes[name] = getattr(lost.policy, name)
    queue = backend.declare(spec.queue, changes)
    group: GroupHandle = backend.group(queue, spec.group, "beginning" if is_new_queue else "auto")
    backend.set_max_attempts(group, *spec.attempt_limits())
    if spec.limits and not admin.limits(spec.queue, spec.group):
        apply_limits(admin, spec.queue, spec.group, spec.limits, spec.quotas)
    if spec.router is not None:
        admin.job_register(spec.queue)
    if all(each.name != spec.group for each in found.groups):
        _log.warning(
            "queue %r: the group %r was created again, because the database has lost it in a "
            "reset, failover or restore. Messages that were put before then may be missing",
            spec.queue,
            spec.group,
        )
    return group
