"""Warnings about stored calls that no running worker knows."""

import threading

import pytest

from embedq import Broker
from embedq.jobs.inspection import unknown
from tests.cli.conftest import Command
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


def send():
    pass


@pytest.fixture
def stored(path):
    """A database with calls of jobs in their own queue and in a shared one."""
    producer = Broker(path)
    for name, queue in (("old", "old"), ("old", "old"), ("other", "shared"), ("kept", "shared")):
        producer.job(send, name=name, queue=queue).using(delay="1h").enqueue()
    producer.job(send, name="cancelled").enqueue().cancel()
    producer.queue("plain").put({"job": "not in a job queue"})
    producer.stop()


def start(broker, caplog):
    """Start a worker and return its warnings about unknown calls."""
    caplog.clear()
    broker.start()
    for thread in threading.enumerate():
        if thread.name == "embedq-job-check":
            thread.join(TIMEOUT_S)
    return [text.partition(" that no")[0] for text in caplog.messages if "no running" in text]


def findings(path):
    return [
        (each["severity"], each["what"].partition(" that no")[0])
        for each in Command(path).json("doctor")["findings"]
        if "no running worker" in each["what"]
    ]


@pytest.mark.slow
@pytest.mark.usefixtures("stored")
def test_worker_and_doctor_name_the_calls_that_no_process_knows(path, caplog):
    old = "queue 'old' has 2 calls of job 'old'"
    other = "queue 'shared' has 1 call of job 'other'"
    assert [severity for severity, _ in findings(path)] == ["note"] * 3
    first, second = Broker(path), Broker(path)
    first.job(send, name="kept", queue="shared")
    second.job(send, name="other", queue="shared")
    try:
        assert start(first, caplog) == [old, other]
        first.wait_until_served()
        assert findings(path) == [("warning", old), ("warning", other)]
        assert start(second, caplog) == [old]
        second.queue("old").consumer(lambda body: None)
        wait_until(lambda: findings(path) == [])
    finally:
        second.stop()
        first.stop()


@pytest.mark.slow
@pytest.mark.usefixtures("stored")
@pytest.mark.parametrize("kind", ["burst", "consumer", "producer"])
def test_worker_without_jobs_names_the_calls_and_a_producer_does_not(path, caplog, kind):
    broker = Broker(path)
    if kind == "consumer":
        broker.queue("plain").consumer(lambda body: None)
    if kind == "burst":
        broker.run(burst=True)
    else:
        start(broker, caplog)
        broker.stop()
    warnings = [text for text in caplog.messages if "no running worker" in text]
    assert len(warnings) == (0 if kind == "producer" else 3)
    assert all(str(path) in text and "imports the module" in text for text in warnings)


@pytest.mark.slow
@pytest.mark.usefixtures("stored")
def test_worker_without_jobs_is_silent_about_the_jobs_of_another_worker(path, caplog):
    first = Broker(path)
    for name, queue in (("old", "old"), ("other", "shared"), ("kept", "shared")):
        first.job(send, name=name, queue=queue)
    with first:
        first.wait_until_served()
        Broker(path).run(burst=True)
    assert "no running worker" not in caplog.text


@pytest.mark.slow
def test_messages_about_a_missing_worker_name_the_absolute_path(path, monkeypatch):
    monkeypatch.chdir(path.parent)
    broker, run = Broker(path.name), Command(path.name)
    handle = broker.job(send, name="send").enqueue()
    texts = [handle.why_waiting()]
    for wait in (handle.result, broker.join):
        with pytest.raises(TimeoutError) as caught:
            wait(0)
        texts.append(str(caught.value))
    broker.stop()
    texts += [
        handle.why_waiting(),
        run.ok("workers"),
        run.error("jobs", "enqueue", "other")[1]["message"],
    ]
    texts += [x["what"] for x in run.json("doctor")["findings"] if "no running" in x["what"]]
    assert len(texts) == 7
    assert [text for text in texts if str(path) not in text] == []


def test_no_warning_about_a_running_worker_whose_report_is_late(path, caplog, monkeypatch):
    started, finish, listed = threading.Event(), threading.Event(), []
    find = unknown.unknown_calls

    def omit_first_report(backlog, processes):  # as just after a change of host
        listed.append(find(backlog, processes if listed else []))
        return listed[-1]

    running, starting = Broker(path), Broker(path)
    job = running.job(lambda: started.set() or finish.wait(TIMEOUT_S), name="job")
    starting.queue("plain").consumer(lambda message: None)
    with running:
        job.enqueue()
        assert started.wait(TIMEOUT_S)
        monkeypatch.setattr(unknown, "unknown_calls", omit_first_report)
        monkeypatch.setattr(unknown, "REPORT_INTERVAL_S", 0.001)
        with starting:
            wait_until(lambda: len(listed) == 2)
        finish.set()
    assert "no running worker knows" not in caplog.text
