"""The keyword options of `Broker.job`, declared like those of `workers.consumer.options`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Final, TypedDict

import msgspec

from embedq.broker.limits.options import LIMIT_KEY_EXAMPLE
from embedq.clock import parse_duration, to_ms
from embedq.errors import InvalidOption, invalid_value
from embedq.message import draft
from embedq.names import check_key, check_queue_name
from embedq.policy import Duration, RetryPolicy
from embedq.support.unknown_names import check_known
from embedq.telemetry.log_levels import parse_log_level
from embedq.workers.consumer.options import (
    LimitOptions,
    Option,
    ParsedLimitOptions,
    PoolOptions,
    parse_options,
    parse_timeout,
)

_DAY_S: Final = 86_400
_RESULT_TTL_MAX_S: Final = 36_500 * _DAY_S
#: Applies to a job with `at_most_once` until it starts. The limit overrides that of its queue.
_RETRY_BEFORE_START: Final = RetryPolicy(max_attempts=5)


class QueueWideOptions(PoolOptions, total=False):
    """The Spark session. Like the pool, it applies to the job's whole queue."""

    # The consumer of the queue validates it.
    #: A function that returns the Spark session for the jobs.
    spark: Callable[[], Any] | None


class _PerJobOptions(TypedDict, total=False):
    """Options of the job."""

    #: The name stored in messages. The default is "module.function".
    name: Annotated[str, Option(_parse_name)]
    #: The queue name. By default, each job has a queue with its own name.
    queue: Annotated[str, Option(_parse_queue)]
    #: The `RetryPolicy` for failed attempts. The default allows five attempts within 15 seconds;
    #: see `RetryPolicy.for_duration` for a longer period.
    retry: Annotated[RetryPolicy | None, Option(_parse_retry)]
    #: The time limit of one attempt of this job. By default, there is none.
    timeout: Annotated[Duration | None, Option(parse_timeout)]
    #: If true, a call that has started never starts again by itself. Any failure or interruption
    #: makes it a dead letter.
    at_most_once: bool
    #: If true, a forced cancellation stops a running call as a timeout does. A thread can only be
    #: abandoned.
    interruptible: bool
    #: The priority of its calls, from 0 (the default) to 9 (the highest).
    priority: Annotated[int, Option(_parse_priority)]
    #: How long a successful job and its result are kept (default 1 day).
    result_ttl: Annotated[Duration, Option(_parse_result_ttl)]
    # `Broker.queue` validates it.
    #: How long the job's queue keeps finished calls and their history, including step durations.
    #: It is stored like the option of `Broker.queue`.
    retain: Duration | None
    #: Whether to store the return value (default true). If not, it is None.
    store_result: bool
    #: Overrides the broker's `job_logs` setting: a level such as "info", or "off".
    job_logs: Annotated[str | None, Option(parse_log_level)]


class _JobLimitOptions(LimitOptions, total=False):
    """The key for the limits of a job."""

    #: A function that receives the job's arguments and returns its limit key.
    limit_key: Annotated[Callable[..., object] | None, Option(_parse_limit_key)]


class OptionsWithoutSpark(PoolOptions, _PerJobOptions, _JobLimitOptions, total=False):
    """The keyword options of `Broker.job`, for a signature that requires `spark`."""


class JobOptions(QueueWideOptions, OptionsWithoutSpark, total=False):
    """The keyword options of `Broker.job`."""


class ParsedJobOptions(ParsedLimitOptions, frozen=True):
    """The values of `JobOptions`, except `QueueWideOptions`, which the queue's consumer parses."""

    name: str | None = None
    queue: str | None = None
    retry: RetryPolicy | None = None
    timeout: float | None = None  # seconds
    at_most_once: bool = False
    interruptible: bool = False
    priority: int | None = None
    result_ttl_ms: int = msgspec.field(default=_DAY_S * 1000, name="result_ttl")
    retain: Duration | None = None
    store_result: bool = True
    job_logs: str | None = None  # None means that the broker's setting applies
    limit_key: Callable[..., object] | None = None


def parse_job_options(options: JobOptions) -> ParsedJobOptions:
    """Validate the keyword arguments of `Broker.job`. Raises a UsageError."""
    check_known("broker.job", options, JobOptions)
    parsed = parse_options(options, JobOptions, ParsedJobOptions)
    if not parsed.at_most_once:
        return parsed
    if parsed.retry is not None and parsed.retry.max_attempts != 1:
        raise InvalidOption(
            "at_most_once=True allows one attempt, but retry has "
            f"max_attempts={parsed.retry.max_attempts!r}",
            hint="remove retry=, or override an inherited policy with retry=None; a step with "
            "step.using(retry=...) can run several times, so it must be safe to repeat",
            argument="retry",
        )
    return msgspec.structs.replace(parsed, retry=_RETRY_BEFORE_START)


def _parse_name(value: str, _name: str) -> str:
    return check_key(value, "job name")


def _parse_queue(value: str, _name: str) -> str:
    return check_queue_name(value)


def _parse_retry(value: object, name: str) -> RetryPolicy:
    if not isinstance(value, RetryPolicy):
        hint = "write retry=RetryPolicy(max_attempts=3)"
        raise invalid_value(name, value, "a RetryPolicy", hint)
    return value


def _parse_priority(value: int, _name: str) -> int | None:
    return draft(b"", priority=value).priority


def _parse_result_ttl(value: Duration, name: str) -> int:
    seconds = parse_duration(value, name)
    if not 1 <= seconds <= _RESULT_TTL_MAX_S:
        hint = "use store_result=False to discard the return value"
        raise invalid_value(name, value, "between 1 second and 36500 days", hint)
    return to_ms(seconds)


def _parse_limit_key(value: object, name: str) -> Callable[..., object]:
    if not callable(value):
        hint = f"write {LIMIT_KEY_EXAMPLE}"
        raise invalid_value(name, value, "a function of the job's arguments", hint)
    return value
