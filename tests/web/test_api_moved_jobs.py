"""An Idempotency-Key belongs to a job's name, whichever queue a deployment gives the job."""

from contextlib import contextmanager
from pathlib import Path

import pytest

from embedq import Broker
from embedq.broker.host import open_engine
from embedq.storage.inspect import check
from embedq.storage.salvage import salvage
from tests.web.api_harness import Api, assert_problem

JOB = "shop.refund"
DAY = 86_400


@pytest.fixture
def deploy(location, clock):
    """Start the application with the job in a queue, and yield the broker and its API."""

    @contextmanager
    def start(queue, *, by_name=False, **options):
        with Broker(location, clock=clock, role="host") as broker:
            broker.queue(queue, **options).stats()
            if by_name:  # as a worker in another process would
                broker.backend.admin.job_register(queue)
                broker.backend.admin.job_save_default_queues({JOB: queue})
            else:
                broker.job(name=JOB, queue=queue, result_ttl="100d")(lambda order: order)
            yield broker, Api.wsgi(broker)

    return start


@pytest.mark.parametrize("by_name", [False, True])
def test_key_returns_its_finished_job_from_every_former_queue(deploy, clock, by_name):
    finished = {}
    for queue in ("first", "second"):
        with deploy(queue) as (_, api):
            job_id = api.enqueue(JOB, key=queue, args=[1]).json()["id"]
            finished[queue] = api.status(job_id, wait=20) | {"duplicate": True}
    with deploy("third", by_name=by_name) as (broker, api):
        clock.advance(7 * DAY - 1)
        for key, status in finished.items():
            assert status["state"] == "succeeded"
            assert api.enqueue(JOB, key=key, args=[1]).json() == status
            assert_problem(api.enqueue(JOB, key=key, args=[2]), 422, "Idempotency-Key")
        assert len(broker.jobs.list()) == 2
        clock.advance(2)
        reused = api.enqueue(JOB, key="first", args=[3]).json()
        assert (reused["duplicate"], broker.jobs.status(reused["id"]).queue) == (False, "third")
    with deploy("first") as (_, api):
        assert api.enqueue(JOB, key="first", args=[3]).json()["id"] == reused["id"]


@pytest.mark.parametrize("days", [0, 99])
@pytest.mark.parametrize("when_full", ["block", "reject", "drop_oldest"])
def test_key_returns_its_unfinished_job_although_the_new_queue_is_full(
    deploy, clock, when_full, days
):
    call = {"args": [1], "delay": "100d"}
    with deploy("former") as (_, api):
        first = api.enqueue(JOB, key="k", **call).json()
    with deploy("new", max_length=1, when_full=when_full) as (broker, api):
        other = api.enqueue(JOB, key="other", **call).json()
        clock.advance(days * DAY)
        assert api.enqueue(JOB, key="k", **call).json() == first | {"duplicate": True}
        assert [each.id for each in broker.jobs.list()] == [other["id"], first["id"]]


def test_key_from_a_client_matches_one_that_the_host_has_stored_in_another_queue(location):
    with Broker(location, role="host") as host, Broker(location, role="client") as client:
        ids = set()
        for broker, queue in [(host, "former"), (client, "new")]:
            broker.job(name=JOB, queue=queue)(lambda: None)
            ids.add(Api.asgi(broker).enqueue(JOB, key="k", delay="1d").json()["id"])
        assert [each.id for each in host.jobs.list()] == [*ids]


@pytest.mark.parametrize("key", ["unique_key", "dedup_key"])
def test_keys_of_python_calls_remain_separate_for_each_queue(broker, key):
    job = broker.job(name=JOB)(lambda: None)
    handles = [job.using(queue=each, delay="1d", **{key: "k"}).enqueue() for each in "ab"]
    assert [each.duplicate for each in handles] == [False, False]


def test_key_outlasts_the_deletion_of_the_former_queue(deploy, location, clock):
    with deploy("former") as (_, api):
        api.status(api.enqueue(JOB, key="k", args=[1]).json()["id"], wait=20)
    with deploy("new") as (broker, api):
        for _ in range(2):  # a process with the earlier code can create the queue again
            broker.queue("former").stats()
            broker.queue("former").delete()
            assert_problem(api.enqueue(JOB, key="k", args=[1]), 410)
    if isinstance(location, Path):
        assert check(location).findings == []
        assert salvage(location, location.with_name("salvaged.db")).notes == []
    with deploy("new") as (_, api):
        assert_problem(api.enqueue(JOB, key="k", args=[1]), 410)
        clock.advance(7 * DAY + 1)
        assert api.enqueue(JOB, key="k", args=[1]).json()["duplicate"] is False


def test_nothing_remains_of_a_deleted_queue_once_its_keys_have_expired(deploy, location, clock):
    query = "SELECT 1 FROM dedup UNION ALL SELECT 1 FROM meta WHERE key LIKE 'deleted:keys:%'"
    with deploy("former", by_name=True) as (broker, api):
        api.enqueue(JOB, key="k")
        broker.queue("former").delete()
    with open_engine(location, clock=clock, maintenance=False) as engine:
        for remaining in (2, 0):
            engine.maintenance.run_once()
            engine.admin.delete_queue(engine.queue("unrelated").name)
            assert len(engine.store.query(lambda db: db.execute(query).fetchall())) == remaining
            clock.advance(7 * DAY + 1)


def test_deleting_the_current_queue_lets_a_key_be_used_again(deploy):
    call = {"key": "k", "args": [1], "delay": "1d"}
    for _ in range(2):
        with deploy("former", by_name=True) as (broker, api):
            assert api.enqueue(JOB, **call).json()["duplicate"] is False
            broker.queue("former").delete()
    with deploy("former") as (_, api):
        latest = api.enqueue(JOB, **call).json()
    with deploy("new") as (_, api):
        assert api.enqueue(JOB, **call).json() == latest | {"duplicate": True}
