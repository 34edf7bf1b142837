"""The attempt limits of a group's messages that store no limit of their own."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Protocol

from embedq.broker.jobs.calls import job_name
from embedq.policy import QueuePolicy


class _Queue(Protocol):
    @property
    def policy(self) -> QueuePolicy: ...


class AttemptLimits:
    """The base of the host's and the clients' groups. A limit of 0 means unlimited.

    The limit of the called job takes precedence over the consumer's, and that over the queue's.
    Consumers set the limits when they start and after a failover; they are not persisted.
    """

    __slots__ = ("_lowest_job_limit", "is_unlimited", "job_attempts", "max_attempts_override")

    queue: _Queue

    def __init__(self) -> None:
        #: A consumer's replacement for the queue's default `max_attempts`.
        self.max_attempts_override: int | None = None
        #: The limit of each job by name. None selects the queue's default.
        self.job_attempts: Mapping[str, int | None] = {}
        self._lowest_job_limit = 0
        #: Whether the queue's limit does not apply to the message with a seq. The host sets it.
        self.is_unlimited: Callable[[int], bool] = lambda _: False

    def update_job_attempts(self, limits: Mapping[str, int | None]) -> None:
        """Set the limits of some jobs. Those of other jobs remain, for other workers."""
        self.job_attempts = merged = {**self.job_attempts, **limits}
        self._lowest_job_limit = min(filter(None, merged.values()), default=0)

    @property
    def max_attempts(self) -> int:
        """The limit of a message that is not a call of a known job."""
        override = self.max_attempts_override
        return self.queue.policy.max_attempts if override is None else override

    @property
    def lowest_max_attempts(self) -> int:
        """A lower bound of `max_attempts_for`, which saves reading and parsing bodies."""
        if not self.job_attempts:
            return self.max_attempts
        limits = (self.max_attempts, self.queue.policy.max_attempts, self._lowest_job_limit)
        return min(filter(None, limits), default=0)

    def max_attempts_for(self, seq: int, body: bytes = b"") -> int:
        """Return the limit of a message. `body` is empty if the caller does not have it."""
        limit = self.max_attempts_override
        if self.job_attempts:
            limit = self.job_attempts.get(job_name(body or self._read_body(seq)), limit)
        if limit is not None:
            return limit
        return 0 if self.is_unlimited(seq) else self.queue.policy.max_attempts

    def _read_body(self, seq: int) -> bytes:  # noqa: ARG002
        """Return a stored body. Only the host can read it."""
        return b""
