"""The attempt limits of a group's messages that store no limit of their own.

`AttemptLimits` applies `docs/retries.md`. `declared_limits` combines the limits
of a group's consumers, and stores the result.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

import msgspec

from embedq.broker.jobs.calls import job_name
from embedq.policy import QueuePolicy

#: Attempt limits by job name. None selects the queue's limit.
JobLimits = Mapping[str, int | None]


class _Queue(Protocol):
    @property
    def policy(self) -> QueuePolicy: ...


class AttemptLimits:
    """The base of the host's and the clients' groups. A limit of 0 means unlimited."""

    __slots__ = ("_lowest_job_limit", "job_attempts", "max_attempts_override")

    queue: _Queue

    def __init__(self) -> None:
        #: The consumers' replacement for the queue's `max_attempts`.
        self.max_attempts_override: int | None = None
        self.job_attempts: JobLimits = {}
        self._lowest_job_limit = 0

    def set_job_attempts(self, limits: JobLimits) -> None:
        """Replace the limits by job name."""
        self.job_attempts = limits
        self._lowest_job_limit = min(filter(None, limits.values()), default=0)

    @property
    def max_attempts(self) -> int:
        """The limit of a message that is not a call of a known job."""
        override = self.max_attempts_override
        return self.queue.policy.max_attempts if override is None else override

    @property
    def lowest_max_attempts(self) -> int:
        """A lower bound of `max_attempts_for`, which saves reading and parsing bodies."""
        override, of_queue = self.max_attempts_override, self.queue.policy.max_attempts
        if not self.job_attempts:
            return of_queue if override is None else override
        return min(filter(None, (override, of_queue, self._lowest_job_limit)), default=0)

    def max_attempts_for(self, seq: int, body: bytes = b"") -> int:
        """Return the limit of a message. `body` is empty if the caller does not have it."""
        limit = self.max_attempts_override
        if self.job_attempts:
            limit = self.job_attempts.get(job_name(body or self._read_body(seq)), limit)
        return self.queue.policy.max_attempts if limit is None else limit

    def _read_body(self, seq: int) -> bytes:  # noqa: ARG002
        """Return a stored body. Only the host can read it."""
        return b""


class LimitsRecord(msgspec.Struct):
    """The stored limits of a group. `jobs` omits the limits that equal `limit`."""

    limit: int | None = None
    jobs: dict[str, int | None] = {}


class GroupDeclarations:
    """What the consumers of one group have declared."""

    __slots__ = ("by_process", "has_started", "latest", "stored")

    def __init__(self) -> None:
        #: The limit of each running process, in the order of their starts. None is the host.
        self.by_process: dict[object, int | None] = {}
        #: Whether a consumer has started under this host.
        self.has_started = False
        #: The limits of the consumer that started last, or None if they are unknown.
        self.latest: LimitsRecord | None = None
        self.stored = LimitsRecord()

    @property
    def limit(self) -> int | None:
        """The newest limit of a running process, or else that of the last consumer to start."""
        running = (each for each in reversed(self.by_process.values()) if each is not None)
        return next(running, None if self.latest is None else self.latest.limit)
