"""`Job`, a function that can be called directly or enqueued, and `JobCall`, one of its calls."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
    Generic,
    Literal,
    ParamSpec,
    Protocol,
    Self,
    TypedDict,
    TypeVar,
    Unpack,
    overload,
)

import msgspec

from embedq.broker.limits.options import (
    COST_HEADER,
    JOB_HEADER,
    KEY_HEADER,
    excess_message,
    parse_cost,
)
from embedq.errors import InvalidOption, LimitExceeded, short_repr
from embedq.jobs.declaring.naming import default_name, name_when_imported
from embedq.jobs.declaring.options import (
    JobOptions,
    OptionsWithoutSpark,
    ParsedJobOptions,
    QueueWideOptions,
    parse_job_options,
)
from embedq.jobs.declaring.unique_keys import merge_options
from embedq.jobs.encoding.codec import CallCodec, with_timeout
from embedq.jobs.encoding.values import UNTYPED, ValueCodec
from embedq.jobs.handle import JobHandle
from embedq.jobs.running import direct_call
from embedq.jobs.status import JobStatus
from embedq.message import Draft
from embedq.names import check_key, check_queue_name
from embedq.policy import Duration, explicit_limit
from embedq.support.unknown_names import check_known, explain_attributes
from embedq.telemetry.propagation import Captured, with_headers
from embedq.workers.consumer.options import parse_timeout
from embedq.workers.consumer.signature import inspect_signature, is_async

if TYPE_CHECKING:
    from embedq.broker.backend import Backend
    from embedq.jobs.declaring.owners import Instance

P = ParamSpec("P")
#: What a direct call returns. For an `async def`, this is a coroutine that produces R.
C = TypeVar("C")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
_HasSpark_co = TypeVar("_HasSpark_co", covariant=True)

_SPARK: Final = "spark"


class EnqueueOptions(TypedDict, total=False):
    """The keyword options of `Job.using`."""

    delay: Duration | None
    at: datetime | float | None
    ttl: Duration | None
    priority: int
    unique_key: str | None
    unique_until: Literal["start", "finish"]
    debounce: Duration | None
    max_delay: Duration | None
    queue: str | None
    dedup_key: str | None
    ordering_key: str | None
    limit_key: str | None
    max_attempts: int | None
    timeout: Duration | None
    headers: Mapping[str, str] | None
    transaction: object


class Producer(Protocol):
    """Stores the calls of a job. `JobProducer` implements it."""

    def put(
        self, queue: str, body: msgspec.Raw, options: Mapping[str, Any], transaction: object
    ) -> JobHandle[Any]:
        """Store an encoded call."""

    async def aput(
        self, queue: str, body: msgspec.Raw, options: Mapping[str, Any], transaction: object
    ) -> JobHandle[Any]:
        """Async variant of `put`."""

    def child_drafts(
        self, backend: Backend, queue: str, options: Sequence[Mapping[str, Any]]
    ) -> list[Draft]:
        """Return a draft without a body for each set of options, for a gather on `backend`."""

    def capture_context(self) -> Captured:
        """Return the current values of the propagated variables."""


class JobDeclarations(Protocol):
    """The part of `Declarations` that a job depends on."""

    def find(self, name: str) -> AnyJob | None:
        """Return the job that is declared with a name, if any."""

    def add_failure_handler(self, job: str, handler: Callable[..., Any]) -> AnyJob:
        """Declare a failure handler for a job name."""


@explain_attributes
class Job(Generic[P, C, R]):
    """A function declared with `Broker.job`. Calling it runs the function in the caller.

    Attributes:
        name: The name by which messages refer to the job.
        queue: The name of its queue.
        function: The undecorated function.
    """

    __name__: str
    __qualname__: str

    def __init__(
        self,
        producer: Producer,
        declarations: JobDeclarations,
        function: Callable[P, C],
        options: JobOptions,
        codec_class: type[CallCodec] = CallCodec,
    ) -> None:
        _check_function(function)
        parsed = parse_job_options(options)
        functools.update_wrapper(self, function)
        self.producer = producer
        self.declarations = declarations
        self.function = function
        #: The options as the application has written them, and their validated values.
        self.declared_options = options
        self.options = parsed
        #: False for the declarations of a Django task in the queues that it does not name.
        self.is_default_queue = True
        self.name = parsed.name or check_key(default_name(function), "job name")
        self.queue = self._declared_queue
        self.is_async = is_async(function)
        self.limits = parsed.delivery_limits(
            scope=(JOB_HEADER, self.name), computed_key=parsed.limit_key is not None
        )
        #: The `limit_key` option, unless `using` has replaced it.
        self._limit_key = parsed.limit_key
        self._message_options = _default_put_options(parsed)
        #: The `transaction` option of `using`.
        self.transaction: object = None
        #: The `timeout` option of `using` as JSON, if it was passed.
        self._call_timeout: msgspec.Raw | None = None
        parameters = inspect_signature(function).parameters
        #: Whether the job has limits or a Spark session, which other queues lack.
        self.needs_own_queue = bool(self.limits) or _SPARK in self.consumer_options
        self.takes_spark = _SPARK in self.consumer_options and _SPARK in parameters
        self.codec = codec_class(self.name, function, _SPARK if self.takes_spark else None)
        self.codec.imported_as = "" if "name" in options else name_when_imported(function)
        #: The functions that share this job's name. See `methods.number_instances`.
        self.instances: list[Instance] = []
        #: If `name` is the name of a script's job: the imported jobs that it may refer to.
        self.alias_of: list[str] = []
        #: The name of the job whose options and failure handlers this declaration inherits.
        self.inherits_from: str | None = None

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> C:
        """Call the function directly."""
        return direct_call.call_directly(self.function, args, kwargs)

    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> JobHandle[R]:
        """Store a call of the function and return its `JobHandle` once the call is durable.

        Raises:
            TypeError: The arguments do not match the function's parameters.
            InvalidPayload: An argument does not match its annotation or cannot be encoded.
        """
        body = msgspec.Raw(self.encode(args, kwargs))
        return self.producer.put(
            self.queue, body, self.put_options(args, kwargs), self.transaction
        )

    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> JobHandle[R]:
        """Async variant of `enqueue`."""
        body = msgspec.Raw(self.encode(args, kwargs))
        return await self.producer.aput(
            self.queue, body, self.put_options(args, kwargs), self.transaction
        )

    def call(self, /, *args: P.args, **kwargs: P.kwargs) -> JobCall[R]:
        """Return a `JobCall` for `Jobs.enqueue_many` or `gather`. Nothing is stored or run.

        Raises:
            TypeError: The arguments do not match the function's parameters.
            InvalidPayload: An argument does not match its annotation or cannot be encoded.
        """
        body, options = self.encode(args, kwargs), self.put_options(args, kwargs)
        context = self.producer.capture_context()
        return JobCall(self, body, options, context, _set_arguments(args, kwargs))

    def using(self, **options: Unpack[EnqueueOptions]) -> Self:
        """Return a copy of the job that enqueues with the given options.

        A call that holds its unique key can enqueue one successor with that key. Further calls,
        including those of its own retries, are duplicates of the successor. The successor waits
        until the call has succeeded, failed or been cancelled, unless the call waits for its
        result. A cancelled call stores no successor, but one that it has stored remains.
        Cancelling the successor returns the key to the unfinished call.

        Args:
            **options: The message options of `Queue.put`, such as `delay` and `priority`, and
                `limit_key` and `unique_key`. While a call with the same `unique_key` is waiting
                or running, `enqueue` returns its handle instead of storing another call. With
                `unique_until="start"`, only a waiting call holds the key. With `debounce`, a call
                waits that long, and a further call with its `unique_key` replaces its arguments
                and restarts the wait, until `max_delay` after the first one. `queue` selects
                another queue that runs jobs. With `transaction`, a call is stored only if that
                transaction commits; see `Broker.outbox`. `timeout` replaces the job's time limit
                for each attempt of the call, and None removes it.
        """
        check_known("job.using", options, EnqueueOptions)
        if self.options.at_most_once:
            options.pop("max_attempts", None)
        changed = self.__copy__()
        changed.transaction = options.pop("transaction", self.transaction)
        if (limit_key := options.pop("limit_key", None)) is not None:
            changed._limit_key = lambda *_, **__: limit_key  # noqa: SLF001
        if "timeout" in options:
            seconds = parse_timeout(options.pop("timeout"))
            changed._call_timeout = msgspec.Raw(msgspec.json.encode(seconds))  # noqa: SLF001
        if (queue := options.pop("queue", None)) is not None:
            changed.queue = self._checked_queue(queue)
        merged = merge_options(self._message_options, options, self.name, self.codec.instance)
        changed._message_options = merged  # noqa: SLF001
        return changed

    def _checked_queue(self, queue: str) -> str:
        queue = check_queue_name(queue)
        if queue != self._declared_queue and self.needs_own_queue:
            what = "limits and fairness" if self.limits else "Spark session"
            raise InvalidOption(
                f"job {self.name!r} cannot be sent to queue {queue!r}, because only its own queue "
                f"has its {what}",
                hint="declare it for that queue under another name, which has separate limits: "
                f"broker.job(job, name={f'{self.name}.{queue}'!r}, queue={queue!r})",
                argument="queue",
            )
        return queue

    @property
    def _declared_queue(self) -> str:
        return self.options.queue or self.name

    @property
    def consumer_options(self) -> dict[str, Any]:
        """The arguments that the job passes to the consumer of its queue."""
        return {
            name: value
            for name, value in self.declared_options.items()
            if name in QueueWideOptions.__annotations__ and value is not None
        }

    @property
    def queue_options(self) -> dict[str, Any]:
        """The arguments that the job passes to `Broker.queue`."""
        return {"retain": self.options.retain} if "retain" in self.declared_options else {}

    @overload
    def on_failure(self, handler: Callable[[JobStatus], Any], /) -> Job[[JobStatus], Any, Any]: ...
    @overload
    def on_failure(
        self, /
    ) -> Callable[[Callable[[JobStatus], Any]], Job[[JobStatus], Any, Any]]: ...
    def on_failure(self, handler: Any = ..., /) -> Any:
        """Decorate a function that is enqueued when a call of this job has failed for good.

        The commit that dead-letters the call also enqueues the handler, once. A cancellation does
        not. See also `Broker.on_failure`.

        Args:
            handler: A function or job that takes the `JobStatus` of the failed call.

        Returns:
            The handler's `Job`, or a decorator if `handler` is omitted.

        Raises:
            InvalidOption: The handler does not accept one positional argument.
        """
        if handler is ...:
            return self.on_failure
        return self.declarations.add_failure_handler(self.name, handler)

    def encode(self, args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
        """Return the message body for a call."""
        try:
            if self._call_timeout is not None:
                return with_timeout(self.codec.encode(args, kwargs), self._call_timeout)
            return self.codec.encode(args, kwargs)
        except TypeError as error:
            if (hint := self._misplaced_option_hint(kwargs)) is None:
                raise
            raise TypeError(f"{error}\nhint: {hint}") from None

    def _misplaced_option_hint(self, keywords: Iterable[str]) -> str | None:
        """Return the hint for a keyword that is an option of a call, and not a parameter."""
        from embedq.support.equivalents import keyword_hint  # noqa: PLC0415  # lazy import

        parameters = self.codec.signature.parameters
        if any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
            return None
        unknown = [name for name in keywords if name not in parameters]
        return keyword_hint(unknown, EnqueueOptions.__annotations__)

    def positional_names(self) -> list[str]:
        """Return the parameters that take a call's positional arguments, such as `a` and `*b`."""
        if (names := getattr(self.function, "embedq_positional_names", None)) is not None:
            return list(names)
        return positional_names(self.codec.signature)

    @property
    def result_codec(self) -> ValueCodec:
        """The codec for the stored result."""
        return self.codec.result if self.options.store_result else UNTYPED

    def put_options(
        self, args: Sequence[object], kwargs: Mapping[str, object]
    ) -> Mapping[str, Any]:
        """Return the options of `Queue.put` for a call."""
        if not self.limits and self._limit_key is None:
            return self._message_options
        headers = {**(self._message_options.get("headers") or {}), JOB_HEADER: self.name}
        if (key := self.limit_key_of(args, kwargs)) is not None:
            headers[KEY_HEADER] = key
        if (declared := self.options.cost) is not None:
            cost = self.cost_of(args, kwargs)
            self._check_cost(cost, headers.get(KEY_HEADER, ""))
            if callable(declared):
                headers[COST_HEADER] = str(cost)
        return {**self._message_options, "headers": headers}

    def _check_cost(self, cost: int, key: str) -> None:
        """Refuse a call that no period of a rate could admit."""
        (limit,) = self.limits
        for rate in (limit.rate, limit.rate_per_key):
            if rate is not None and cost > rate.count:
                raise LimitExceeded(
                    f"job {self.name!r} cannot run: {excess_message(cost, rate, '')}",
                    hint="split the work into smaller calls, or raise the rate",
                )
        for quota in self.options.quotas:
            quota.check_cost(cost, key, self.name)

    def overridden_options(self) -> list[str]:
        """Return the options of `using` that differ from the declaration, except `limit_key`."""
        declared = _default_put_options(self.options)
        names = [
            name for name, value in self._message_options.items() if declared.get(name) != value
        ]
        if self.queue != self._declared_queue:
            names.append("queue")
        if self._call_timeout is not None:
            names.append("timeout")
        if self.transaction is not None:
            names.append("transaction")
        return names

    def limit_key_of(self, args: Sequence[object], kwargs: Mapping[str, object]) -> str | None:
        """Return the limit key of a call, or None if the job has no `limit_key`."""
        if self._limit_key is None:
            return None
        return str(self._call_option("limit_key", self._limit_key, args, kwargs))

    def cost_of(self, args: Sequence[object], kwargs: Mapping[str, object]) -> int:
        """Return the cost of a call."""
        if not callable(cost := self.options.cost):
            return 1 if cost is None else parse_cost(cost)
        result = self._call_option("cost", cost, args, kwargs)
        return parse_cost(result, f"the cost of a call of job {self.name!r}")

    def _call_option(
        self,
        option: str,
        function: Callable[..., object],
        args: Sequence[object],
        kwargs: Mapping[str, object],
    ) -> object:
        """Call the function of an option with the arguments of a call."""
        call = self.codec.signature_for(function).bind(*args, **kwargs)
        call.apply_defaults()
        try:
            return function(*call.args, **call.kwargs)
        except TypeError as error:
            names = ", ".join(call.arguments)
            with suppress(Exception):  # its class may forbid new attributes
                error.add_note(f"the {option} of job {self.name!r} must accept ({names})")
            raise

    def bind_spark(self, session: object, args: list[Any], kwargs: dict[str, Any]) -> None:
        """Add the Spark session to the arguments of a call."""
        self.codec.inject(session, args, kwargs)

    def __copy__(self) -> Self:
        clone = object.__new__(type(self))
        clone.__dict__ = self.__dict__.copy()
        return clone

    def __reduce__(self) -> str:
        """Pickle by reference, like a function."""
        return self.__qualname__

    def __repr__(self) -> str:
        return f"<Job {self.name!r} on queue {self.queue!r}>"


class JobCall(msgspec.Struct, Generic[R_co], frozen=True, eq=False):
    """A job with its arguments and options, returned by `Job.call`.

    Later changes to the arguments or to the propagated variables have no effect. A variable that
    was unset is read at the enqueue, from which a `delay` or `ttl` is also measured.

    Attributes:
        job: The job.
        body: The message body.
        options: The options of `Queue.put`.
        context: The header name and the value of each propagated variable that was set.
    """

    job: AnyJob
    body: bytes
    options: Mapping[str, Any]
    context: Captured = ()
    #: The positions and keywords of the arguments that were sets, even if they arrive as lists.
    _set_arguments: tuple[int | str, ...] = ()

    def enqueue(self) -> JobHandle[R_co]:
        """Store the call and return its `JobHandle` once the call is durable."""
        job, body = self.job, msgspec.Raw(self.body)
        return job.producer.put(job.queue, body, put_options(self), job.transaction)

    async def aenqueue(self) -> JobHandle[R_co]:
        """Async variant of `enqueue`."""
        job, body = self.job, msgspec.Raw(self.body)
        return await job.producer.aput(job.queue, body, put_options(self), job.transaction)

    def __repr__(self) -> str:
        return f"<JobCall of {self.job.name!r} on queue {self.job.queue!r}>"


def _set_arguments(
    args: tuple[object, ...], kwargs: Mapping[str, object]
) -> tuple[int | str, ...]:
    for value in (*args, *kwargs.values()) if kwargs else args:
        if type(value) is set or type(value) is frozenset:
            arguments: list[tuple[int | str, object]] = [*enumerate(args), *kwargs.items()]
            return tuple(key for key, each in arguments if type(each) in {set, frozenset})
    return ()


def put_options(call: JobCall[Any]) -> Mapping[str, Any]:
    """Return the options of a call, with the headers of its context."""
    return with_headers(call.options, dict(call.context))  # type: ignore[no-any-return]


def positional_names(signature: inspect.Signature) -> list[str]:
    """Return the names of the positional parameters, with an asterisk before a variadic one."""
    return [
        f"*{each.name}" if each.kind is each.VAR_POSITIONAL else each.name
        for each in signature.parameters.values()
        if each.kind not in (each.KEYWORD_ONLY, each.VAR_KEYWORD)
    ]


def inherit_options(job: AnyJob, options: JobOptions) -> JobOptions:
    """Return the options for declaring `job` under a further name. `options` take precedence."""
    if "name" not in options:
        raise InvalidOption(
            f"a job must be a function, got {job!r}, which is already declared",
            hint="remove the second declaration, or pass name= to declare it under another name",
            argument="function",
        )
    inherited: Any = dict(job.declared_options)
    if options.get("queue", job.queue) not in (job.queue, options["name"]):
        # These would reconfigure the other jobs of that queue. `spark` supplies an argument.
        for key in {*QueueWideOptions.__annotations__, "retain"} - {_SPARK, "spark_session"}:
            inherited.pop(key, None)
    merged: JobOptions = inherited | options
    return merged


def _check_function(function: object) -> None:
    generates = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
    if generates or not callable(function) or isinstance(function, type | Job):
        found = "a generator function" if generates else short_repr(function)
        hint = 'decorate a function, with options as keywords: @broker.job(queue="mail")'
        if generates:
            hint = "return a list instead of using yield"
        message = f"a job must be a function, got {found}"
        raise InvalidOption(message, hint=hint, argument="function")


def _default_put_options(options: ParsedJobOptions) -> dict[str, Any]:
    found: dict[str, Any] = {}
    if options.priority is not None:
        found["priority"] = options.priority
    retry = options.retry
    # The message stores the limit, so it applies even if no worker has declared the job.
    if retry is not None and explicit_limit(retry) is not None and not options.at_most_once:
        found["max_attempts"] = retry.max_attempts
    return found


AnyJob = Job[..., Any, Any]


class _Decorator(Protocol[_HasSpark_co]):
    """The decorator that `Broker.job` returns when it is called with options.

    The parameters of a Spark job are untyped, because `enqueue` omits `spark`. With a separate
    class for that case, mypy would infer `Any` for `broker.job(**options)`.
    """

    @overload
    def __call__(
        self: _Decorator[Literal[False]],
        function: Callable[P, Coroutine[Any, Any, R]],
        /,
        **options: Unpack[JobOptions],
    ) -> Job[P, Coroutine[Any, Any, R], R]: ...
    @overload
    def __call__(
        self: _Decorator[Literal[False]],
        function: Callable[P, R],
        /,
        **options: Unpack[JobOptions],
    ) -> Job[P, R, R]: ...
    @overload
    def __call__(
        self: SparkJobDecorator,
        function: Callable[P, Coroutine[Any, Any, R]],
        /,
        **options: Unpack[JobOptions],
    ) -> Job[..., Coroutine[Any, Any, R], R]: ...
    @overload
    def __call__(
        self: SparkJobDecorator, function: Callable[P, R], /, **options: Unpack[JobOptions]
    ) -> Job[..., R, R]: ...
    @overload
    def __call__(
        self, /, *, spark: Callable[[], Any], **options: Unpack[OptionsWithoutSpark]
    ) -> SparkJobDecorator: ...
    @overload
    def __call__(self, /, **options: Unpack[JobOptions]) -> Self: ...

    @property
    def _has_spark(self) -> _HasSpark_co:
        """Distinguishes the two cases for type checkers."""


JobDecorator = _Decorator[Any]  # pyright prefers the wider result of two matching overloads
SparkJobDecorator = _Decorator[Literal[True]]
