"""A job whose session factory fails shows the error until a session starts."""

import threading
from contextlib import ExitStack

import pytest

import embedq.web
from embedq import Broker, current_job, sleep, step
from embedq.storage.ops.journal import SaveObservations
from tests.cli.conftest import Command
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.web.harness import TOKEN, Client, text_of

pytestmark = pytest.mark.spark  # PySpark is imported


@pytest.fixture(autouse=True)
def _short_backoff(monkeypatch):
    monkeypatch.setattr("embedq.spark.consumers.harness._BACKOFF_S", (0.01, 0.01))


class Factory:
    """Raises `error` if that is set, and otherwise returns `spark`."""

    def __init__(self, error, spark=None):
        self.error, self.spark, self.calls = error, spark, 0

    def __call__(self):
        self.calls += 1
        if self.error:
            raise RuntimeError(self.error)
        return self.spark

    def wait_for_calls(self):
        target = self.calls + 3
        wait_until(lambda: self.calls >= target)


def hide(text):
    return text.replace("s3cret", "***")


def doctor(location):
    return Command(location).ok("doctor", "--skip-check")


@pytest.mark.long
@pytest.mark.parametrize("role", ["host", "client"])
def test_status_page_and_doctor_show_the_latest_error(location, role, monkeypatch):
    writes, execute = [], SaveObservations.execute
    monkeypatch.setattr(
        SaveObservations, "execute", lambda op, tx: (writes.append(op), execute(op, tx))[1]
    )
    factory = Factory("no java in <JAVA_HOME> for s3cret")
    with ExitStack() as stack:
        if role == "client":
            stack.enter_context(Broker(location)).wait_until_served()
        broker = Broker(location, redact=hide)
        load = broker.job(lambda: None, name="load", spark=factory)
        stack.enter_context(broker)
        handle = load.enqueue()
        factory.wait_for_calls()
        page = Client(embedq.web.app(broker, token=TOKEN)).page(f"/job?id={handle.id}")
        (warning,) = handle.status().warnings
        for text in (warning, text_of(page), doctor(location)):
            assert "RuntimeError: no java in <JAVA_HOME> for ***" in text
        assert len(writes) == 1

        factory.error = "the master is unreachable"
        factory.wait_for_calls()
        status = handle.status()
        assert [each.rpartition(": ")[2] for each in status.warnings] == [factory.error]
        assert (status.failures, status.error, len(writes)) == ([], None, 2)
        assert status.attempts <= 1

        monkeypatch.setenv("EMBEDQ_REDACT", "unreachable")
        assert "the master is [hidden]" in doctor(location)

        handle.cancel(force=True)
        assert "Spark session" not in doctor(location)


@pytest.mark.long
def test_warning_names_the_java_cause(path):
    frames = "\n\tat org.apache.spark.SparkContext.init(SparkContext.scala:1)" * 200
    factory = Factory(
        f"An error occurred while calling None.JavaSparkContext.\n: SparkException: no master"
        f"{frames}\nCaused by: java.net.ConnectException: refused{frames}"
    )
    broker = Broker(path)
    load = broker.job(lambda: None, name="load", spark=factory)
    with broker:
        handle = load.enqueue()
        factory.wait_for_calls()
        (warning,) = handle.status().warnings
    assert warning.endswith("no master Caused by: java.net.ConnectException: refused")


@pytest.mark.long
def test_session_in_another_broker_removes_the_warning(spark, path):
    started, finish = threading.Event(), threading.Event()

    def load():
        step("first", lambda: current_job().attempt)
        sleep("pause", 0.01)
        started.set()
        finish.wait(TIMEOUT_S)

    broken, factory = Broker(path), Factory("no java")
    job = broken.job(load, name="load", spark=factory)
    with broken:
        job_id = job.enqueue().id
        factory.wait_for_calls()
    assert "no java" in doctor(path)

    repaired = Broker(path)
    repaired.job(load, name="load", spark=lambda: spark)
    with repaired:
        handle = repaired.get_job(job_id)
        assert started.wait(TIMEOUT_S)
        assert handle.status().warnings == []
        assert "Spark session" not in doctor(path)
        finish.set()
        handle.result(TIMEOUT_S)
        assert handle.status().attempts == 1
