"""The keyword options of consumers. Jobs share `PoolOptions` and `LimitOptions`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Literal, TypedDict

from embedq.broker.limits.options import DeclaredQuota
from embedq.policy import Duration, RetryPolicy


class PoolOptions(TypedDict, total=False):
    """The options that configure the threads, tasks or processes of a consumer or a job queue."""

    concurrency: int
    pool: str | None
    prefetch: int | None
    max_messages: int | None
    max_rss: int | str | None
    max_age: Duration | None
    spark_session: Literal["isolated", "shared"] | None


class LimitOptions(TypedDict, total=False):
    """The rate and concurrency limits of a consumer or a job."""

    rate: str | None
    rate_per_key: str | None
    concurrency_per_key: int | None
    fair: bool
    quota: DeclaredQuota | Sequence[DeclaredQuota] | None
    cost: float | Callable[..., float] | None


class ConsumerOptions(PoolOptions, LimitOptions, total=False):
    """The keyword options of `Queue.consumer`."""

    group: str
    timeout: Duration | None
    batch: int | None
    batch_per_key: int
    linger: Duration | None
    retry: RetryPolicy | None
    compete: bool
    name: str | None
    spark: Callable[[], Any] | None
    key_header: str
