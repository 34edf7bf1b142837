"""`on_failure` handlers. `test_model` checks that each failure enqueues them once."""

import sqlite3
from contextlib import ExitStack, closing
from datetime import date
from unittest import mock

import msgspec
import pytest

import embedq
from embedq import Broker, InvalidOption, JobStatus, Reject, RetryPolicy, StoreFull
from embedq.storage.ops import PutRows
from embedq.storage.read import queries
from embedq.telemetry.log_entries import LogEntry
from embedq.testing import Crash, Sandbox
from tests.cli.conftest import Command
from tests.polling import wait_until

ONCE = RetryPolicy(max_attempts=1)


@pytest.fixture
def sandbox(sandbox_storage):
    with Sandbox() as active:
        yield active


def charge(order: int, *, how: str = "raise"):
    raise {"raise": OSError("declined"), "reject": Reject("no"), "crash": Crash()}[how]


def recorder(name, calls):
    def handler(job):
        calls.append((name, job.name))
        raise Reject("the handler has failed too")

    handler.__qualname__ = name
    return handler


@pytest.mark.parametrize(
    ("how", "reason"), [("raise", "max_attempts"), ("reject", "rejected"), ("crash", "crashed")]
)
def test_handler_gets_the_status_once_and_again_after_a_failed_redrive(sandbox, how, reason):
    broker, failed = Broker("app.db"), []
    job = broker.job(charge, retry=RetryPolicy(max_attempts=2))
    job.on_failure(broker.job(lambda status: failed.append(status), name="handler"))  # noqa: PLW0108
    handle = job.enqueue(7, how=how)
    sandbox.advance("1h")
    assert failed == [handle.status()]
    assert isinstance(failed[0], JobStatus)
    assert (failed[0].args, failed[0].reason.partition(":")[0]) == ([7], reason)
    broker.jobs.redrive([handle.id])
    sandbox.advance("1h")
    assert failed[1:] == [handle.status()]


def test_expiry_calls_the_handler_and_cancellation_and_success_do_not(sandbox):
    broker, failed = Broker("app.db"), []
    job = broker.job(lambda n: n, name="job")

    @job.on_failure
    def handler(status: JobStatus):
        failed.append((status.args, status.reason.partition(":")[0]))

    job.enqueue(0).result()
    job.enqueue(1).cancel()
    broker.queue("job").pause()
    broker.jobs.enqueue_many(job.using(ttl=1).call(n) for n in (2, 3))
    sandbox.advance("1m")
    assert failed == [([2], "expired"), ([3], "expired")]


def test_handler_has_its_own_retries_and_ignores_a_full_queue(sandbox):
    broker, attempts = Broker("app.db"), []
    job = broker.job(charge, retry=ONCE)
    broker.queue("alerts", max_length=1, when_full="reject").pause()

    @job.on_failure
    @broker.job(queue="alerts", retry=RetryPolicy(max_attempts=3), priority=4, rate="1/m")
    def handler(status):
        attempts.append(status.args[0])
        raise OSError

    job.enqueue(1), job.enqueue(2)
    sandbox.run_until_idle()
    assert [each.priority for each in broker.jobs.list(queue="alerts")] == [4, 4]
    broker.queue("alerts").resume()
    sandbox.advance("30s")
    assert attempts == [1]
    sandbox.advance("1h")
    assert sorted(attempts) == [1, 1, 1, 2, 2, 2]


def test_failing_handlers_cannot_loop(sandbox):
    broker, calls = Broker("app.db"), []
    job = broker.job(charge, name="charge", retry=ONCE)
    a, b, every = (broker.job(recorder(name, calls), name=name) for name in ("a", "b", "every"))
    job.on_failure(a), a.on_failure(b), b.on_failure(a), broker.on_failure(every)
    job.on_failure(every)  # It is still called once.
    job.enqueue(1)
    sandbox.advance("1d")
    assert calls.count(("every", "charge")) == 1
    assert [name for name, _ in calls if name != "every"] == ["a", "b", "a"]
    assert not broker.jobs.list(state="queued")


@pytest.mark.parametrize("how", ["enqueue", "enqueue_many", "gather"])
def test_work_of_a_handler_for_all_jobs_does_not_call_it_again(sandbox, how):
    broker, failed = Broker("app.db"), []
    job = broker.job(charge, name="charge", retry=ONCE)
    mail = broker.job(lambda: 1 / 0, name="mail", retry=ONCE)

    @broker.on_failure
    def alert(status):
        failed.append(status.name)
        if how == "gather":
            embedq.gather("mail", [mail.call()])
        else:
            mail.enqueue() if how == "enqueue" else broker.jobs.enqueue_many([mail.call()])

    job.enqueue(1)
    sandbox.advance("1d")
    assert set(failed) == {"charge"}
    assert len(broker.jobs.list(name="mail", state="failed")) == 1


def test_plain_messages_and_other_groups_have_no_handlers(sandbox):
    broker, failed = Broker("app.db"), []
    job = broker.job(lambda: 1, name="job")
    broker.on_failure(broker.job(failed.append, name="handler"))
    job.enqueue().result()
    broker.queue("job").group("audit", start="end")
    job.enqueue()
    broker.queue("job").get(timeout=0, group="audit").reject("no")
    broker.queue("plain").put(b"")
    broker.queue("plain").get(timeout=0).reject("no")
    sandbox.run_until_idle()
    assert failed == []


def test_handler_covers_the_former_name_of_a_job(sandbox):
    broker, failed = Broker("app.db"), []
    job = broker.job(charge, name="new", retry=ONCE)
    job.on_failure(broker.job(failed.append, name="handler"))
    broker.job(job, name="old").enqueue(1)
    sandbox.run_until_idle()
    assert [each.name for each in failed] == ["old"]


def fail_one(broker):
    broker.queue("charge").put({"job": "charge", "args": [1]})
    broker.queue("charge").get(timeout=0).reject("no")


@pytest.mark.slow
def test_only_a_worker_with_the_module_of_a_handler_removes_it(location):
    def start(handler_module, *, declares, is_worker=True):
        broker = Broker(location, durability="normal")
        job = broker.job(charge, name="charge")
        handler = recorder("handler", [])
        handler.__module__ = handler_module
        handler = broker.job(handler, name="handler")
        if declares:
            job.on_failure(handler)
        broker.queue("charge").pause(), broker.queue("handler").pause()
        broker.start() if is_worker else broker.jobs.schedules()
        broker.stop()

    def count_after_a_failure():
        with Broker(location, durability="normal") as host:  # it declares no job
            host.queue("charge").resume()
            host.backend.admin.job_register("charge")
            fail_one(host)
            return host.queue("handler").stats().length

    start("alerts", declares=True, is_worker=False)
    assert count_after_a_failure() == 1
    start("other", declares=False)
    assert count_after_a_failure() == 2
    start("alerts", declares=False)
    start("alerts", declares=True, is_worker=False)  # a producer with the earlier code
    assert count_after_a_failure() == 2
    start("alerts", declares=True)
    assert count_after_a_failure() == 3


class Deployment:
    """A host without jobs, and workers whose handler has a priority. With None, they have none."""

    def __init__(self, location, stack):
        self.location, self._stack = location, stack
        self.host = self._open("host")
        self.host.start()

    def _open(self, role):
        broker = Broker(self.location, role=role, durability="normal")
        self._stack.callback(broker.stop)
        return broker

    def start_worker(self, priority):
        broker = self._open("client")
        job = broker.job(charge, name="charge")
        if priority:
            job.on_failure(broker.job(recorder("handler", []), name="handler", priority=priority))
        broker.start()
        return broker

    def restart_host(self, workers, meanwhile=lambda: None):
        handshakes = {each: each.backend.handshakes for each in workers}
        self.host.stop()
        meanwhile()
        self.host.start()  # with the same process id
        wait_until(lambda: all(each.backend.handshakes > n for each, n in handshakes.items()))
        for each in workers:
            each.jobs.scheduler.run_due()

    def stored(self):
        handlers = self.host.backend.admin.job_renew_failure_handlers([], [])
        return [each.message.priority for each in handlers if each.handler == "handler"]


@pytest.fixture
def deployment(location):
    with ExitStack() as stack:
        yield Deployment(location, stack)


@pytest.mark.slow
@pytest.mark.parametrize(("change", "priority"), [("removed", 1), ("lost", 1), ("replaced", 2)])
def test_worker_adds_only_missing_handlers_after_a_change_of_host(path, change, priority):
    def edit():
        with closing(sqlite3.connect(path)) as db, db:
            if change == "lost":
                db.execute("DELETE FROM failure_handler")
            elif change == "removed":  # by a worker that has reached the new host first
                db.execute("UPDATE failure_handler SET removed=1")

    with ExitStack() as stack:
        deployment = Deployment(path, stack)
        worker = deployment.start_worker(1)
        if change == "replaced":
            deployment.start_worker(2).stop()
        deployment.restart_host([worker], edit)
        assert deployment.stored() == [priority]
        worker.on_failure(worker.job(print, name="later"))
        assert deployment.stored() == [priority]


@pytest.mark.slow
@pytest.mark.parametrize("has_new_host", [True, False])
def test_handler_of_a_running_worker_is_not_removed(deployment, has_new_host, caplog):
    current = deployment.start_worker(1)
    if has_new_host:
        deployment.restart_host([current])
    deployment.start_worker(None).stop()
    assert deployment.stored() == [1]
    current.stop()
    assert deployment.stored() == [1]
    assert "removed failure handler" not in caplog.text
    deployment.start_worker(None)
    wait_until(lambda: "removed failure handler 'handler' of job 'charge'" in caplog.text)
    assert deployment.stored() == []


@pytest.mark.slow
def test_worker_that_started_before_a_handler_existed_never_removes_it(deployment, monkeypatch):
    monkeypatch.setattr("embedq.jobs.failure_handlers._RENEWAL_GRACE_S", 0)
    earlier = deployment.start_worker(None)
    deployment.start_worker(1).stop()
    deployment.restart_host([earlier])
    earlier.jobs.scheduler.run_due()
    assert deployment.stored() == [1]


@pytest.mark.slow
@pytest.mark.parametrize("has_new_host", [True, False])
def test_dropped_handler_is_removed_when_its_last_worker_exits(
    deployment, monkeypatch, has_new_host
):
    monkeypatch.setattr("embedq.jobs.failure_handlers._RENEWAL_GRACE_S", 0)
    previous, following = deployment.start_worker(1), deployment.start_worker(None)
    following.jobs.scheduler.run_due()
    assert deployment.stored() == [1]
    if has_new_host:
        deployment.restart_host([following], lambda: previous.stop(0))
    previous.stop()
    wait_until(lambda: not deployment.stored())


@pytest.mark.parametrize(
    ("args", "kwargs", "expected"),
    [
        ((7,), {}, {}),
        ((), {"order": 7}, {}),
        ((7, date(2021, 3, 4), 1, 2), {}, {"day": "2021-03-04", "rest": [1, 2]}),
        ((7,), {"tags": ["b"], "note": 1}, {"tags": ["b"], "note": 1}),
    ],
)
def test_handler_reads_arguments_by_name(sandbox, args, kwargs, expected):
    broker, found, marker = Broker("app.db"), [], object()

    @broker.job
    def job(order, day: date = date(2020, 1, 2), *rest, tags=("a",), other=marker, **options):
        raise Reject("no")

    @job.on_failure
    def handler(status):
        found.append(broker.jobs.arguments(status))

    job.enqueue(*args, **kwargs)
    sandbox.advance("1m")
    defaults = {"order": 7, "day": "2020-01-02", "rest": [], "tags": ["a"], "other": marker}
    assert found == [defaults | expected]


def test_arguments_of_a_job_that_is_not_declared(path):
    producer, reader = Broker(path), Broker(path)
    status = producer.job(charge).enqueue(7, how="reject").status()
    producer.stop()
    assert reader.jobs.arguments(status) == {"order": 7, "how": "reject"}
    with pytest.raises(InvalidOption, match="JobStatus"):
        reader.jobs.arguments(reader.jobs.get(status.id))
    reader.stop()


def test_decorators_accept_empty_parentheses(sandbox):
    broker, failed = Broker("app.db"), []
    job = broker.job(charge, name="charge", retry=ONCE)

    @job.on_failure()
    def own(status):
        failed.append(("own", status.name))

    @broker.on_failure()
    def every(status):
        failed.append(("every", status.name))

    job.enqueue(1)
    sandbox.run_until_idle()
    assert sorted(failed) == [("every", "charge"), ("own", "charge")]
    assert isinstance(own, embedq.Job)


def test_failed_commit_stores_neither_the_dead_letter_nor_the_handler(idle, monkeypatch):
    job = idle.job(charge, name="charge")
    job.on_failure(idle.job(print, name="handler"))
    handle, delivery = job.enqueue(1), idle.queue("charge").get(timeout=0)
    execute = PutRows.execute

    def fail(op, tx):
        execute(op, tx)
        raise StoreFull("the disk is full")

    with monkeypatch.context() as patch, pytest.raises(StoreFull):  # noqa: PT012
        patch.setattr(PutRows, "execute", fail)
        delivery.reject("no")
    assert (handle.status().state, idle.queue("handler").stats().length) == ("running", 0)
    delivery.reject("no")
    assert len(idle.queue("handler").get_many(5)) == 1


@pytest.mark.parametrize(
    "damage",
    ["body=x'ff00'", "body=5", "headers=x'c1'", "headers=5", "body=x'7b226a6f62223a22ff227d'"],
)
def test_corrupt_call_is_still_dead_lettered(idle, path, damage):
    idle.on_failure(idle.job(print, name="handler"))
    idle.job(charge, name="charge").enqueue(1)
    with closing(sqlite3.connect(path)) as db, db:
        db.execute(f"UPDATE msg SET {damage}")
    assert idle.queue("charge").get_many(1) == []
    assert (len(idle.queue("charge").dead), idle.queue("handler").stats().length) == (1, 1)


@pytest.mark.slow
def test_secret_arguments_stay_hidden_in_the_call_of_the_handler(path):
    broker = Broker(path, redact_args=["card", "pin"])
    job = broker.job(lambda order, card, pin: None, name="charge")
    job.on_failure(broker.job(print, name="handler"))
    job.enqueue(7, "4111222233334444", pin="98765432")
    broker.queue("charge").get(timeout=0).reject("no")
    [call] = broker.jobs.list(name="handler")
    broker.stop()
    assert call.args[0]["args"] == [7, "4111222233334444"]
    shown = Command(path).ok("jobs", "show", call.id)
    assert "charge" in shown
    assert "4111" not in shown
    assert "98765432" not in shown


@pytest.mark.parametrize("how", ["reject", "expire"])
def test_dead_event_names_the_job(idle, clock, how):
    notices = []
    idle.on("dead", notices.append)
    idle.job(charge, name="charge", queue="q").using(ttl=1).enqueue(1)
    idle.queue("plain").group(start="auto")  # so that the dead letter has a group
    idle.queue("plain").put({"job": "charge"}, ttl=1)
    clock.advance(5 if how == "expire" else 0)
    for queue in ("q", "plain"):
        for delivery in idle.queue(queue).get_many(1):
            delivery.reject("no")
    wait_until(lambda: len(notices) == 2)
    assert {each.fields["queue"]: each.fields["job"] for each in notices} == {
        "q": "charge",
        "plain": "",
    }


@pytest.mark.parametrize("reason", ["corrupt", "expired"])
def test_name_of_a_dead_job_is_read_once(idle, path, clock, monkeypatch, reason):
    notices, entries = [], []
    monkeypatch.setattr(LogEntry, "write", lambda entry: entries.append(entry.job))
    idle.on("dead", notices.append)
    idle.job(charge, name="charge").using(ttl=1).enqueue(1)
    with mock.patch.object(queries, "call_body", wraps=queries.call_body) as read:
        if reason == "expired":
            clock.advance(5)
        else:
            with closing(sqlite3.connect(path)) as db, db:
                db.execute("UPDATE msg SET crc=crc+1")
        assert idle.queue("charge").get_many(1) == []
        wait_until(lambda: notices and entries)
    assert (read.call_count, notices[0].fields["job"], entries) == (1, "charge", ["charge"])


def test_invalid_handlers(idle):
    job, other = idle.job(charge), Broker(":memory:").job(print, name="other")

    def without_parameter():
        pass

    def with_exception(error: Exception):
        pass

    def with_argument(order: "int"):
        pass

    for handler, text in [
        (with_exception, "annotated as Exception"),
        (with_argument, "annotated as int"),
        (without_parameter, "one positional argument"),
        (other, "another broker"),
        (idle.job(print, name="print").using(delay=1), "without using"),
        ("name", "must be a function"),
    ]:
        with pytest.raises(InvalidOption, match=text):
            job.on_failure(handler)
    assert {spec.queue for spec in idle.consumers} == {job.queue, "print"}


@pytest.mark.parametrize("how", ["rejected", "expired", "edited"])
def test_every_status_keeps_the_original_id_through_redrives(sandbox, how):
    broker, failed, running = Broker("app.db"), [], []

    @broker.job(name="job")
    def job(order):
        running.append(embedq.current_job().original_id)
        if len(failed) < 3:
            raise Reject("no")

    job.on_failure(broker.job(lambda status: failed.append(status), name="handler"))  # noqa: PLW0108
    if how == "expired":  # no attempt has failed before the first redrive
        broker.queue("job").pause()
    handle = job.using(ttl=1).enqueue(7)
    sandbox.advance("1m")
    broker.queue("job").resume()
    for _ in range(3):
        assert handle.status().original_id == handle.id
        if how == "edited":
            dead = broker.queue("job").dead
            dead.redrive_edited(failed[-1].id, b'{"job": "job", "args": [8]}')
        else:
            broker.jobs.redrive([handle.id])
        sandbox.advance("1m")
    final = [handle.status(), *broker.jobs.list(name="job"), *broker.jobs.search("job").jobs[:1]]
    assert [each.state for each in final] == ["succeeded"] * 3
    assert {each.to_dict()["original_id"] for each in failed + final} == {*running} == {handle.id}
    assert len({each.id for each in failed + final}) == 4


@pytest.mark.parametrize(
    ("headers", "expected"),
    [({}, "a"), ({"redriven-from": "b"}, "b"), ({"redriven-from": "b", "outbox-id": "c"}, "c")],
)
def test_status_from_release_0_5_0_gains_the_original_id(idle, headers, expected):
    stored = idle.job(print).enqueue().status().to_dict() | {"id": "a", "headers": headers}
    del stored["original_id"]
    assert msgspec.convert(stored, JobStatus).original_id == expected
