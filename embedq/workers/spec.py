"""Consumer options, their validation, and the registry of a broker's consumers."""

from __future__ import annotations

import inspect
import logging
import os
import sys
import threading
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any, ClassVar, Final, NamedTuple, Protocol

from embedq.broker.limits.options import KEY_HEADER, DeliveryLimit, parse_limits
from embedq.broker.redaction import Redact
from embedq.clock import parse_duration
from embedq.errors import DuplicateConsumer, InvalidOption, short_repr
from embedq.limits import LIMITS
from embedq.names import check_group_name, check_queue_name
from embedq.payload import unsupported_type
from embedq.policy import RetryPolicy
from embedq.support.sizes import parse_size
from embedq.workers.hooks import Hooks
from embedq.workers.signature import Signature, describe_handler, is_async, read_signature

Duration = str | float | timedelta

#: The maximum number of threads per consumer.
THREADS_MAX: Final = 1_000
#: The maximum number of asyncio tasks per consumer.
TASKS_MAX: Final = 10_000
#: The maximum number of messages that one claim prefetches.
PREFETCH_MAX: Final = 512
_LINGER_MAX_S: Final = 3600.0
_AGE_MIN_S: Final = 1.0
_RSS_MIN: Final = 32 << 20
#: The maximum number of worker processes per consumer.
PROCESSES_MAX: Final = 256
_log = logging.getLogger("embedq.workers")
_UNTYPED: Final = (None, object, Any)


_MOVE_HINT = "move it to the top level of a module, where another process can import it"


@dataclass(frozen=True, slots=True)
class Route:
    """The function and the options with which one message is handled."""

    #: Receives the body and the delivery.
    call: Callable[..., Any]
    is_async: bool
    timeout: float | None
    retry: RetryPolicy
    #: Whether the attempt also fails if the function returns normally after its timeout.
    strict_timeout: bool = False


class Router(Protocol):
    """Selects a route for each message of a consumer; implemented for jobs. Thread-safe."""

    #: Whether any of the consumer's own routes is async.
    uses_loop: bool

    def route(self, body: bytes) -> Route | None:
        """Return a message's route, or None to use the consumer's handler. Must not raise."""
        ...


@dataclass(eq=False, slots=True, kw_only=True)
class ConsumerSpec:
    """The validated options of one consumer, built by `make_spec`.

    The fields mirror the arguments of `Queue.consumer`, with durations in seconds and sizes in
    bytes. `type` is the queue's body type.
    """

    queue: str
    group: str
    name: str
    function: Callable[..., object]
    signature: Signature
    type: object = None
    concurrency: int = 1
    timeout: float | None = None
    batch: int | None = None
    linger: float = 0.0
    prefetch: int | None = None
    limits: tuple[DeliveryLimit, ...] = ()
    retry: RetryPolicy | None = None
    compete: bool = False
    uses_processes: bool = False
    max_messages: int | None = None
    max_rss: int | None = None
    max_age: float | None = None
    harness: Harness | None = None
    #: With a router, `timeout` is the shortest timeout of the routes.
    router: Router | None = None
    #: The names of the jobs that are declared on the queue, or None for a plain consumer.
    jobs: tuple[str, ...] | None = None
    #: Further modules that a worker process must import to register this consumer.
    modules: tuple[str, ...] = ()
    #: Set on registration. Distinguishes handlers that share a name, such as one method of two
    #: objects, so that a worker process loads the right one.
    ordinal: int = 0

    @property
    def body_type(self) -> object:
        """The handler's body annotation, or the queue's type if there is none."""
        return self.type if self.signature.type is None else self.signature.type

    @property
    def uses_loop(self) -> bool:
        """Whether any handler needs an event loop."""
        return self.signature.is_async if self.router is None else self.router.uses_loop

    def __repr__(self) -> str:
        return f"<Consumer {self.name!r} of {self.queue!r}/{self.group!r}>"


def make_spec(
    function: Callable[..., object],
    *,
    queue: str,
    group: str = "default",
    type: object = None,
    concurrency: int = 1,
    timeout: Duration | None = None,
    batch: int | None = None,
    linger: Duration | None = None,
    prefetch: int | None = None,
    rate: str | None = None,
    rate_per_key: str | None = None,
    concurrency_per_key: int | None = None,
    key_header: str = KEY_HEADER,
    pool: str | None = None,
    retry: RetryPolicy | None = None,
    compete: bool = False,
    name: str | None = None,
    max_messages: int | None = None,
    max_rss: int | str | None = None,
    max_age: Duration | None = None,
    spark: Callable[[], Any] | None = None,
) -> ConsumerSpec:
    """Validate a consumer's options and inspect its handler.

    Raises:
        InvalidOption: An option or the handler is invalid.
        InvalidName: The queue or group name is invalid.
    """
    check_queue_name(queue)
    check_group_name(group)
    if batch is not None:
        _check_int("batch", batch, 1, LIMITS.batch_messages)
    harness = spark_harness(spark, function, pool)
    called = function if harness is None or not callable(function) else harness.adapt(function)
    signature = read_signature(called, batch=batch is not None)
    if signature.type is None:
        _check_type(type, queue)
    _check_pool(pool, is_async=signature.is_async)
    _check_int("concurrency", concurrency, 1, _max_concurrency(signature, batch, pool))
    _check_bool("compete", compete)
    _check_retry(retry)
    _check_name(name)
    name = name or _name_of(function)
    if pool == "process":
        reference_to(function, queue, group, name)
    limits = parse_limits(
        rate=rate,
        rate_per_key=rate_per_key,
        concurrency_per_key=concurrency_per_key,
        key_header=key_header,
    )
    kept = {"max_messages": max_messages, "max_rss": max_rss, "max_age": max_age}
    return ConsumerSpec(
        queue=queue,
        group=group,
        name=name,
        function=function,
        signature=signature,
        type=type,
        concurrency=concurrency,
        timeout=parse_timeout(timeout),
        batch=batch,
        linger=_linger(linger, batch),
        prefetch=_prefetch(prefetch, batch, has_rate=bool(rate or rate_per_key)),
        limits=limits,
        retry=retry,
        compete=compete,
        uses_processes=pool == "process",
        harness=harness,
        **_recycling(pool, kept),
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
        raise _invalid("pool", pool, '"thread" or "process"', "omit pool= to use threads")
    if pool == "thread" and is_async:
        raise _invalid("pool", pool, '"process" or omitted for an async def', "remove pool=")


def _recycling(pool: object, options: Mapping[str, object]) -> dict[str, Any]:
    """Validate the options that recycle worker processes."""
    given = {name: value for name, value in options.items() if value is not None}
    if given and pool != "process":
        name, value = next(iter(given.items()))
        raise _invalid(name, value, 'used with pool="process"')
    found: dict[str, Any] = {}
    if "max_messages" in given:
        _check_int("max_messages", given["max_messages"], 1, 1_000_000_000)
        found["max_messages"] = given["max_messages"]
    if "max_rss" in given:
        found["max_rss"] = _parse_size("max_rss", given["max_rss"])
    if "max_age" in given:
        seconds = parse_duration(given["max_age"], "max_age")  # type: ignore[arg-type]
        if seconds < _AGE_MIN_S:
            raise _invalid("max_age", given["max_age"], f"{_AGE_MIN_S:g} seconds or more")
        found["max_age"] = seconds
    return found


def _parse_size(argument: str, value: object) -> int:
    """Parse a byte count or a string such as "500MB" or "2GiB"."""
    size = parse_size(value, argument)
    if size < _RSS_MIN:
        raise _invalid(argument, value, f"at least {_RSS_MIN >> 20} MiB")
    return size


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
        _check_int("prefetch", value, 1, PREFETCH_MAX)
        if batch is not None:
            raise _invalid("prefetch", value, "omitted with batch=", "remove prefetch=")
        if has_rate and value > 1:
            raise _invalid("prefetch", value, "1 with a rate", "remove prefetch=")
    return value


def _check_int(argument: str, value: object, low: int, high: int) -> None:
    if type(value) is not int or not low <= value <= high:
        raise _invalid(argument, value, f"an integer from {low} to {high}")


def _check_retry(value: object) -> None:
    if value is not None and not isinstance(value, RetryPolicy):
        raise _invalid("retry", value, "a RetryPolicy", "write retry=RetryPolicy(max_attempts=3)")


def _check_name(value: object) -> None:
    if value is not None and (not isinstance(value, str) or not value):
        raise _invalid("name", value, "a non-empty str", "omit it to use the function's name")


def _check_bool(argument: str, value: object) -> None:
    if type(value) is not bool:
        raise _invalid(argument, value, "True or False")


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


class Service(Protocol):
    """A component that starts and stops with the consumers.

    Its methods must not block or raise.
    """

    def start(self) -> None:
        """Start in the background. Called after the consumers have started."""
        ...

    def stop(self) -> None:
        """Stop. Called before the consumers are drained."""
        ...


class Consumers:
    """The registry of a broker's consumers, services and hooks. Thread-safe."""

    _all: ClassVar[weakref.WeakSet[Consumers]] = weakref.WeakSet()

    @classmethod
    def instances(cls) -> list[Consumers]:
        """Return the registries of all brokers in this process."""
        return list(cls._all)

    def __init__(
        self,
        redact: Callable[[], Redact | None] = lambda: None,
        get_path: Callable[[], str] = str,
        set_path: Callable[[str, str | None], object] = lambda _path, _keys: None,
    ) -> None:
        #: Returns the broker's `redact` setting.
        self.redact = redact
        #: Return and replace the broker's database path.
        self.get_path = get_path
        self.set_path = set_path
        self.services: list[Service] = []
        self.hooks = Hooks()
        #: In a worker process under `Broker.run`, asks the application to stop.
        self.stop_application: Callable[[], None] | None = None
        self._all.add(self)
        self._lock = threading.Lock()
        self._by_group: dict[tuple[str, str], list[ConsumerSpec]] = {}

    def add(self, spec: ConsumerSpec) -> list[ConsumerSpec]:
        """Register a consumer, and return earlier registrations of the handler that it replaces.

        Raises:
            DuplicateConsumer: The group has another handler, and not both set `compete=True`.
        """
        with self._lock:
            members = self._by_group.setdefault((spec.queue, spec.group), [])
            previous = [known for known in members if _replaces(spec, known)]
            others = [known for known in members if not _replaces(spec, known)]
            for other in others:
                if not (spec.compete and other.compete):
                    raise _duplicate(spec, other)
            used = {other.ordinal for other in others if _identity(other) == _identity(spec)}
            spec.ordinal = min(set(range(len(used) + 1)) - used)
            members[:] = [*others, spec]
        if any(not _is_same_handler(known.function, spec.function) for known in previous):
            _log.warning(
                "queue %r, group %r: %s replaces the consumer for another object or wrapper of "
                "the same function; set compete=True on both to run both",
                spec.queue,
                spec.group,
                describe_handler(spec.function),
            )
        return previous

    def keep(self, queues: Collection[str]) -> None:
        """Remove the consumers of all queues except `queues`."""
        with self._lock:
            kept = {key: specs for key, specs in self._by_group.items() if key[0] in queues}
            self._by_group = kept

    def move_to_processes(self, number: int) -> None:
        """Run every consumer in `number` worker processes, overriding its own options.

        Raises:
            InvalidOption: A handler is not importable or uses Spark.
        """
        _check_int("processes", number, 1, PROCESSES_MAX)
        with self._lock:
            for members in self._by_group.values():
                for spec in members:
                    if spec.harness is not None:
                        raise InvalidOption(
                            f"{spec!r} runs Spark jobs on driver threads, so it cannot be "
                            "moved to worker processes",
                            hint="use `embedq run`, or `embedq worker` without --processes",
                            argument="processes",
                        )
                    reference_to(spec.function, spec.queue, spec.group, spec.name)
                members[:] = [
                    replace(spec, uses_processes=True, concurrency=number) for spec in members
                ]

    def __iter__(self) -> Iterator[ConsumerSpec]:
        with self._lock:
            specs = [spec for members in self._by_group.values() for spec in members]
        return iter(specs)

    def __len__(self) -> int:
        with self._lock:
            return sum(map(len, self._by_group.values()))


def _qualified_name(function: object) -> tuple[str | None, str | None]:
    return getattr(function, "__module__", None), getattr(function, "__qualname__", None)


def _identity(spec: ConsumerSpec) -> tuple[object, ...]:
    return spec.name, _qualified_name(spec.function)


def _replaces(new: ConsumerSpec, old: ConsumerSpec) -> bool:
    """Whether `new` replaces `old`. An application factory registers a new object's method."""
    if _is_same_handler(old.function, new.function):
        return True
    return not (new.compete or old.compete) and _has_same_name(old.function, new.function)


def _has_same_name(one: object, other: object) -> bool:
    name = _qualified_name(one)
    # Different lambdas and nested functions can share a name.
    return name == _qualified_name(other) and None not in name and "<" not in str(name[1])


def _is_same_handler(one: Callable[..., object], other: Callable[..., object]) -> bool:
    """Whether `other` is `one`, or its redefinition by a module reload or a notebook cell."""
    if one is other or (inspect.ismethod(one) and one == other):
        return True
    if not _has_same_name(one, other):
        return False
    # One definition that is bound to two objects, or wrapped twice, makes two handlers.
    first, second = inspect.unwrap(one), inspect.unwrap(other)
    return getattr(first, "__func__", first) is not getattr(second, "__func__", second)


def _duplicate(spec: ConsumerSpec, other: ConsumerSpec) -> DuplicateConsumer:
    hint = None
    if spec.compete != other.compete:
        hint = "set compete=True on both consumers to share the messages"
    return DuplicateConsumer(
        f"group {spec.group!r} of queue {spec.queue!r} already has the consumer "
        f"{describe_handler(other.function)}; cannot add {describe_handler(spec.function)}",
        hint=hint,
        queue=spec.queue,
        group=spec.group,
    )


class HandlerReference(NamedTuple):
    """Identifies a consumer so that a worker process can import it."""

    module: str
    qualname: str
    queue: str
    group: str
    name: str
    ordinal: int = 0

    def __str__(self) -> str:
        return f"{self.module}:{self.qualname}"


def reference_to(
    function: Callable[..., object], queue: str, group: str, name: str
) -> HandlerReference:
    """Return a reference to a handler, or raise InvalidOption if it is not importable."""
    module = getattr(function, "__module__", None)
    qualname = getattr(function, "__qualname__", None)
    what = describe_handler(function)
    if not module or not qualname:
        raise _not_importable(
            f"{what} is not a plain function", f"write a def that calls it, and {_MOVE_HINT}"
        )
    if "<lambda>" in qualname:
        raise _not_importable(f"{what} is a lambda", f"write a def, and {_MOVE_HINT}")
    if "<locals>" in qualname:
        hint = f"{_MOVE_HINT}; decorators must use functools.wraps"
        raise _not_importable(f"{what} is a nested function", hint)
    if module == "__main__" and not _main_is_importable():
        raise _not_importable(
            f"{what} was typed into an interactive session", "define it in a module"
        )
    return HandlerReference(
        "__main__" if module == "__mp_main__" else module, qualname, queue, group, name
    )


def _main_is_importable() -> bool:
    main = sys.modules["__main__"]
    if getattr(main, "__spec__", None) is not None:
        return True
    return os.path.exists(getattr(main, "__file__", None) or "")  # noqa: PTH110


def _not_importable(what: str, hint: str) -> InvalidOption:
    return InvalidOption(
        f'consumer(pool="process"): {what}; worker processes import their handlers by name',
        hint=hint,
        argument="pool",
    )


class Harness(Protocol):
    """Wraps the handler calls of one consumer; implemented for Spark. Must be thread-safe."""

    def adapt(self, function: Callable[..., object]) -> Callable[..., object]:
        """Return the function to call with the body and delivery in place of `function`."""
        ...

    def call(self, runner: Any, invocation: Any, handler: Callable[[], object], /) -> list[Any]:  # noqa: ANN401
        """Call `handler` for a `Runner` and its `Invocation`, and return the settlements.

        Exceptions from the handler must not propagate.
        """
        ...

    @property
    def cancel_grace_s(self) -> float:
        """Seconds that a handler has to stop after cancellation."""
        ...


def spark_harness(factory: object, function: object, pool: object) -> Harness | None:
    """Return the harness for `consumer(spark=factory)`, or None without a factory.

    Raises:
        InvalidOption: The options cannot be combined with Spark.
        MissingExtra: PySpark is not installed.
    """
    if factory is None:
        return None
    if not callable(factory) or isinstance(factory, type):
        raise InvalidOption(
            f"spark must be a function that returns a session, got {short_repr(factory)}",
            hint="write spark=lambda: embedq.spark.session('jobs')",
            argument="spark",
        )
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

    return SparkHarness(factory)
