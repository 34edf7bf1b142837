"""The job methods of `Broker`. The rest of this package is imported on first use."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import (
    TYPE_CHECKING,
    Any,
    Literal,
    ParamSpec,
    Protocol,
    TypeVar,
    Unpack,
    cast,
    overload,
)

from embedq.broker.async_variant import async_variant
from embedq.policy import Duration

if TYPE_CHECKING:
    from zoneinfo import ZoneInfo

    from embedq.jobs.handle import JobHandle
    from embedq.jobs.host import JobBroker
    from embedq.jobs.job import AnyJob, Job, JobOptions
    from embedq.jobs.registry import Jobs

P = ParamSpec("P")
R = TypeVar("R")
J = TypeVar("J", bound="AnyJob")


class JobDecorator(Protocol):
    """The decorator that `Broker.job` returns when it is called with options."""

    @overload
    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> Job[P, Coroutine[Any, Any, R], R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> Job[P, R, R]: ...


class JobsMixin:
    """Adds jobs and schedules to `Broker`."""

    @property
    def jobs(self) -> Jobs:
        """Lists the stored jobs, and lists, runs and pauses schedules."""
        from embedq.jobs.registry import Jobs  # noqa: PLC0415  # lazy import

        if "_jobs" not in self.__dict__:
            self.__dict__.setdefault("_jobs", Jobs(cast("JobBroker", self)))
        return cast("Jobs", self.__dict__["_jobs"])

    @overload
    def job(
        self, function: Callable[P, Coroutine[Any, Any, R]], /, **options: Unpack[JobOptions]
    ) -> Job[P, Coroutine[Any, Any, R], R]: ...
    @overload
    def job(self, function: Callable[P, R], /, **options: Unpack[JobOptions]) -> Job[P, R, R]: ...
    @overload
    def job(self, /, **options: Unpack[JobOptions]) -> JobDecorator: ...
    def job(
        self, function: Callable[..., Any] | None = None, /, **options: Unpack[JobOptions]
    ) -> Any:
        """Declare a function as a background job. Use it as a decorator, with or without options.

        Args:
            function: A `def` or `async def` function.
            **options: See Keyword Args. The options `concurrency`, `pool`, `timeout`, `prefetch`,
                `max_messages`, `max_rss`, `max_age` and `spark` of
                `Queue.consumer` are also accepted, and apply to the job's whole queue.

        Keyword Args:
            name: The name stored in messages. The default is "module.function".
            queue: The queue name. By default, each job has a queue with its own name.
            retry: The `RetryPolicy` for failed attempts.
            priority: The default priority, from 0 to 9.
            result_ttl: How long a successful job and its result are kept (default 1 day).
            store_result: If false, the return value is discarded and the result is None.
            rate: The maximum rate of starts across all processes, such as "10/s".
            rate_per_key: The maximum rate of starts for each limit key.
            concurrency_per_key: The maximum number of running calls for each limit key.
            limit_key: A function that receives the job's arguments and returns its limit key.

        Returns:
            The `Job`, or a decorator if `function` is omitted.

        Raises:
            InvalidOption: An option is invalid or conflicts with another job in the queue.
        """
        if function is None:
            return lambda function: self.jobs.add(function, options)
        return self.jobs.add(function, options)

    def schedule(
        self,
        cron: str | None = None,
        *,
        every: Duration | None = None,
        tz: str | ZoneInfo = "UTC",
        catch_up: Literal["latest", "all", "skip"] = "latest",
        overlap: Literal["allow", "skip"] = "allow",
        name: str | None = None,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> Callable[[J], J]:
        """Return a decorator that enqueues a job periodically while the broker is running.

        Each tick is enqueued once, however many processes declare the schedule.

        Args:
            cron: A cron expression such as "0 3 * * *".
            every: A fixed interval, instead of `cron`.
            tz: The IANA time zone of `cron`.
            catch_up: Which missed ticks to enqueue after downtime: the "latest", "all" (the last
                1,000 at most), or with "skip" only one that is less than a minute late.
            overlap: With "skip", a tick is dropped while the previous run is unfinished.
            name: The schedule's name. The default is the job's name.
            args: The positional arguments of the job.
            kwargs: The keyword arguments of the job.

        Raises:
            InvalidOption: The expression, the time zone or another option is invalid.
            TypeError: The arguments do not match the job's parameters.
        """
        from embedq.jobs.timetable import Timetable  # noqa: PLC0415  # lazy import

        timetable = Timetable(cron, every, tz)

        def decorate(job: J) -> J:
            self.jobs.add_schedule(
                job,
                timetable,
                name=name,
                args=args,
                kwargs=kwargs or {},
                catch_up=catch_up,
                overlap=overlap,
            )
            return job

        return decorate

    def get_job(self, id: str) -> JobHandle[Any]:
        """Return the `JobHandle` for a job id, in any process and after any restart.

        Raises:
            JobNotFound: The id is invalid, the result has expired, or the job was purged.
        """
        return self.jobs.get(id)

    aget_job = async_variant(get_job)
