"""Builds the `ConsumerSpec` of a handler, and checks that its options fit together."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, Unpack

from embedq.errors import InvalidOption, invalid_value
from embedq.names import check_queue_name
from embedq.payload import unsupported_type
from embedq.workers.consumer.options import (
    ConsumerOptions,
    ParsedConsumerOptions,
    ParsedPoolOptions,
    PoolOptions,
    check_int,
    invalid_option,
    parse_options,
)
from embedq.workers.consumer.signature import Signature, is_async, read_signature
from embedq.workers.consumer.spec import ConsumerSpec, reference_to

if TYPE_CHECKING:
    from embedq.workers.calling.harness import Harness

#: The maximum number of threads per consumer.
THREADS_MAX: Final = 1_000
#: The maximum number of asyncio tasks per consumer.
TASKS_MAX: Final = 10_000
#: The maximum number of worker processes per consumer.
PROCESSES_MAX: Final = 256
_UNTYPED: Final = (None, object, Any)


def make_spec(
    function: Callable[..., object],
    *,
    queue: str,
    type: object = None,
    **arguments: Unpack[ConsumerOptions],
) -> ConsumerSpec:
    """Validate a consumer's options and inspect its handler.

    The caller must have rejected unknown options.

    Raises:
        InvalidOption: An option or the handler is invalid.
        InvalidName: The queue or group name is invalid.
    """
    check_queue_name(queue)
    options = parse_options(arguments, ConsumerOptions, ParsedConsumerOptions)
    pool_options = parse_options(arguments, PoolOptions, ParsedPoolOptions)
    _check_batch_per_key(options)
    harness = spark_harness(options.spark, pool_options.spark_session, function, pool_options.pool)
    called = function if harness is None or not callable(function) else harness.adapt(function)
    signature = read_signature(called, batch=options.batch is not None)
    if signature.type is None:
        _check_type(type, queue)
    _check_pool(pool_options, signature, options.batch)
    name = options.name or _name_of(function)
    if pool_options.pool == "process":
        reference_to(function, queue, options.group, name)
    limits = options.delivery_limits(key_header=options.key_header)
    _check_prefetch(pool_options.prefetch, options)
    return ConsumerSpec(
        queue=queue,
        group=options.group,
        name=name,
        function=function,
        signature=signature,
        type=type,
        options=options,
        pool_options=pool_options,
        limits=limits,
        quotas=options.quotas,
        harness=harness,
    )


def _check_batch_per_key(options: ParsedConsumerOptions) -> None:
    if options.batch is None and options.batch_per_key > 1:
        hint = f"add batch={options.batch_per_key}"
        raise invalid_option("batch_per_key", options.batch_per_key, "used with batch=", hint)


def _check_type(kind: object, queue: str) -> None:
    """Reject a queue type that would dead-letter every message as undecodable."""
    unsupported = None if kind in _UNTYPED else unsupported_type(kind)
    if unsupported is not None:
        raise InvalidOption(
            f"queue {queue!r} has the unsupported body type {unsupported}",
            hint="use a type that can be decoded from JSON, or annotate the handler",
            argument="type",
        )


def _check_pool(options: ParsedPoolOptions, signature: Signature, batch: int | None) -> None:
    if options.pool == "thread" and signature.is_async:
        expected = '"process" or omitted for an async def'
        raise invalid_option("pool", options.pool, expected, "remove pool=")
    maximum = _max_concurrency(signature, batch, options.pool)
    check_int("concurrency", options.concurrency, 1, maximum)


def _max_concurrency(signature: Signature, batch: int | None, pool: str | None) -> int:
    if pool == "process":
        return PROCESSES_MAX
    return TASKS_MAX if signature.is_async and batch is None else THREADS_MAX


def _check_prefetch(prefetch: int | None, options: ParsedConsumerOptions) -> None:
    if prefetch is None:
        return
    if options.batch is not None:
        raise invalid_option("prefetch", prefetch, "omitted with batch=", "remove prefetch=")
    if prefetch > 1 and (options.rate or options.rate_per_key):
        raise invalid_option("prefetch", prefetch, "1 with a rate", "remove prefetch=")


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
        raise invalid_option("spark_session", mode, '"isolated" or "shared"')
    if factory is None:
        if mode is not None:
            raise invalid_option(
                "spark_session", mode, "used with spark=", "add a session factory"
            )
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
