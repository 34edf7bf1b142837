"""The queue of a call by name, after the job has moved to another queue."""

from contextlib import closing
from itertools import permutations

import pytest

from embedq import Broker
from embedq.broker.admin import Admin
from embedq.errors import QueueNotFound
from embedq.node.named_calls import find_job_queue
from tests.polling import wait_until
from tests.routes import every_store_and_route

NAME = "shop.mail"


def release(location, queue):
    """Return the broker of a release that declares the job in `queue`, and the job."""
    broker = Broker(location)
    return broker, broker.job(name=NAME, queue=queue)(lambda: None)


@pytest.mark.slow
@every_store_and_route
def test_call_goes_to_the_queue_of_the_worker_that_started_last(location, route):
    with Broker(location) as host:
        for former, current in permutations([NAME, "shared", "other"], 2):
            worker, job = release(location, former)
            with worker:
                job.enqueue()
            with release(location, current)[0]:
                pass
            producer, job = release(location, former)  # It has not been restarted yet.
            with closing(producer.holder):
                job.enqueue()
            assert find_job_queue(host.backend, NAME) == current
    with Broker(location) as host:
        assert find_job_queue(host.backend, NAME) == current


@pytest.mark.slow
def test_newer_of_two_running_workers_determines_the_queue(path):
    new = release(path, "current")[0]
    backend = new.backend  # As the host, it is listed before the older worker.
    with closing(new.holder), release(path, "former")[0]:
        [old] = wait_until(backend.admin.processes)
        wait_until(lambda: backend.now_ms() > old.started_ms)
        with new:
            assert find_job_queue(backend, NAME) == "current"


def test_deleted_queue_is_not_created_again(path):
    with release(path, "shared")[0]:
        pass
    with Broker(path) as host:
        host.backend.admin.delete_queue("shared")
        with pytest.raises(QueueNotFound):
            find_job_queue(host.backend, NAME)


def test_job_that_is_declared_after_the_start_records_its_queue(path):
    with release(path, "former")[0]:
        pass
    with Broker(path) as worker:
        worker.job(name=NAME, queue="current")(lambda: None)
    with Broker(path) as host:
        assert find_job_queue(host.backend, NAME) == "current"


def test_without_a_record_the_latest_call_determines_the_queue(path, monkeypatch):
    monkeypatch.setattr(Admin, "job_save_default_queues", lambda *_: None)
    for queue in (NAME, "shared"):
        worker, job = release(path, queue)
        with worker:
            job.enqueue()
    with Broker(path) as host:
        assert find_job_queue(host.backend, NAME) == "shared"
