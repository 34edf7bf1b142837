"""The keyword options of consumers. Jobs share `PoolOptions` and `LimitOptions`.

A TypedDict declares each option: its type, its validation as an `Option`, and its description for
the API reference as a `#:` comment. The struct below the TypedDict holds the parsed values and the
defaults.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from types import NoneType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NamedTuple,
    TypedDict,
    TypeVar,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec

from embedq.broker.limits.options import DeclaredQuota, DeliveryLimit, parse_limits, parse_quotas
from embedq.clock import parse_duration
from embedq.errors import InvalidOption, short_repr
from embedq.limits import LIMITS
from embedq.names import check_group_name
from embedq.policy import Duration, RetryPolicy
from embedq.support.sizes import parse_size

#: The maximum number of messages that one claim prefetches.
PREFETCH_MAX: Final = 512
_LINGER_MAX_S: Final = 3600.0
_AGE_MIN_S: Final = 1.0
_RSS_MIN: Final = 32 << 20

_Parsed = TypeVar("_Parsed", bound=msgspec.Struct)


class Requirement(NamedTuple):
    """Another option without which an option is refused."""

    option: str
    #: The value that the other option must have. None means any value except None.
    value: str | None = None
    hint: str | None = None

    def is_met(self, arguments: Mapping[str, object]) -> bool:
        """Return whether the keyword arguments of a call contain the required option."""
        given = arguments.get(self.option)
        return given is not None if self.value is None else given == self.value

    def __str__(self) -> str:
        return f"{self.option}=" if self.value is None else f'{self.option}="{self.value}"'


class Option(NamedTuple):
    """The validation of one option."""

    #: Converts (argument, name of the option) to the parsed value. Raises a UsageError.
    parse: Callable[[Any, str], object]
    needs: Requirement | None = None


_PROCESSES: Final = Requirement("pool", "process")
_BATCHES: Final = Requirement("batch", hint="add batch=100")


class PoolOptions(TypedDict, total=False):
    """Options of the pool that runs the handler. Those of a job apply to its whole queue."""

    # The maximum depends on the handler, so `make_spec` validates it.
    #: The number of threads, asyncio tasks or worker processes.
    concurrency: int
    #: "process" runs the handler in worker processes. By default, a `def` handler runs in threads
    #: and an `async def` handler runs on an event loop.
    pool: Annotated[str | None, Option(_parse_pool)]
    #: The maximum number of messages that a thread, event loop or worker process claims at once,
    #: from 1 to 512. By default it adapts to the handler's speed, but is 1 with PostgreSQL or on
    #: another machine.
    prefetch: Annotated[int | None, Option(_integer(1, PREFETCH_MAX))]
    #: Replace a worker process after this many messages.
    max_messages: Annotated[int | None, Option(_integer(1, 1_000_000_000), needs=_PROCESSES)]
    #: Replace a worker process when its memory use exceeds this size.
    max_rss: Annotated[int | str | None, Option(_parse_max_rss, needs=_PROCESSES)]
    #: Replace a worker process after this duration.
    max_age: Annotated[Duration | None, Option(_parse_max_age, needs=_PROCESSES)]
    # `spark_harness` validates it together with `spark`, also for streams.
    #: "isolated", the default, gives each call its own copy of the session of `spark`, and
    #: releases what it has cached. With "shared", calls share views, settings and cached data.
    spark_session: Literal["isolated", "shared"] | None


class ParsedPoolOptions(msgspec.Struct, frozen=True):
    """The values of `PoolOptions`. A worker process receives them, so they must be picklable."""

    concurrency: int = 1
    pool: str | None = None
    prefetch: int | None = None
    max_messages: int | None = None
    max_rss: int | None = None  # bytes
    max_age: float | None = None  # seconds
    spark_session: str | None = None


class LimitOptions(TypedDict, total=False):
    """Rate and concurrency limits. They apply to the group of a consumer, or to one job."""

    # `parse_limits` validates these options together.
    #: The maximum rate at which messages start, across all processes, such as "10/s".
    rate: str | None
    #: The maximum rate for each limit key.
    rate_per_key: str | None
    #: The maximum number of running messages for each limit key.
    concurrency_per_key: int | None
    #: Whether the limit keys take turns within a priority. Requires `key_header` in a consumer,
    #: and `limit_key` in a job.
    fair: bool
    #: A `Quota` or a list of them. A message starts when all of them admit it.
    quota: Annotated[DeclaredQuota | Sequence[DeclaredQuota] | None, Option(_parse_quota)]
    #: What a message counts against rates (default 1), or a function of its body. The function of
    #: a job receives the job's arguments.
    cost: float | Callable[..., float] | None


class ParsedLimitOptions(msgspec.Struct, frozen=True):
    """The values of `LimitOptions`."""

    rate: str | None = None
    rate_per_key: str | None = None
    concurrency_per_key: int | None = None
    fair: bool = False
    quotas: tuple[DeclaredQuota, ...] = msgspec.field(default=(), name="quota")
    cost: float | Callable[..., float] | None = None

    def delivery_limits(
        self,
        *,
        key_header: str | None = None,
        scope: tuple[str, str] | None = None,
        computed_key: bool = False,
    ) -> tuple[DeliveryLimit, ...]:
        """Return the limits for the host to enforce. Raises InvalidOption."""
        return parse_limits(
            rate=self.rate,
            rate_per_key=self.rate_per_key,
            concurrency_per_key=self.concurrency_per_key,
            fair=self.fair,
            quotas=[each.name for each in self.quotas],
            cost=self.cost,
            key_header=key_header,
            scope=scope,
            computed_key=computed_key,
        )


class ConsumerOptions(PoolOptions, LimitOptions, total=False):
    """Options of the consumer."""

    #: The consumer group (default "default"). Each group receives every message.
    group: Annotated[str, Option(_parse_group)]
    #: The time limit of one attempt.
    timeout: Annotated[Duration | None, Option(parse_timeout)]
    #: Call the handler with a `Batch` of up to this many messages.
    batch: Annotated[int | None, Option(_integer(1, LIMITS.batch_messages))]
    #: The maximum number of consecutive messages of one ordering key in a batch (default 1). If
    #: one fails, the later ones return without using an attempt.
    batch_per_key: Annotated[int, Option(_integer(1, LIMITS.batch_messages))]
    #: How long a message may wait for its batch to fill.
    linger: Annotated[Duration | None, Option(_parse_linger, needs=_BATCHES)]
    #: A `RetryPolicy` that overrides the queue's.
    retry: Annotated[RetryPolicy | None, Option(_parse_retry)]
    #: Allow a different handler to share the group.
    compete: Annotated[bool, Option(_parse_flag)]
    #: The consumer name shown in logs and events.
    name: Annotated[str | None, Option(_parse_name)]
    # `spark_harness` validates it.
    #: A function that returns the Spark session for the handler's jobs.
    spark: Callable[[], Any] | None
    # `parse_limits` validates it.
    #: The message header that contains the limit key (default "limit-key").
    key_header: str


class ParsedConsumerOptions(ParsedLimitOptions, frozen=True):
    """The values of `ConsumerOptions`, except those of the pool."""

    group: str = "default"
    timeout: float | None = None  # seconds
    batch: int | None = None
    batch_per_key: int = 1
    linger: float = 0.0  # seconds
    retry: RetryPolicy | None = None
    compete: bool = False
    name: str | None = None
    spark: Callable[[], Any] | None = None
    key_header: str | None = None


class DeclaredOption(NamedTuple):
    """What the annotation of an option declares."""

    #: None if the option is validated together with others.
    validation: Option | None
    accepts_none: bool


@cache
def declared_options(declaration: type) -> dict[str, DeclaredOption]:
    """Return the options of a TypedDict by name."""
    # With empty local names, an inherited annotation is evaluated only in its own module.
    hints = get_type_hints(declaration, localns={}, include_extras=True)
    declared = {}
    for name, hint in hints.items():
        kind, validation = get_args(hint) if get_origin(hint) is Annotated else (hint, None)
        declared[name] = DeclaredOption(validation, accepts_none=NoneType in get_args(kind))
    return declared


def parse_options(
    arguments: Mapping[str, object], declaration: type, result: type[_Parsed]
) -> _Parsed:
    """Validate the keyword arguments for which the struct `result` has fields, and return it.

    A field has the name of its option in the TypedDict `declaration`, or gives that name with
    `msgspec.field(name=...)`. None selects the default if the type of the option includes None.

    Raises:
        UsageError: An argument is invalid, or lacks another option that it needs.
    """
    declared = declared_options(declaration)
    values: dict[str, object] = {}
    for field, name in zip(result.__struct_fields__, result.__struct_encode_fields__, strict=True):
        validation, accepts_none = declared[name]
        value = arguments.get(name)
        if name not in arguments or (value is None and accepts_none):
            continue
        if validation is not None:
            needs = validation.needs
            if needs is not None and not needs.is_met(arguments):
                raise invalid_option(name, value, f"used with {needs}", needs.hint)
            value = validation.parse(value, name)
        values[field] = value
    return result(**values)


def invalid_option(
    name: str, value: object, expected: str, hint: str | None = None
) -> InvalidOption:
    """Return the error for an invalid value of a consumer option."""
    return InvalidOption(
        f"consumer option {name} must be {expected}, got {short_repr(value)}",
        hint=hint,
        argument=name,
    )


def check_int(name: str, value: object, low: int, high: int) -> int:
    """Return `value` if it is an integer from `low` to `high`, or raise InvalidOption."""
    if type(value) is not int or not low <= value <= high:
        raise invalid_option(name, value, f"an integer from {low} to {high}")
    return value


def parse_timeout(value: Duration | None, name: str = "timeout") -> float | None:
    """Return a handler timeout in seconds. Raises InvalidOption."""
    if value is None:
        return None
    seconds = parse_duration(value, name)
    if not 0 < seconds <= LIMITS.delay_max_s:
        expected = f"positive and at most {LIMITS.delay_max_s:g} seconds"
        raise invalid_option(name, value, expected, "use None for no timeout")
    return seconds


def _integer(low: int, high: int) -> Callable[[object, str], int]:
    return lambda value, name: check_int(name, value, low, high)


def _parse_flag(value: object, name: str) -> bool:
    if not isinstance(value, bool):
        raise invalid_option(name, value, "True or False")
    return value


def _parse_pool(value: str, name: str) -> str:
    if value not in ("thread", "process"):
        hint = 'use pool="process" for worker processes, or omit pool='
        raise invalid_option(name, value, '"thread" or "process"', hint)
    return value


def _parse_max_rss(value: int | str, name: str) -> int:
    if (size := parse_size(value, name)) < _RSS_MIN:
        raise invalid_option(name, value, f"at least {_RSS_MIN >> 20} MiB")
    return size


def _parse_max_age(value: Duration, name: str) -> float:
    if (seconds := parse_duration(value, name)) < _AGE_MIN_S:
        raise invalid_option(name, value, f"{_AGE_MIN_S:g} seconds or more")
    return seconds


def _parse_quota(value: object, _name: str) -> tuple[DeclaredQuota, ...]:
    return parse_quotas(value)


def _parse_group(value: str, _name: str) -> str:
    return check_group_name(value)


def _parse_linger(value: Duration, name: str) -> float:
    if (seconds := parse_duration(value, name)) > _LINGER_MAX_S:
        raise invalid_option(name, value, f"at most {_LINGER_MAX_S:g} seconds")
    return seconds


def _parse_retry(value: object, name: str) -> RetryPolicy:
    if not isinstance(value, RetryPolicy):
        hint = "write retry=RetryPolicy(max_attempts=3)"
        raise invalid_option(name, value, "a RetryPolicy", hint)
    return value


def _parse_name(value: object, name: str) -> str:
    if not isinstance(value, str) or not value:
        raise invalid_option(name, value, "a non-empty str", "omit it to use the function's name")
    return value
