"""Validation of the options of a consumer."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final, Unpack

from embedq.broker.limits.options import parse_limits, parse_quotas
from embedq.clock import parse_duration
from embedq.errors import InvalidOption, invalid_value, short_repr
from embedq.limits import LIMITS
from embedq.names import check_group_name, check_queue_name
from embedq.payload import unsupported_type
from embedq.policy import RetryPolicy
from embedq.support.sizes import parse_size
from embedq.workers.consumer.options import ConsumerOptions
from embedq.workers.consumer.signature import Signature, is_async, read_signature
from embedq.workers.consumer.spec import PREFETCH_MAX, ConsumerSpec, reference_to

if TYPE_CHECKING:
    from embedq.workers.calling.harness import Harness

Duration = str | float | timedelta

#: The maximum number of threads per consumer.
THREADS_MAX: Final = 1_000
#: The maximum number of asyncio tasks per consumer.
TASKS_MAX: Final = 10_000
_LINGER_MAX_S: Final = 3600.0
_AGE_MIN_S: Final = 1.0
_RSS_MIN: Final = 32 << 20
#: The maximum number of worker processes per consumer.
PROCESSES_MAX: Final = 256
_UNTYPED: Final = (None, object, Any)


def make_spec(
    function: Callable[..., object],
    *,
    queue: str,
    type: object = None,
    **options: Unpack[ConsumerOptions],
) -> ConsumerSpec:
    """Validate a consumer's options and inspect its handler.

    The caller must have rejected unknown options.

    Raises:
        InvalidOption: An option or the handler is invalid.
        InvalidName: The queue or group name is invalid.
    """
    group = options.get("group", "default")
    name = options.get("name")
    pool = options.get("pool")
    concurrency = options.get("concurrency", 1)
    batch = options.get("batch")
    batch_per_key = options.get("batch_per_key", 1)
    compete = options.get("compete", False)
    retry = options.get("retry")
    check_queue_name(queue)
    check_group_name(group)
    if batch is not None:
        check_int("batch", batch, 1, LIMITS.batch_messages)
    check_int("batch_per_key", batch_per_key, 1, LIMITS.batch_messages)
    if batch is None and batch_per_key > 1:
        hint = f"add batch={batch_per_key}"
        raise _invalid("batch_per_key", batch_per_key, "used with batch=", hint)
    harness = spark_harness(options.get("spark"), options.get("spark_session"), function, pool)
    called = function if harness is None or not callable(function) else harness.adapt(function)
    signature = read_signature(called, batch=batch is not None)
    if signature.type is None:
        _check_type(type, queue)
    _check_pool(pool, is_async=signature.is_async)
    check_int("concurrency", concurrency, 1, _max_concurrency(signature, batch, pool))
    _check_types(compete, retry, name)
    name = name or _name_of(function)
    if pool == "process":
        reference_to(function, queue, group, name)
    quotas, cost = parse_quotas(options.get("quota")), options.get("cost")
    limits = parse_limits(
        quotas=[each.name for each in quotas],
        cost=cost,
        rate=options.get("rate"),
        rate_per_key=options.get("rate_per_key"),
        concurrency_per_key=options.get("concurrency_per_key"),
        key_header=options.get("key_header"),
        fair=options.get("fair", False),
    )
    has_rate = bool(options.get("rate") or options.get("rate_per_key"))
    return ConsumerSpec(
        queue=queue,
        group=group,
        name=name,
        function=function,
        signature=signature,
        type=type,
        concurrency=concurrency,
        timeout=parse_timeout(options.get("timeout")),
        batch=batch,
        batch_per_key=batch_per_key,
        linger=_linger(options.get("linger"), batch),
        prefetch=_prefetch(options.get("prefetch"), batch, has_rate=has_rate),
        limits=limits,
        quotas=quotas,
        cost=cost if callable(cost) else None,
        retry=retry,
        compete=compete,
        uses_processes=pool == "process",
        harness=harness,
        **_process_options(options),
    )


def _max_concurrency(signature: Signature, batch: int | None, pool: str | None) -> int:
    if pool == "process":
        return PROCESSES_MAX
    return TASKS_MAX if signature.is_async and batch is None else THREADS_MAX


def _check_type(kind: object, queue: str) -> None:
    """Reject a queue type that would dead-letter every message as undecodable."""
    unsupported = None if kind in _UNTYPED else unsupported_type(kind)
    if unsupported is not None:
        raise InvalidOption(
            f"queue {queue!r} has the unsupported body type {unsupported}",
            hint="use a type that can be decoded from JSON, or annotate the handler",
            argument="type",
        )


def _check_pool(pool: object, *, is_async: bool) -> None:
    if pool not in (None, "thread", "process"):
        raise _invalid(
            "pool",
            pool,
            '"thread" or "process"',
            'use pool="process" for worker processes, or omit pool=',
        )
    if pool == "thread" and is_async:
        raise _invalid("pool", pool, '"process" or omitted for an async def', "remove pool=")


def _max_messages(value: int) -> int:
    check_int("max_messages", value, 1, 1_000_000_000)
    return value


def _max_rss(value: int | str) -> int:
    if (size := parse_size(value, "max_rss")) < _RSS_MIN:
        raise _invalid("max_rss", value, f"at least {_RSS_MIN >> 20} MiB")
    return size


def _max_age(value: Duration) -> float:
    if (seconds := parse_duration(value, "max_age")) < _AGE_MIN_S:
        raise _invalid("max_age", value, f"{_AGE_MIN_S:g} seconds or more")
    return seconds


#: The options that need worker processes, with the functions that validate and convert them.
_PROCESS_OPTIONS: Final[dict[str, Callable[[Any], object]]] = {
    "max_messages": _max_messages,
    "max_rss": _max_rss,
    "max_age": _max_age,
}


def _process_options(options: Mapping[str, object]) -> dict[str, Any]:
    """Validate the options that need worker processes, and return them as fields of the spec."""
    given = {name: options[name] for name in _PROCESS_OPTIONS if options.get(name) is not None}
    if given and options.get("pool") != "process":
        name, value = next(iter(given.items()))
        raise _invalid(name, value, 'used with pool="process"')
    return {name: _PROCESS_OPTIONS[name](value) for name, value in given.items()}


def parse_timeout(value: Duration | None) -> float | None:
    """Return a handler timeout in seconds. Raises InvalidOption."""
    if value is None:
        return None
    seconds = parse_duration(value, "timeout")
    if not 0 < seconds <= LIMITS.delay_max_s:
        expected = f"positive and at most {LIMITS.delay_max_s:g} seconds"
        raise _invalid("timeout", value, expected, "use None for no timeout")
    return seconds


def _linger(value: Duration | None, batch: int | None) -> float:
    if value is None:
        return 0.0
    if batch is None:
        raise _invalid("linger", value, "used with batch=", "add batch=100")
    seconds = parse_duration(value, "linger")
    if seconds > _LINGER_MAX_S:
        raise _invalid("linger", value, f"at most {_LINGER_MAX_S:g} seconds")
    return seconds


def _prefetch(value: int | None, batch: int | None, *, has_rate: bool) -> int | None:
    if value is not None:
        check_int("prefetch", value, 1, PREFETCH_MAX)
        if batch is not None:
            raise _invalid("prefetch", value, "omitted with batch=", "remove prefetch=")
        if has_rate and value > 1:
            raise _invalid("prefetch", value, "1 with a rate", "remove prefetch=")
    return value


def check_int(argument: str, value: object, low: int, high: int) -> None:
    """Raise InvalidOption unless `value` is an integer from `low` to `high`."""
    if type(value) is not int or not low <= value <= high:
        raise _invalid(argument, value, f"an integer from {low} to {high}")


def _check_types(compete: object, retry: object, name: object) -> None:
    if not isinstance(compete, bool):
        raise _invalid("compete", compete, "True or False")
    if not isinstance(retry, RetryPolicy | None):
        raise _invalid("retry", retry, "a RetryPolicy", "write retry=RetryPolicy(max_attempts=3)")
    if name is not None and (not isinstance(name, str) or not name):
        raise _invalid("name", name, "a non-empty str", "omit it to use the function's name")


def _invalid(
    argument: str, value: object, expected: str, hint: str | None = None
) -> InvalidOption:
    return InvalidOption(
        f"consumer option {argument} must be {expected}, got {short_repr(value)}",
        hint=hint,
        argument=argument,
    )


def _name_of(function: Callable[..., object]) -> str:
    name = getattr(function, "__qualname__", None) or getattr(
        getattr(function, "func", None), "__qualname__", None
    )
    return str(name or type(function).__qualname__).rpartition("<locals>.")[2]


def spark_harness(
    factory: object, mode: str | None, function: object, pool: object
) -> Harness | None:
    """Return the harness for `consumer(spark=factory)`, or None without a factory.

    Raises:
        InvalidOption: The options cannot be combined with Spark.
        MissingExtra: PySpark is not installed.
    """
    if mode not in (None, "isolated", "shared"):
        raise _invalid("spark_session", mode, '"isolated" or "shared"')
    if factory is None:
        if mode is not None:
            raise _invalid("spark_session", mode, "used with spark=", "add a session factory")
        return None
    if not callable(factory) or isinstance(factory, type):
        hint = "pass a named function that returns embedq.spark.session('jobs')"
        raise invalid_value("spark", factory, "a function that returns a session", hint)
    if pool == "process":
        raise InvalidOption(
            "spark= cannot be combined with pool='process': jobs run on threads of the driver",
            hint="remove pool=; Spark distributes the work itself",
            argument="pool",
        )
    if callable(function) and is_async(function):
        raise InvalidOption(
            "spark= cannot be used with an async handler: it would block the event loop",
            hint="declare the handler with def",
            argument="spark",
        )
    from embedq.spark.consumers.harness import SparkHarness  # noqa: PLC0415  # optional

    return SparkHarness(factory, mode)
