"""A value that is hard to encode, store or show has the same outcome in a host and in a client."""

import inspect
import json
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from functools import reduce
from itertools import count, product
from typing import Any, get_type_hints

import pytest

from embedq import Broker, Reject, RetryPolicy, current_job
from embedq.app.options import PutOptions, QueueOptions
from embedq.app.quota import QuotaOptions
from embedq.broker.dead_letters import DeadFilters
from embedq.errors import DeliveryError, JobError, QueueError, UsageError
from embedq.limits import MIB, Limits
from tests.processes import TIMEOUT_S

UNEXPECTED = "unexpected error"
SURROGATE = "caf\udce9.csv"


class Text(str):
    """Like Django's SafeString."""

    __slots__ = ()

    def __str__(self) -> str:
        return self


class Data(bytes):
    __slots__ = ()


class Whole(int):
    __slots__ = ()


class Real(float):
    __slots__ = ()


NESTED = reduce(lambda inner, _: [inner], range(100_000), [])
SCALARS = {
    "surrogate": SURROGATE,
    "null character": "a\0b",
    "long text": "é " * 3_000,
    "str subclass": Text("default"),
    "bytes subclass": Data(b"1"),
    "int subclass": Whole(1),
    "float subclass": Real(1),
    "2**31": 2**31,
    "sys.maxsize": sys.maxsize,
    "2**63": 2**63,
    "2**64": 2**64,
    "-2**64": -(2**64),
    "too many digits": 10**5_000,
    "largest float": sys.float_info.max,
    "longest timedelta": timedelta.max,
    "longest duration": f"{10**17}w",
    "latest time": datetime.max.replace(tzinfo=UTC),
    "earliest time": datetime.min.replace(tzinfo=UTC),
    "nested": NESTED,
}
VALUES = {
    **SCALARS,
    **{f"list of {name}": [SCALARS[name]] for name in ("surrogate", "too many digits")},
    **{f"{name} in a dict": {"a": SCALARS[name]} for name in ("surrogate", "str subclass")},
    **{f"{name} as a key": {SCALARS[name]: "a"} for name in ("surrogate", "str subclass")},
    "nested in a dict": {"a": NESTED},
    "error with a surrogate": ValueError(SURROGATE),
    "error with nested arguments": ValueError(NESTED),
}


class Sample:
    """Creates the objects that a call needs. No call has to wait, whatever its timeout is."""

    def __init__(self, broker: Broker, name: str) -> None:
        self.broker, self.jobs = broker, broker.jobs
        self.job = broker.job(name="job", queue="unserved")(lambda value=None: None)
        self.idle = broker.queue("idle")
        self._names = (f"{name}-{number}" for number in count())
        self.reset()

    def reset(self) -> None:
        self.queue = self.broker.queue(next(self._names))

    def ready(self) -> Any:
        self.queue.group(start="beginning")
        self.id = self.queue.put(1).id
        return self.queue

    def delivery(self) -> Any:
        return self.ready().get(TIMEOUT_S)

    def dead(self) -> Any:
        self.delivery().reject(SURROGATE, SURROGATE)
        return self.queue.dead

    def handle(self) -> Any:
        return self.job.enqueue()

    def cancelled(self) -> Any:
        handle = self.handle()
        handle.cancel()
        return handle

    def schedule(self) -> str:
        self.jobs.set_schedule("schedule", self.job, every="1w")
        return "schedule"

    def declare(self, name: Any = None, **options: Any) -> None:
        self.broker.queue(name or next(self._names), **options).stats()

    def quota(self, name: Any = None, **values: Any) -> Any:
        return self.broker.quota(name or next(self._names), **values)

    def declare_quota(self, name: Any = None, **values: Any) -> None:
        self.quota(name, **values).reset()

    def declare_policy(self, **options: Any) -> None:
        self.declare(retry=RetryPolicy(**options))

    def declare_group(self, **options: Any) -> None:
        self.ready().group(**options).stats()

    def enqueue(self, value: Any) -> None:
        self.job.enqueue(value)

    def enqueue_with(self, **options: Any) -> None:
        self.job.using(**options).enqueue()

    def enqueue_debounced(self, **options: Any) -> None:
        self.enqueue_with(**{"unique_key": "key", "debounce": 1, **options})

    def enqueue_named(self, name: Any = "job", queue: Any = "unserved", value: Any = 1) -> None:
        self.jobs.named(name, queue).enqueue(value)

    def raise_reject(self, reason: Any) -> None:
        with self.delivery():
            raise Reject(reason)

    def raise_error(self, argument: Any) -> None:
        with pytest.raises(LookupError), self.delivery():
            raise LookupError(argument)


PUT, QUEUE = list(get_type_hints(PutOptions)), list(get_type_hints(QueueOptions))
Prepare = Callable[[Sample], tuple[Callable[..., object], dict[str, Any]]]

#: For each call, a function that returns it with valid values for its required arguments.
CALLS: dict[str, Prepare] = {
    "Delivery.reject": lambda s: (s.delivery().reject, {}),
    "Delivery.nack": lambda s: (s.delivery().nack, {}),
    "Delivery.extend": lambda s: (s.delivery().extend, {}),
    "Reject": lambda s: (s.raise_reject, {}),
    "exception": lambda s: (s.raise_error, {}),
    "Broker.queue": lambda s: (s.declare, {}),
    "RetryPolicy": lambda s: (s.declare_policy, {}),
    "Broker.history": lambda s: (s.broker.history, {}),
    "Queue.put": lambda s: (s.queue.put, {"body": 1}),
    "Queue.put_many": lambda s: (s.queue.put_many, {"bodies": [1]}),
    "Queue.get": lambda s: (s.ready().get, {"timeout": 0}),
    "Queue.get_many": lambda s: (s.ready().get_many, {"most": 1, "timeout": 0}),
    "Queue.settle": lambda s: (s.queue.settle, {"deliveries": [s.delivery()], "how": "reject"}),
    "Queue.peek": lambda s: (s.ready().peek, {}),
    "Queue.cancel": lambda s: (lambda ids: s.ready().cancel(ids), {}),
    "Queue.join": lambda s: (s.idle.join, {}),
    "Queue.group": lambda s: (s.declare_group, {}),
    "Group.settle_by_id": lambda s: (
        s.ready().group().settle_by_id,
        {"message_id": s.id, "how": "reject"},
    ),
    "DeadLetters.list": lambda s: (s.dead().list, {}),
    "DeadLetters.show": lambda s: (s.dead().show, {"message_id": s.id}),
    "DeadLetters.redrive": lambda s: (s.dead().redrive, {"reason": "rejected"}),
    "DeadLetters.purge": lambda s: (s.dead().purge, {"reason": "rejected"}),
    "DeadLetters.redrive_edited": lambda s: (
        s.dead().redrive_edited,
        {"message_id": s.id, "body": b"2"},
    ),
    "Job.enqueue": lambda s: (s.enqueue, {}),
    "Job.using": lambda s: (s.enqueue_with, {}),
    "debounce": lambda s: (s.enqueue_debounced, {}),
    "JobHandle.result": lambda s: (s.cancelled().result, {}),
    "JobHandle.cancel": lambda s: (s.handle().cancel, {}),
    "JobHandle.signal": lambda s: (s.handle().signal, {"name": "signal"}),
    "Jobs.named": lambda s: (s.enqueue_named, {}),
    "Jobs.enqueue_many": lambda s: (s.jobs.enqueue_many, {"calls": [s.job.call()]}),
    "Jobs.status": lambda s: (s.jobs.status, {}),
    "Jobs.list": lambda s: (s.jobs.list, {"limit": 1}),
    "Jobs.search": lambda s: (s.jobs.search, {"limit": 1}),
    "Jobs.counts": lambda s: (s.jobs.counts, {}),
    "Jobs.run_now": lambda s: (s.jobs.run_now, {}),
    "Jobs.cancel": lambda s: (s.jobs.cancel, {"ids": [s.handle().id]}),
    "Jobs.redrive": lambda s: (s.jobs.redrive, {"ids": [s.handle().id]}),
    "Jobs.stats": lambda s: (s.jobs.stats, {}),
    "Jobs.history": lambda s: (s.jobs.history, {"name": "job"}),
    "Jobs.set_schedule": lambda s: (
        s.jobs.set_schedule,
        {"name": "other", "job": s.job, "every": "1w"},
    ),
    "Jobs.get_schedule": lambda s: (s.jobs.get_schedule, {}),
    "Jobs.run_schedule": lambda s: (s.jobs.run_schedule, {}),
    "Jobs.pause_schedule": lambda s: (s.jobs.pause_schedule, {}),
    "Jobs.remove_schedule": lambda s: (s.jobs.remove_schedule, {}),
    "Jobs.backfill_schedule": lambda s: (
        s.jobs.backfill_schedule,
        {"name": s.schedule(), "start": 0, "end": 1},
    ),
    "Broker.quota": lambda s: (s.declare_quota, {}),
    "Quota.set": lambda s: (s.quota().set, {"rate": "1/s"}),
    "Quota.reset": lambda s: (lambda names="rate", key=None: s.quota().reset(names, key=key), {}),
    "Quota.hold": lambda s: (s.quota().hold, {"duration": 1}),
    "Quota.status": lambda s: (s.quota().status, {}),
    "Streams.status": lambda s: (s.broker.streams.status, {}),
    "Streams.pause": lambda s: (s.broker.streams.pause, {}),
}
#: The names that a call accepts as `**options`.
OPTIONS = {
    "Broker.queue": QUEUE,
    "Broker.quota": list(get_type_hints(QuotaOptions)),
    "Quota.set": list(get_type_hints(QuotaOptions)),
    "RetryPolicy": list(inspect.signature(RetryPolicy).parameters),
    "DeadLetters.list": list(get_type_hints(DeadFilters)),
    "DeadLetters.redrive": list(get_type_hints(DeadFilters)),
    "DeadLetters.purge": list(get_type_hints(DeadFilters)),
    "Queue.put": PUT,
    "Queue.put_many": PUT,
    "Queue.group": ["name", "start"],
    "Job.using": [*PUT, "queue", "unique_key"],
    "debounce": ["debounce", "max_delay"],
}


@pytest.fixture
def samples(location) -> Iterator[list[Sample]]:
    with ExitStack() as stack:
        host = Broker(location, role="host", durability="normal")
        client = Broker(location, role="client")
        for broker in (host, client):
            stack.callback(broker.stop)
        assert host.backend  # opened but not started, because it would run the jobs
        yield [Sample(host, "host"), Sample(client, "client")]


def outcome(sample: Sample, call: str, argument: str, value: object) -> tuple[object, ...]:
    """Return the error of a call, or what it has stored."""
    sample.reset()
    function, required = CALLS[call](sample)
    try:
        function(**{**required, argument: value})
    except (UsageError, DeliveryError, QueueError, JobError) as error:
        return type(error), error.details.get("argument")
    except Exception as error:  # noqa: BLE001
        is_documented = isinstance(error, TypeError) and argument in {"args", "kwargs"}
        return (type(error),) if is_documented else (UNEXPECTED, type(error))
    stored = [(each.ordering_key, list(each.headers or ())) for each in sample.queue.peek()]
    return stored, [(each.detail, each.moved_by) for each in sample.queue.dead.list()]


def arguments_of(sample: Sample, call: str) -> list[str]:
    parameters = inspect.signature(CALLS[call](sample)[0]).parameters.values()
    named = [
        each for each in parameters if each.kind not in {each.VAR_POSITIONAL, each.VAR_KEYWORD}
    ]
    return [*(each.name for each in named), *OPTIONS.get(call, ())]


@pytest.mark.slow
@pytest.mark.usefixtures("paused_gc")
@pytest.mark.parametrize("call", CALLS)
def test_host_and_client_agree_on_each_argument(samples: list[Sample], call: str) -> None:
    arguments = arguments_of(samples[0], call)
    assert arguments
    faults = []
    for argument, label in product(arguments, VALUES):
        in_host, in_client = (outcome(each, call, argument, VALUES[label]) for each in samples)
        if in_host != in_client or UNEXPECTED in in_host:
            faults.append((argument, label, in_host, in_client))
    assert not faults


def test_values_are_normalized_and_not_refused(samples: list[Sample]) -> None:
    for sample in samples:
        queue = sample.queue
        queue.put(1, timeout=sys.maxsize, ordering_key=Text("key"), headers={"a": Text("b")})
        delivery = queue.get(sys.maxsize)
        assert (delivery.ordering_key, delivery.headers) == ("key", {"a": "b"})
        delivery.reject(SURROGATE)
        assert [each.detail for each in queue.dead.list()] == [r"caf\udce9.csv"]


@pytest.mark.slow
@pytest.mark.parametrize("role", ["host", "client"])
def test_reasons_may_exceed_the_size_of_a_request(path, role: str) -> None:
    limits = Limits(body_bytes=MIB, batch_bytes=MIB, batch_messages=100)
    with Broker(path, limits=limits) as host, Broker(path, role="client", limits=limits) as client:
        queue = (host if role == "host" else client).queue("orders")
        queue.put_many(range(8))
        assert not queue.settle(queue.get_many(8, TIMEOUT_S), "reject", reason=" " * MIB)
        assert queue.stats().dead == 8


@pytest.mark.parametrize("done", [2**64, -(2**64)])
def test_job_reports_huge_progress(samples: list[Sample], done: int) -> None:
    client = samples[1].broker

    @client.job(name="counter", retry=RetryPolicy(max_attempts=1))
    def counter() -> None:
        current_job().progress(done)

    client.start()
    assert counter.enqueue().result(TIMEOUT_S) is None


@pytest.mark.usefixtures("paused_gc")
@pytest.mark.parametrize("levels", [150, 700])
def test_deeply_nested_arguments_can_be_shown(samples: list[Sample], levels: int) -> None:
    value = reduce(lambda inner, _: {"a": inner}, range(levels), 1)
    for sample in samples:
        status = sample.job.enqueue(value).status()
        schedule = sample.jobs.set_schedule("deep", sample.job, every="1w", args=[value])
        for record in (status, schedule):
            [shown] = json.loads(json.dumps(record.to_dict()))["args"]
            assert shown == value or (levels > 150 and "nested too deeply" in str(shown))
