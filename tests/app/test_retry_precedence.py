"""The documented precedence of retry policies holds in every order, pool and role."""

import logging
import subprocess
import sys
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from embedq import Broker, Retry, RetryPolicy, step
from embedq.app.database_copy import copy_database
from embedq.broker.core import StoreOnlyTask
from embedq.broker.host import open_engine
from embedq.errors import StoreFull
from embedq.storage import statements as sql
from embedq.storage.ops.groups import SaveAttemptLimits
from embedq.storage.salvage import salvage
from embedq.testing import Sandbox
from embedq.workers.child.queue_retry import describe_queue_retry, use_queue_retry
from tests.interop.sspq_client import Sspq
from tests.jobs.deploy import LOCATION, VARIABLE, declare_in_worker, deploy
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.released import since

#: Without `give_up_on`, the test would time out or see five attempts.
FATAL = RetryPolicy(base="1h", jitter="none", give_up_on=ValueError)
NO_LIMIT = RetryPolicy(base=0)


def fails(body=None):
    raise ValueError("declined")


async def fails_async(body=None):
    fails()


def retries(body):
    raise Retry(0)


POOLS = [
    pytest.param(fails, {}, id="thread"),
    pytest.param(fails_async, {}, id="async"),
    pytest.param(fails, {"pool": "process"}, id="process", marks=pytest.mark.slow),
]


def open_broker(location):
    return Broker(location, durability="normal")


@pytest.fixture(params=["host", pytest.param("client", marks=pytest.mark.slow)])
def database(request, location, tmp_path, monkeypatch):
    """The location of a database. For a client, another broker is its host throughout."""
    monkeypatch.setenv(VARIABLE, str(tmp_path))
    monkeypatch.setenv(LOCATION, str(location))
    with ExitStack() as stack:
        if request.param == "client":
            stack.enter_context(open_broker(location))
        yield location


def declare(broker, kind, function, options):
    if kind == "job":
        return broker.job(function, name="j", queue="q", **options).enqueue
    broker.queue("q").consumer(function, **options)
    return lambda: broker.queue("q").put(1)


def attempts(broker, put=None):
    """Put a failing message, and return the attempts of its dead letter."""
    queue = broker.queue("q")
    if put is None:
        queue.put(1)
    else:
        put()
    (letter,) = wait_until(queue.dead.list)
    queue.dead.purge(all=True)
    return len(letter.attempts)


def worker(location, limit, **queue_options):
    broker = open_broker(location)
    retry = None if limit is None else RetryPolicy(limit)
    broker.queue("q", **queue_options).consumer(retries, retry=retry)
    return broker


def limit_for_reader(location, body=1):
    with open_broker(location) as broker:
        queue = broker.queue("q")
        queue.put(body)
        with queue.get(timeout=TIMEOUT_S) as delivery:
            return delivery.max_attempts


def stored_keys(location):
    with closing(open_engine(location)) as engine:
        return engine.store.query(lambda db: db.execute(sql.META_ATTEMPTS).fetchall())


# The queue's policy


@pytest.mark.parametrize("kind", ["consumer", "job"])
@pytest.mark.parametrize(("function", "options"), POOLS)
def test_policy_declared_after_the_handler_applies(database, kind, function, options):
    broker, put = deploy(declare, kind, function, options)
    broker.queue("q", retry=FATAL)  # a worker process does not run this line
    broker.queue("q")
    with broker:
        assert attempts(broker, put) == 1


@pytest.mark.parametrize("kind", ["consumer", "job"])
def test_policy_declared_while_running_applies(broker, kind):
    broker.queue("q", retry=RetryPolicy(2, base=0))
    put = declare(broker, kind, fails, {})
    assert attempts(broker, put) == 2
    broker.queue("q", retry=FATAL)
    assert attempts(broker, put) == 1


def test_policy_declared_during_a_sandbox_applies(path):
    broker = Broker(path)
    put = declare(broker, "consumer", fails, {})
    with Sandbox() as sandbox:
        sandbox.run_until_idle()
        broker.queue("q", retry=FATAL)
        put()
        sandbox.advance("1d")
        assert len(sandbox.attempts) == 1


@pytest.mark.slow
def test_policy_that_workers_cannot_import_does_not_prevent_their_start(tmp_path, monkeypatch):
    class LocalError(Exception):
        pass

    monkeypatch.setenv(VARIABLE, str(tmp_path))
    broker, put = deploy(declare, "consumer", retries, {"pool": "process"})
    broker.queue("q", retry=RetryPolicy(2, give_up_on=LocalError))
    with broker:
        assert attempts(broker, put) == 2


def define_error():
    class DeclinedError(Exception):
        pass

    return DeclinedError


@pytest.mark.parametrize("option", ["give_up_on", "retry_on"])
def test_worker_keeps_a_policy_with_a_class_that_it_cannot_import(option):
    policy = RetryPolicy(3, base="1h", **{option: (ValueError, define_error())})
    described = describe_queue_retry(SimpleNamespace(queue_retry=lambda: policy))
    spec = SimpleNamespace(queue="q", retry=None, queue_retry=lambda: None)
    use_queue_retry(spec, described)
    used = spec.queue_retry()
    assert (used.max_attempts, used.base) == (3, 3600)
    is_final = option == "give_up_on"
    errors = ValueError(), define_error()(), KeyError()
    assert list(map(used.gives_up, errors)) == [is_final, is_final, not is_final]


DeclinedError, BusyError = define_error(), define_error()


def test_worker_distinguishes_the_error_classes_of_one_factory():
    policy = RetryPolicy(3, give_up_on=DeclinedError)
    described = describe_queue_retry(SimpleNamespace(queue_retry=lambda: policy))
    spec = SimpleNamespace(queue="q", queue_retry=lambda: None)
    use_queue_retry(spec, described)
    gives_up = spec.queue_retry().gives_up
    assert (gives_up(DeclinedError()), gives_up(BusyError())) == (True, False)


def test_delivery_has_the_policy_of_another_queue_object(broker):
    earlier = broker.queue("q")
    broker.queue("q", retry=FATAL)
    for queue in (earlier, broker.queue("q")):
        queue.put(1)
        queue.get(timeout=0).nack(error=ValueError())
    assert earlier.stats().dead == 2


def test_queue_objects_with_their_own_policies_keep_them(broker):
    queues = {limit: broker.queue("q", retry=RetryPolicy(limit, base=0)) for limit in (2, 3)}
    for limit, queue in queues.items():
        queue.consumer(fails, group=str(limit))
    queue.put(1)
    wait_until(lambda: queue.stats().dead == 2)
    assert {(x.group, len(x.attempts)) for x in queue.dead.list()} == {("2", 2), ("3", 3)}


def test_own_policy_replaces_the_filters_of_the_queue(broker):
    broker.queue("q", max_attempts=3, retry=FATAL).consumer(fails, retry=NO_LIMIT)
    assert attempts(broker) == 3


# Policies without a limit


@pytest.mark.parametrize("kind", ["consumer", "job"])
@pytest.mark.parametrize(("function", "options"), POOLS)
def test_policy_without_a_limit_keeps_that_of_the_queue(database, kind, function, options):
    broker, put = deploy(declare, kind, function, {**options, "retry": NO_LIMIT})
    broker.queue("q", max_attempts=2)
    broker.queue("q", retry=NO_LIMIT)
    with broker:
        assert attempts(broker, put) == 2


def test_explicit_five_replaces_the_limit_of_the_queue(broker):
    broker.queue("q", max_attempts=2)
    broker.job(fails, name="five", queue="q", retry=RetryPolicy(5, base=0))
    broker.job(fails, name="none", queue="q", retry=NO_LIMIT)
    for name, limit in (("five", 5), ("none", 2)):
        assert attempts(broker, lambda name=name: broker.queue("q").put({"job": name})) == limit


def test_step_retries_an_exception_group(path):
    broker, calls = Broker(path), []

    def fails_once():
        calls.append(None)
        if len(calls) == 1:
            raise ExceptionGroup("several", [OSError()])

    @broker.job(name="j", retry=RetryPolicy(1))
    def job():
        step.using(retry=RetryPolicy(retry_on=OSError))("step", fails_once)

    with Sandbox() as sandbox:
        handle = job.enqueue()
        sandbox.advance("1m")
        assert handle.status().state == "succeeded"


# The limit of a group


def test_limit_outlives_its_consumer_until_the_next_one_starts(database):
    for limit, expected in ((50, 50), (2, 2), (None, 10)):
        with worker(database, limit, max_attempts=10):
            pass
        assert limit_for_reader(database) == expected


def test_limit_of_a_job_survives_a_restart(location):
    broker = open_broker(location)
    broker.job(fails, name="j", queue="q", retry=RetryPolicy(50))
    broker.job(fails, name="other", queue="q")
    with broker:
        pass
    assert [limit_for_reader(location, {"job": name}) for name in ("j", "other")] == [50, 5]
    broker = open_broker(location)
    broker.job(fails, name="other", queue="q")
    with broker:
        pass
    assert limit_for_reader(location, {"job": "j"}) == 5


def fail_times(broker, count):
    for _ in range(count):
        broker.queue("q").get(timeout=TIMEOUT_S).nack(delay=0)


@pytest.mark.parametrize(("limit", "expected"), [(4, 4), (None, 10), (1, 2)])
def test_starting_consumer_replaces_the_limit_before_it_claims(database, limit, expected):
    with worker(database, 3, max_attempts=10):
        pass
    with open_broker(database) as broker:
        broker.queue("q").put(1)
        fail_times(broker, 2)
    with worker(database, limit) as broker:
        assert attempts(broker, lambda: None) == expected


@pytest.mark.parametrize("limits", [(2, None), (None, 2)])
def test_competing_consumer_without_a_limit_keeps_that_of_the_other(database, limits):
    broker = open_broker(database)
    for limit in limits:
        retry = limit and RetryPolicy(limit)
        broker.queue("q").consumer(lambda _: Retry(0), compete=True, retry=retry)
    with broker:
        assert attempts(broker) == 2


def test_redefined_consumer_removes_its_limit(broker):
    queue = broker.queue("q", max_attempts=3)
    queue.consumer(retries, retry=RetryPolicy(2))
    queue.consumer(retries)
    assert attempts(broker) == 3


@pytest.mark.slow
@pytest.mark.parametrize("failover", [False, True])
@pytest.mark.parametrize(("limit", "during", "after"), [(None, 7, 3), (4, 4, 4)])
def test_rolling_deployment(location, failover, limit, during, after):
    with (
        open_broker(location) as host,
        worker(location, 7, max_attempts=3) as old,
        worker(location, limit) as new,
    ):
        assert attempts(new) == during
        if failover:
            host.stop()
            wait_until(lambda: attempts(old) == during)
        old.stop()
        wait_until(lambda: attempts(new) == after)
    assert limit_for_reader(location) == after


@pytest.mark.slow
def test_limit_remains_for_an_earlier_consumer_without_one(location):
    with worker(location, None) as host:
        with worker(location, 7):
            pass
        assert attempts(host) == 7


def test_limit_is_written_only_on_change_and_deleted_with_its_group(location, monkeypatch):
    writes, execute = [], SaveAttemptLimits.execute
    monkeypatch.setattr(
        SaveAttemptLimits, "execute", lambda op, tx: (writes.append(op), execute(op, tx))
    )
    for limit in (None, 2, 2):
        with worker(location, limit):
            pass
    assert len(writes) == 1
    assert stored_keys(location)
    with open_broker(location) as broker:
        broker.queue("q").group("default").remove()
    assert not stored_keys(location)


def test_maintenance_does_not_repeat_the_write_of_a_limit(path, monkeypatch):
    writes = []
    execute = SaveAttemptLimits.execute
    monkeypatch.setattr(
        SaveAttemptLimits, "execute", lambda op, tx: (writes.append(op), execute(op, tx))
    )
    with open_engine(path) as engine:
        engine.group(engine.queue("q"))
        run = engine.writer.run

        def run_after_maintenance(task):
            monkeypatch.setattr(engine.writer, "run", run)
            engine.attempt_limits.save()
            run(task)

        monkeypatch.setattr(engine.writer, "run", run_after_maintenance)
        engine.attempt_limits.declare(engine.queue("q").groups[0], None, 2, {})
    assert len(writes) == 1


def test_consumer_starts_on_a_full_disk_and_its_limit_is_stored_later(path, monkeypatch, caplog):
    def fail(*_):
        raise StoreFull("the disk is full")

    broker = worker(path, 2)
    with ExitStack() as stack:
        with monkeypatch.context() as patch:
            patch.setattr(SaveAttemptLimits, "execute", fail)
            stack.enter_context(broker)
            assert attempts(broker) == 2
        assert "cannot store the attempt limits" in caplog.text
        broker.backend.maintenance.run_once()
    assert limit_for_reader(path) == 2


def test_damaged_limits_are_ignored(path, caplog):
    with worker(path, 2) as broker:
        group = broker.backend.queues["q"].groups[0]
        broker.backend.writer.run(StoreOnlyTask(SaveAttemptLimits(group.id, "{")))
    assert limit_for_reader(path) == 5
    assert any(each.levelno == logging.WARNING for each in caplog.records)


@pytest.mark.slow
def test_copy_backup_and_salvage_keep_the_limit(location, tmp_path):
    source = tmp_path / "source.db"
    with worker(source, 50) as broker:
        broker.backup(tmp_path / "backup.db")
    salvage(source, tmp_path / "salvaged.db")
    copies = [tmp_path / "backup.db", tmp_path / "salvaged.db"]
    if str(location).startswith("postgres"):
        copy_database(str(source), location, lambda *_: None)
        copy_database(location, str(tmp_path / "copy.db"), lambda *_: None)
        copies += [location, tmp_path / "copy.db"]
    assert {limit_for_reader(each) for each in copies} == {50}


# Data that a release has stored

RELEASED = """
from embedq import Broker, Retry, RetryPolicy
broker = Broker("q.db")
{}
with broker:
    {}
"""


def run_release(env, path, declarations="", code="pass"):
    command = [sys.executable, "-c", RELEASED.format(declarations, code)]
    subprocess.run(command, cwd=path.parent, env=env, check=True, timeout=TIMEOUT_S)


@pytest.mark.slow
@pytest.mark.parametrize("release", since("0.7.0"))
def test_limit_that_a_release_has_stored_applies_to_a_reader(release_envs, release, path):
    consumer = "broker.queue('q').consumer(lambda body: Retry(0), retry=RetryPolicy(7))"
    run_release(release_envs[release], path, consumer)
    assert limit_for_reader(path) == 7


@pytest.mark.slow
@pytest.mark.parametrize("failures", [5, 7])
def test_reader_keeps_the_retries_of_a_limit_that_a_release_did_not_store(
    release_envs, path, failures
):
    code = (
        "queue = broker.queue('q'); queue.put(1); engine = broker.backend; "
        "engine.set_max_attempts(engine.group(engine.queues['q']), 50); "
        f"[queue.get().nack(delay=0) for _ in range({failures})]"
    )
    run_release(release_envs["0.6.0"], path, code=code)
    for _ in range(2):
        with open_broker(path) as reader:
            delivery = reader.queue("q").get(timeout=1)
            assert delivery.attempt == failures + 1
            delivery.release()
    with worker(path, None) as broker:
        assert attempts(broker, lambda: None) == failures


def test_lowered_limit_of_the_queue_applies_to_a_reader_after_a_restart(path):
    with open_broker(path) as broker:
        broker.queue("q").put(1)
        fail_times(broker, 3)
    with open_broker(path) as broker:
        queue = broker.queue("q", max_attempts=2)
        assert queue.get_many(1, timeout=0) == []
        assert queue.stats().dead == 1


# SSPQ


def send(location, retries=3, option=""):
    """Send a message through a server that knows nothing about the application."""
    with open_broker(location) as server:
        address = server.listen(f"sspq://127.0.0.1:0?queue=q{option}").address
        with closing(Sspq(address)) as client:
            client.send(b"1", retries)
            wait_until(lambda: server.queue("q").stats().length)


@pytest.mark.parametrize(
    ("byte", "option", "queue", "consumer", "expected"),
    [
        (3, "", {}, 1, 1),
        (3, "", {}, 7, 7),
        (3, "", {}, None, 5),
        (3, "", {"retry": NO_LIMIT}, None, 5),
        (3, "", {"max_attempts": 6}, None, 6),
        (2, "", {"max_attempts": 5}, 1, 3),
        (3, "&retries=3", {}, 1, 4),
    ],
)
def test_default_retry_byte_selects_the_limit_of_the_application(
    database, byte, option, queue, consumer, expected
):
    send(database, byte, option)
    with worker(database, consumer, **queue) as broker:
        assert attempts(broker, lambda: None) == expected


@pytest.mark.slow
def test_default_retry_byte_ends_an_interrupted_last_attempt(path):
    send(path)
    program = (
        "import os, embedq; queue = embedq.Broker('q.db').queue('q'); "
        "[queue.get().nack(delay=0) for _ in range(4)]; queue.get(); os._exit(0)"
    )
    subprocess.run([sys.executable, "-c", program], cwd=path.parent, check=True, timeout=TIMEOUT_S)
    with worker(path, None) as broker:
        assert attempts(broker, lambda: None) == 5


declared = declare_in_worker()
