"""A start processes the declarations of all jobs together, and omits none of them."""

import pytest

from embedq import Broker, RetryPolicy, StoreBusy
from embedq.broker.producer_admin.admin import ProducerAdmin
from embedq.storage.read.failure_handlers import failure_handlers
from embedq.workers import manager
from tests.polling import wait_until


def charge(card):
    pass


def declare(broker, name, limit):
    return broker.job(name=name, retry=RetryPolicy(max_attempts=limit))(charge)


def limits_of(broker, queue):
    [group] = broker.backend.declare(queue, {}).groups
    return group.job_attempts


@pytest.fixture
def worker(path):
    broker = Broker(path, durability="normal", redact_args=["card"])
    declare(broker, "a", 1).on_failure(declare(broker, "b", 2))
    yield broker
    broker.stop()


def assert_declared(broker, **limits):
    admin = broker.backend.admin
    assert sorted(admin.job_queues()) == list(limits)
    assert admin.job_signatures() == {name: ["card"] for name in limits}
    assert set(admin.redaction_rules()) == set(broker.holder.redaction_rules())
    assert [each.job for each in broker.backend.reader.read(failure_handlers)] == ["a"]
    for queue in limits:
        assert limits_of(broker, queue) == limits


def test_every_job_queue_knows_every_limit_after_each_start(worker):
    worker.queue("plain").consumer(charge)
    with worker:
        assert_declared(worker, a=1, b=2)
        assert limits_of(worker, "plain") == {}
    declare(worker, "a", 4)
    declare(worker, "c", 3)
    with worker:
        assert_declared(worker, a=4, b=2, c=3)


def test_job_that_is_declared_after_the_start_has_its_limit(worker):
    worker.start()
    declare(worker, "c", 3)
    assert limits_of(worker, "c") == {"a": 1, "b": 2, "c": 3}
    assert worker.backend.admin.job_signatures()["c"] == ["card"]


def test_job_that_is_declared_during_the_start_reaches_the_remaining_queues(worker, monkeypatch):
    declare_group = manager.declare_group

    def declare_job_first(*args):
        monkeypatch.setattr(manager, "declare_group", declare_group)
        declare(worker, "c", 3)
        return declare_group(*args)

    monkeypatch.setattr(manager, "declare_group", declare_job_first)
    worker.start()
    assert limits_of(worker, "b") == {"a": 1, "b": 2, "c": 3}


@pytest.mark.slow
@pytest.mark.parametrize("role", ["client", "auto"])
@pytest.mark.parametrize("change", ["deleted", "replaced", "without group"])
def test_consumer_starts_after_a_change_during_the_start(path, monkeypatch, role, change):
    declare_group = manager.declare_group
    received = []
    worker = Broker(path, durability="normal", role=role)
    other = Broker(path, durability="normal")

    @worker.queue("plain").consumer
    def receive(body):
        received.append(body)

    def change_first(*args):
        queue = other.queue("plain")
        if change == "without group":
            queue.group("default").remove()
        else:
            queue.delete()
        if change == "replaced":
            assert other.queue("plain", max_length=7).get_many(1, timeout=0) == []
        return declare_group(*args)

    try:
        if role == "auto":
            assert worker.backend  # it becomes the host
            worker.wait_until_served()
        assert other.queue("plain").get_many(1, timeout=0) == []  # creates the group
        monkeypatch.setattr(manager, "declare_group", change_first)
        worker.start()
        other.queue("plain").put("body")
        wait_until(lambda: received == ["body"])
        [pool] = worker.holder.runner.pools
        assert pool.runner.group.queue.policy.max_length == (7 if change == "replaced" else None)
    finally:
        for broker in (worker, other) if role == "client" else (other, worker):
            broker.stop()


def test_queue_is_marked_although_the_mark_cannot_be_read(worker, monkeypatch):
    def refuse(*_, **__):
        raise StoreBusy("injected")

    monkeypatch.setattr("embedq.broker.queues.registry.is_job_queue", refuse)
    worker.start()
    assert_declared(worker, a=1, b=2)


def test_start_can_be_repeated_after_it_fails_midway(worker, monkeypatch):
    declare_group = manager.declare_group

    def fail_second(backend, spec, *args):
        if spec.queue == "b":
            raise StoreBusy("injected")
        return declare_group(backend, spec, *args)

    with monkeypatch.context() as patch:
        patch.setattr(manager, "declare_group", fail_second)
        with pytest.raises(StoreBusy):
            worker.start()
    declare(worker, "c", 3)
    worker.start()
    assert_declared(worker, a=1, b=2, c=3)


def test_registration_that_fails_midway_is_repeated(worker, monkeypatch):
    register = ProducerAdmin.job_register

    def fail_last(self, queue):
        if queue == "c":
            raise StoreBusy("injected")
        register(self, queue)

    declare(worker, "c", 3)
    with monkeypatch.context() as patch:
        patch.setattr(ProducerAdmin, "job_register", fail_last)
        worker.start()
        assert "c" not in worker.backend.admin.job_queues()
    worker.jobs.scheduler.run_due()
    assert_declared(worker, a=1, b=2, c=3)
