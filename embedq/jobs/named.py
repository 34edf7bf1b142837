"""`NamedJob`: enqueues the calls of a job without importing its function."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, Unpack

import msgspec

from embedq.errors import InvalidOption, InvalidPayload
from embedq.jobs.declaring.job import AnyJob, EnqueueOptions, Job, JobDeclarations, Producer
from embedq.jobs.encoding.codec import Call, CallCodec
from embedq.jobs.encoding.value_codec import find_tuples
from embedq.jobs.encoding.values import UNTYPED
from embedq.jobs.handle import JobHandle
from embedq.jobs.interfaces import JobBroker

#: The options that a call takes from the job's declaration, unless its caller passes them.
_DECLARED_OPTIONS: Final = frozenset({"queue", "priority"})


class NamedJob:
    """A job whose function only the worker needs, returned by `Jobs.named`."""

    def __init__(
        self, broker: JobBroker, stub: AnyJob, missing: frozenset[str] = _DECLARED_OPTIONS
    ) -> None:
        self._broker = broker
        self.stub = stub
        self._missing = missing
        self.name = stub.name

    def using(self, **options: Unpack[EnqueueOptions]) -> NamedJob:
        """Return a copy that enqueues with the given options of `Job.using`."""
        missing = frozenset(name for name in self._missing if options.get(name) is None)
        return NamedJob(self._broker, self.stub.using(**options), missing)

    def enqueue(self, /, *args: object, **kwargs: object) -> JobHandle[Any]:
        """Store a call and return its `JobHandle` once the call is durable.

        Raises:
            InvalidPayload: An argument is not a JSON value.
            QueueNotFound: No `queue` was given, and the job's queue is unknown.
            InvalidOption: No `queue` was given, and the call is part of a transaction.
        """
        job = self._placed(self._broker.transactions.transaction_for(self.stub.transaction))
        return self._untyped(job.enqueue(*args, **kwargs))

    async def aenqueue(self, /, *args: object, **kwargs: object) -> JobHandle[Any]:
        """Async variant of `enqueue`."""
        from embedq.support.executors import to_thread_or_here  # noqa: PLC0415  # loads asyncio

        transaction = await self._broker.transactions.atransaction_for(self.stub.transaction)
        job = await to_thread_or_here(self._placed, transaction)
        return self._untyped(await job.aenqueue(*args, **kwargs))

    def _placed(self, transaction: object) -> AnyJob:
        """Look up the queue and priority. A deployment changes them, so they are not cached."""
        if transaction is not None:
            if "queue" not in self._missing:
                return self.stub
            raise InvalidOption(
                f"job {self.name!r} needs queue= in a transaction, because a call in a "
                "transaction does not read the broker's database",
                hint=f"pass the job's queue: broker.jobs.named({self.name!r}, queue=...)",
                argument="transaction",
            )
        runtime, backend = self._broker.holder.runtime, self._broker.backend
        queue = self.stub.queue
        if "queue" in self._missing:
            queue = runtime.job_queue(backend, self.name)
        queue, priority = runtime.job_placement(backend, self.name, queue)
        options: EnqueueOptions = {"queue": queue}
        if "priority" in self._missing:
            options["priority"] = priority
        return self.stub.using(**options)

    def _untyped(self, handle: JobHandle[Any]) -> JobHandle[Any]:
        """Return a handle whose result is plain JSON, even if this broker declares the job."""
        return JobHandle(self._broker, handle.id, lambda _: UNTYPED, duplicate=handle.duplicate)

    def __repr__(self) -> str:
        return f"<NamedJob {self.name!r}>"


def stub_job(producer: Producer, declarations: JobDeclarations, name: str) -> AnyJob:
    """Return an undeclared job that accepts any JSON arguments."""
    return Job(
        producer, declarations, lambda *_args, **_kwargs: None, {"name": name}, _JsonCallCodec
    )


class _JsonCallCodec(CallCodec):
    """Encodes arguments as plain JSON, which the worker decodes by its annotations."""

    def encode(self, args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
        values: dict[int | str, object] = dict([*enumerate(args), *kwargs.items()])
        plain = {key: UNTYPED.normalize(value) for key, value in values.items()}
        positional = [self._argument(index + 1, plain[index]) for index in range(len(args))]
        named = {key: self._argument(key, plain[key]) for key in kwargs}
        tuples = find_tuples(values, plain)
        return msgspec.json.encode(Call(self._name, positional, named, typed=True, tuples=tuples))

    def _argument(self, key: int | str, value: object) -> msgspec.Raw:
        what = f"argument {key!r} of job {self._name!r}"
        try:
            return msgspec.Raw(UNTYPED.encode(value, what))
        except InvalidPayload as error:
            error.hint = "pass JSON values, such as a dict for a model or an ISO string for a date"
            raise
