"""The registry of a broker's consumers, services and hooks."""

from __future__ import annotations

import inspect
import logging
import weakref
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, ClassVar, Final

from msgspec.structs import replace

from embedq.broker.redaction.redaction import Redact
from embedq.errors import DuplicateConsumer, EmbedqError, InvalidOption
from embedq.limits import LIMITS, Limits
from embedq.support.locks import new_lock
from embedq.workers.consumer.options import check_int
from embedq.workers.consumer.signature import describe_handler
from embedq.workers.hooks.hooks import Hooks
from embedq.workers.services import Service, ServiceFactory, ServiceThread

if TYPE_CHECKING:
    from embedq.broker.backend import Backend
    from embedq.workers.consumer.spec import ConsumerSpec

_log = logging.getLogger("embedq.workers")
_FAIRNESS_CHECK_S: Final = 5.0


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
        limits: Limits = LIMITS,
        redact_line: Callable[[str], str] = str,
    ) -> None:
        #: The broker's limits. Its worker processes apply the raised ones.
        self.limits = limits
        #: Returns the broker's `redact` setting.
        self.redact = redact
        #: Redacts a log line of the application.
        self.redact_line = redact_line
        #: Return and replace the broker's database path.
        self.get_path = get_path
        self.set_path = set_path
        self.services: list[Service | ServiceFactory] = []
        #: Whether the process was started to be a worker, even if it has no consumers.
        self.is_worker = False
        self.hooks = Hooks()
        #: In a worker process under `Broker.run`, asks the application to stop.
        self.stop_application: Callable[[], None] | None = None
        self._all.add(self)
        self._lock = new_lock()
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
                if not (spec.options.compete and other.options.compete):
                    raise _duplicate(spec, other)
            used = {other.ordinal for other in others if _identity(other) == _identity(spec)}
            spec.ordinal = min(set(range(len(used) + 1)) - used)
            members[:] = [*others, spec]
            spec.members = members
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
        from embedq.workers.consumer.spec import reference_to  # noqa: PLC0415
        from embedq.workers.consumer.spec_factory import PROCESSES_MAX  # noqa: PLC0415

        check_int("processes", number, 1, PROCESSES_MAX)
        with self._lock:
            for members in self._by_group.values():
                for spec in members:
                    if spec.harness is not None:
                        raise InvalidOption(
                            f"{spec!r} runs Spark jobs on driver threads, so it cannot be "
                            "moved to worker processes",
                            hint="run the command without --processes",
                            argument="processes",
                        )
                    reference_to(spec.function, spec.queue, spec.group, spec.name)
                members[:] = [_in_processes(spec, number) for spec in members]

    def __iter__(self) -> Iterator[ConsumerSpec]:
        with self._lock:
            specs = [spec for members in self._by_group.values() for spec in members]
        return iter(specs)

    def __len__(self) -> int:
        with self._lock:
            return sum(map(len, self._by_group.values()))


class FairnessCheck(ServiceFactory):
    """Warns when the host stops applying `fair=True`. It does not restore the setting."""

    def __init__(self, consumers: Consumers) -> None:
        self._consumers = consumers

    def create_service(self, backend: Backend) -> ServiceThread:
        """Return the thread."""
        return ServiceThread("embedq-fairness", lambda t: self._run(backend, t), stop_timeout_s=0)

    def _run(self, backend: Backend, thread: ServiceThread) -> None:
        reported: dict[tuple[str, str], str | None] = {}
        while thread.sleep(_FAIRNESS_CHECK_S):
            for name, spec in {(each.queue, each.group): each for each in self._consumers}.items():
                with suppress(EmbedqError):  # the consumer reports it
                    problem = _fairness_problem(backend, spec)
                    if problem and problem != reported.get(name):
                        text = "queue %r: the keys of group %r no longer take turns, because %s"
                        _log.warning(text, *name, problem)
                    reported[name] = problem


def _fairness_problem(backend: Backend, spec: ConsumerSpec) -> str | None:
    fair = {each.scope for each in spec.limits if each.fair}
    applied = backend.admin.limits(spec.queue, spec.group) if fair else ()
    if fair <= {each.scope for each in applied if each.fair}:
        return None
    return "a worker without fair=True has started; declare it in every worker and restart one"


def _in_processes(spec: ConsumerSpec, number: int) -> ConsumerSpec:
    pool_options = replace(spec.pool_options, pool="process", concurrency=number)
    return replace(spec, pool_options=pool_options)


def _qualified_name(function: object) -> tuple[str | None, str | None]:
    return getattr(function, "__module__", None), getattr(function, "__qualname__", None)


def _identity(spec: ConsumerSpec) -> tuple[object, ...]:
    return spec.name, _qualified_name(spec.function)


def _replaces(new: ConsumerSpec, old: ConsumerSpec) -> bool:
    """Whether `new` replaces `old`. An application factory registers a new object's method."""
    if _is_same_handler(old.function, new.function):
        return True
    return not (new.options.compete or old.options.compete) and _has_same_name(
        old.function, new.function
    )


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
    if spec.options.compete != other.options.compete:
        hint = "set compete=True on both consumers to share the messages"
    return DuplicateConsumer(
        f"group {spec.group!r} of queue {spec.queue!r} already has the consumer "
        f"{describe_handler(other.function)}; cannot add {describe_handler(spec.function)}",
        hint=hint,
        queue=spec.queue,
        group=spec.group,
    )
