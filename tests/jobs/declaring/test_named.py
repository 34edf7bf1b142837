"""`broker.jobs.named`: calls from a producer that does not have the job's function."""

import asyncio
import sqlite3
import subprocess
import sys
from contextlib import closing
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import TYPE_CHECKING
from unittest.mock import call

import pytest
from msgspec.structs import asdict, replace
from opentelemetry.trace import SpanKind

import embedq
from embedq import Broker, InvalidOption, InvalidPayload, QueueNotFound, RetryPolicy
from embedq.jobs.declaring.job import EnqueueOptions
from embedq.jobs.encoding.codec import parse_call
from embedq.testing import Sandbox
from tests.app.postgres_cluster import client_location
from tests.processes import TIMEOUT_S
from tests.routes import every_store_and_route

if TYPE_CHECKING:
    from decimal import Decimal

NAME = "vision.classify"


@dataclass
class Photo:
    taken: date


def classify(image: str, top: int = 1) -> list[str]:
    return [image] * top


@pytest.fixture
def sandbox():
    with Sandbox(datetime(2001, 9, 1, tzinfo=UTC)) as entered:
        yield entered


@pytest.fixture
def worker(sandbox, path):
    return Broker(path)


@pytest.fixture
def producer(sandbox, path):
    return Broker(path)


@pytest.fixture
def named(producer):
    return producer.jobs.named(NAME)


@pytest.fixture(params=["sync", "async"])
def enqueue(request):
    if request.param == "sync":
        return lambda job, *args, **kwargs: job.enqueue(*args, **kwargs)
    return lambda job, *args, **kwargs: asyncio.run(job.aenqueue(*args, **kwargs))


def declare(broker, function=classify, queue="gpu", **options):
    return broker.job(function, name=NAME, queue=queue, **options)


@every_store_and_route
@pytest.mark.parametrize("role", ["client", "host"])
def test_worker_runs_the_calls_of_another_broker(location, route, role):
    with Broker(location) as host, Broker(client_location(location, route)) as client:
        producer, worker = (client, host) if role == "client" else (host, client)
        declare(worker)
        named = producer.jobs.named(NAME)
        for handle in (named.enqueue("cat", top=2), asyncio.run(named.aenqueue("cat", 2))):
            assert handle.result(TIMEOUT_S) == ["cat", "cat"]
            assert handle.status().queue == "gpu"


def test_creation_neither_opens_the_database_nor_declares_a_job(path):
    broker = Broker(path)
    broker.jobs.named(NAME).using(priority=5)
    broker.jobs.named(NAME, "gpu")
    assert not path.exists()
    assert not list(broker.consumers)


def test_call_follows_a_job_to_its_new_queue(path):
    with Broker(path) as producer:
        named = producer.jobs.named(NAME)
        for queue in ("cpu", "gpu"):
            with Broker(path) as worker:
                declare(worker, queue=queue)
            assert named.enqueue("cat").status().queue == queue


@pytest.mark.parametrize("queue", [None, "gpu"])
def test_call_has_the_priority_of_the_latest_worker(path, enqueue, queue):
    with Broker(path, durability="normal") as producer:
        named = producer.jobs.named(NAME, queue).using(delay="1h")
        for options in ({"priority": 7}, {}):
            with Broker(path) as worker:
                declare(worker, **options)
            assert enqueue(named, "cat").status().priority == options.get("priority", 0)


@pytest.mark.parametrize("queue", [None, "gpu"])
def test_priority_of_a_call_overrides_the_declared_one(worker, producer, queue):
    declare(worker, priority=7)
    named = producer.jobs.named(NAME, queue)
    assert named.enqueue("cat").status().priority == 7
    assert named.using(priority=0).using(delay=1).enqueue("cat").status().priority == 0


@pytest.mark.parametrize("other_options", [{}, {"rate": "9/s"}])
def test_limits_apply_to_a_call_for_the_queue_of_another_job(
    sandbox, worker, named, enqueue, other_options
):
    worker.job(lambda: None, name="other", queue="cpu", **other_options)
    declare(worker, rate="1/h")
    handles = [enqueue(named.using(queue="cpu", priority=1), "cat") for _ in range(2)]
    sandbox.run_until_idle()
    assert [each.status().state for each in handles] == ["succeeded", "queued"]


@pytest.fixture(params=["stopped workers", "sandbox"])
def deploy(request, path):
    """A function that starts a worker with the jobs that its argument declares."""
    workers = []
    if request.param == "sandbox":
        request.getfixturevalue("sandbox")

    def start(declare_jobs):
        with Broker(path, durability="normal") as worker:
            worker.job(lambda: None, name="other", queue="cpu")
            declare_jobs(worker)
        workers.append(worker)

    return start


def queue_of_call(path, queue):
    with Broker(path, durability="normal") as producer:
        return producer.jobs.named(NAME, queue).using(delay="1h").enqueue("cat").status().queue


@pytest.mark.parametrize(
    ("options", "queue", "expected"),
    [({"rate": "1/h"}, "cpu", "gpu"), ({"rate": "1/h"}, "future", "future"), ({}, "cpu", "cpu")],
)
def test_call_changes_its_queue_only_if_it_would_run_without_its_limits(
    path, deploy, options, queue, expected
):
    deploy(lambda worker: declare(worker, **options))
    assert queue_of_call(path, queue) == expected


def test_call_stays_in_a_former_queue_that_declares_the_job(path, deploy):
    deploy(lambda worker: declare(worker, declare(worker, rate="1/h"), "cpu"))
    assert queue_of_call(path, "cpu") == "cpu"


def test_call_follows_a_limited_job_into_and_out_of_a_shared_queue(path, deploy):
    for queue in ("gpu", "cpu", "gpu"):
        deploy(lambda worker, queue=queue: declare(worker, queue=queue, rate="1/h"))
        assert queue_of_call(path, "cpu") == queue


def test_call_stays_in_the_queue_of_a_running_worker_after_an_old_one_has_restarted(path):
    new, old = Broker(path, durability="normal"), Broker(path, durability="normal")
    declare(new, queue="cpu", rate="1/h")
    declare(old, rate="1/h")
    old.job(lambda: None, name="other", queue="cpu")
    with new:
        with old:
            pass
        assert queue_of_call(path, "cpu") == "cpu"


def test_unknown_job_needs_a_queue(broker, enqueue):
    named = broker.jobs.named(NAME)
    with pytest.raises(QueueNotFound, match="queue="):
        enqueue(named, "cat")
    assert broker.backend.admin.queues() == []
    handle = enqueue(named.using(queue="gpu").using(priority=1), "cat")
    declare(broker)
    assert handle.result(TIMEOUT_S) == ["cat"]


@pytest.mark.parametrize("arguments", [[""], [None], [classify], [NAME, ""], [NAME, 5]])
def test_invalid_name_or_queue_is_refused(producer, arguments):
    with pytest.raises(embedq.InvalidName):
        producer.jobs.named(*arguments)


def test_worker_decodes_json_arguments_and_the_result_stays_json(worker, enqueue):
    def inspect(photo: Photo, size, price: "Decimal") -> Photo:
        assert (photo, size, repr(price)) == (Photo(date(2026, 1, 2)), (3, 4), "Decimal('1.5')")
        return photo

    declare(worker, inspect)
    photo = {"taken": "2026-01-02"}
    assert enqueue(worker.jobs.named(NAME), photo, (3, 4), price="1.5").result() == photo


@pytest.mark.parametrize("value", [Photo(date.min), date.min, {1}, {1: 2}, object()])
def test_argument_that_would_change_is_refused(sandbox, named, value):
    with pytest.raises(InvalidPayload, match=r"(?s)'image'.*pass JSON values"):
        named.enqueue(image=value)
    assert sandbox.calls(named) == []


@pytest.mark.parametrize("args", [(5,), ()])
def test_worker_rejects_wrong_arguments_without_retries(sandbox, worker, named, args):
    declare(worker)
    with pytest.raises(embedq.JobFailed):
        named.enqueue(*args).result()
    assert len(sandbox.attempts) == 1


OPTIONS = [
    {"delay": 5, "ttl": 60, "priority": 3, "ordering_key": "o", "max_attempts": 2, "timeout": 9},
    {"at": 1e9, "dedup_key": "d", "queue": "urgent", "limit_key": "l", "headers": {"a": "b"}},
    {"unique_key": "u", "unique_until": "start", "timeout": None, "transaction": False},
    {"unique_key": "u", "debounce": 5, "max_delay": 9},
]


def test_every_option_is_tested_and_others_are_refused(named):
    assert set().union(*OPTIONS) == set(EnqueueOptions.__annotations__)
    with pytest.raises(InvalidOption, match="at_most_once"):
        named.using(at_most_once=True)


@pytest.mark.parametrize("options", OPTIONS)
def test_options_store_the_same_message_as_an_ordinary_call(sandbox, options):
    def stored(broker, job):
        queue = job.using(**options).enqueue("cat").status().queue
        [message] = sandbox.messages(broker.queue(queue))
        body = replace(parse_call(message.body), typed=True)
        return asdict(message) | {"origin": None, "body": body}

    first, second = Broker(":memory:"), Broker(":memory:")
    assert stored(first, first.jobs.named(NAME, "gpu")) == stored(second, declare(second))


def test_unique_keys_are_shared_with_ordinary_calls(worker, named):
    job = declare(worker)
    for key, first, second in [("a", job, named), ("b", named, job)]:
        original = first.using(unique_key=key).enqueue("cat")
        repeat = second.using(unique_key=key).enqueue("dog")
        assert (repeat.id, repeat.duplicate, original.duplicate) == (original.id, True, False)


def test_debounced_call_replaces_an_ordinary_one(worker, named):
    handle = declare(worker).using(unique_key="a", debounce=5).enqueue("cat")
    named.using(unique_key="a", debounce=5).enqueue("dog")
    assert handle.result() == ["dog"]


def test_context_is_propagated(worker, producer, named, enqueue):
    tenant = ContextVar("tenant")
    worker.propagate(tenant)
    producer.propagate(tenant)
    declare(worker, lambda: tenant.get(None))
    token = tenant.set("acme")
    handle = enqueue(named)
    tenant.reset(token)
    assert handle.result() == "acme"


def test_attempt_continues_the_trace_of_the_call(spans, enqueue):
    with Broker(":memory:") as broker:
        declare(broker)
        enqueue(broker.jobs.named(NAME), "cat").result(TIMEOUT_S)
    [send], [attempt] = spans(SpanKind.PRODUCER), spans(SpanKind.CONSUMER)
    assert attempt.parent.span_id == send.context.span_id


def test_limits_and_limit_keys_apply_in_a_shared_queue(sandbox, worker, named):
    worker.job(lambda: None, name="other", queue="gpu")
    declare(worker, rate_per_key="1/h", limit_key=lambda image, _top: image).enqueue("cat")
    handles = [named.enqueue("cat"), named.enqueue("dog")]
    handles += [named.using(limit_key=key).enqueue("owl") for key in ("cat", "new")]
    sandbox.run_until_idle()
    assert [each.status().state for each in handles] == ["queued", "succeeded"] * 2


@pytest.mark.parametrize(
    ("declared", "options", "runs"),
    [
        ({"retry": RetryPolicy(max_attempts=7)}, {}, 7),
        ({"retry": RetryPolicy(max_attempts=7)}, {"max_attempts": 2}, 2),
        ({"at_most_once": True}, {}, 1),
        ({"at_most_once": True}, {"max_attempts": 3}, 1),
    ],
)
def test_job_determines_the_attempts(sandbox, worker, named, declared, options, runs):
    worker.job(lambda: None, name="other", queue="gpu")
    declare(worker, lambda: 1 / 0, **declared)
    with pytest.raises(embedq.JobFailed):
        named.using(**options).enqueue().result()
    assert len(sandbox.attempts) == runs


def test_step_of_a_workflow_enqueues_once(sandbox, worker, producer, named):
    job = declare(worker)

    @producer.job(name="upload")
    def upload():
        job_id = embedq.step("classify", lambda: named.enqueue("cat").id)
        embedq.sleep("pause", "1h")
        return job_id

    assert producer.get_job(upload.enqueue().result()).result() == ["cat"]
    assert sandbox.calls(job) == [call("cat")]


def test_transaction_needs_a_queue_and_does_not_open_the_database(path, tmp_path):
    broker = Broker(path)
    broker.outbox(lambda: sqlite3.connect(tmp_path / "shop.db")).create_table()
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
        named = broker.jobs.named(NAME).using(transaction=db)
        with pytest.raises(InvalidOption, match="queue="):
            named.enqueue("cat")
        with pytest.raises(InvalidOption, match="queue="):
            asyncio.run(named.aenqueue("cat"))
        named = broker.jobs.named(NAME, "gpu").using(transaction=db)
        named.enqueue("dog")
        db.rollback()
        handle = named.enqueue("cat")
        db.commit()
    assert not path.exists()
    with broker, Broker(path) as worker:
        declare(worker)
        assert handle.result(TIMEOUT_S) == ["cat"]
        assert len(broker.jobs.list()) == 1


@pytest.mark.parametrize("queue", [None, "gpu"])
def test_each_sandbox_records_the_calls_of_a_job_that_is_not_imported(path, queue):
    broker = Broker(path)
    named = broker.jobs.named(NAME, queue)
    for image in ("cat", "dog"):
        with Sandbox() as sandbox:
            assert sandbox.calls(named) == []
            assert named.enqueue(image, self=2).status().queue == (queue or NAME)
            broker.jobs.named("other", queue).enqueue()
            assert sandbox.calls(named) == [call(image, self=2)]


def test_eager_sandbox_runs_the_call(sandbox, worker, named, enqueue):
    declare(worker)
    sandbox.eager = True
    assert enqueue(named, "cat").status().state == "succeeded"


RELEASED_PRODUCER = """
from embedq import Broker
broker = Broker("q.db")
broker.job(lambda image: [image], name="vision.classify", queue="gpu").enqueue("dog")
broker.stop()
"""


@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.8.0", "0.6.0", "0.3.0"])
def test_queue_is_found_in_stored_data_of_an_earlier_release(release_envs, path, version):
    command, env = [sys.executable, "-c", RELEASED_PRODUCER], release_envs[version]
    subprocess.run(command, cwd=path.parent, env=env, timeout=TIMEOUT_S, check=True)
    with Broker(path) as broker:
        assert broker.jobs.named(NAME).enqueue("cat").status().queue == "gpu"
