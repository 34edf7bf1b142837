"""`Streams`: the supervised Spark streams of one broker."""

from __future__ import annotations

import builtins
import inspect
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, Protocol

from embedq.broker.async_variant import async_variant
from embedq.broker.monitoring.streams import StreamStatus, stream_not_found
from embedq.errors import InvalidOption, invalid_value
from embedq.limits import LIMITS
from embedq.names import STREAM_QUEUE_PREFIX, is_stream_queue
from embedq.node.backend import BackendHolder
from embedq.policy import RetryPolicy
from embedq.workers.consumer.signature import describe_handler

if TYPE_CHECKING:
    from embedq.broker.streams import StreamAction
    from embedq.workers.consumer.spec import ConsumerSpec

#: A stream reports a change within a second, so it is still idle if it remains so for longer.
_IDLE_POLLS: Final = 8
_POLL_S: Final = 0.25


class StreamBroker(Protocol):
    """The part of `Broker` that runs the consumer of each stream."""

    @property
    def running(self) -> bool:
        """Whether the broker has been started and not stopped."""

    def queue(self, name: str, *, max_attempts: int | None, max_crashes: int) -> object:
        """Declare a queue."""

    def add_consumer(self, spec: ConsumerSpec) -> None:
        """Register a consumer."""


class Streams:
    """The supervised streams in a broker's database, available as `Broker.streams`.

    The methods also work in a process that has not imported the streams or PySpark. Those that
    change a stream return once the change is stored; its process reacts within a second. All
    methods with a name raise StreamNotFound if no process has started such a stream.
    """

    def __init__(self, holder: BackendHolder, broker: StreamBroker) -> None:
        self._holder = holder
        self._broker = broker
        self._functions: dict[str, Callable[..., Any]] = {}

    def list(self) -> builtins.list[StreamStatus]:
        """Return the status of each stream, in name order."""
        return self._holder.view.stream_list()

    def status(self, name: str) -> StreamStatus:
        """Return the status of a stream."""
        if (found := next((each for each in self.list() if each.name == name), None)) is None:
            raise stream_not_found(name)
        return found

    def pause(self, name: str) -> None:
        """Stop a stream until it is resumed. The state survives restarts."""
        self._control(name, "pause")

    def resume(self, name: str) -> None:
        """Let a paused stream continue from its checkpoint."""
        self._control(name, "resume")

    def restart(self, name: str) -> None:
        """Start a stream again from its checkpoint, whatever its state."""
        self._control(name, "restart")

    def remove(self, name: str) -> None:
        """Forget a stream that is no longer declared. Its checkpoint and its groups remain.

        Raises:
            UsageError: A running process declares the stream.
        """
        self._control(name, "remove")

    astatus = async_variant(status)
    apause = async_variant(pause)
    aresume = async_variant(resume)
    arestart = async_variant(restart)
    aremove = async_variant(remove)
    alist = async_variant(list)  # noqa: A003

    def _control(self, name: str, action: StreamAction) -> None:
        self._holder.backend.admin.stream_control(check_stream_name(name), action)

    def add(
        self,
        function: Callable[..., Any],
        factory: Callable[[], Any],
        name: str | None,
        retry: RetryPolicy | None,
        mode: str | None,
    ) -> None:
        """Declare a stream. See `Broker.stream`."""
        from embedq.spark.streams.supervision import stream_consumer  # noqa: PLC0415  # optional

        name = check_stream_name(getattr(function, "__name__", None) if name is None else name)
        previous = self._functions.get(name, function)
        if _origin(previous) != _origin(function):
            message = f"stream name {name!r} is already used by {describe_handler(previous)}"
            raise InvalidOption(message, hint="pass a different name=", argument="name")
        spec = stream_consumer(function, factory, name, retry, mode)
        self._broker.queue(spec.queue, max_attempts=None, max_crashes=0)
        self._broker.add_consumer(spec)
        self._functions[name] = function

    def wait_until_idle(self) -> None:
        """Block until this process's streams have ended, are paused, or find no new data."""
        runner, idle_polls = self._holder.runner, 0
        queues = [pool.spec.queue for pool in runner.pools] if runner else []
        names = {
            each.removeprefix(STREAM_QUEUE_PREFIX) for each in filter(is_stream_queue, queues)
        }
        while names and idle_polls < _IDLE_POLLS and self._broker.running:
            ended = {"paused", "failed", "finished"}
            active = [x for x in self.list() if x.name in names and x.state not in ended]
            if not active:
                return
            # A message can have arrived since the latest trigger.
            is_idle = all(each.idle and not each.lag_s for each in active)
            idle_polls = idle_polls + 1 if is_idle else 0
            time.sleep(_POLL_S)


def check_stream_name(name: object) -> str:
    """Return `name` if it is a valid name for a stream, or raise InvalidOption."""
    longest = LIMITS.name_bytes - len(STREAM_QUEUE_PREFIX)
    if not (isinstance(name, str) and name.isprintable() and 0 < len(name.encode()) <= longest):
        expected = f"a printable str of 1 to {longest} bytes"
        raise invalid_value("name", name, expected, "pass the stream's name, such as 'totals'")
    return name


def _origin(function: Callable[..., Any]) -> tuple[object, object]:
    """Identify a function across reloads, notebook cells and calls of an application factory."""
    function = inspect.unwrap(function)
    file = getattr(function, "__globals__", {}).get("__file__")
    name = getattr(function, "__qualname__", "<lambda>")
    return file, function if "<lambda>" in name else name
