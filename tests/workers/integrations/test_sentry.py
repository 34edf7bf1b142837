"""A final failure reaches Sentry exactly once. The real SDK sends to an in-memory transport."""

import json
import logging
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest
import sentry_sdk
from sentry_sdk.integrations.dedupe import DedupeIntegration
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.integrations.threading import ThreadingIntegration

from embedq import Broker, RetryPolicy
from tests.workers.process_app import App, records, until
from tests.workers.sentry_transport import MemoryTransport

SOURCE = """
broker = Broker(FOLDER / "app.db", grace="20s", {settings})
release = threading.Event()

@broker.job(name="other", queue="mail")
async def other(): ...

@broker.job(
    name="send", queue="mail", retry=RetryPolicy(max_attempts=2, base=0, cap=0), {options}
)
{keyword} send(address, token):
    {statement}
"""
#: A worker process initializes Sentry too, as it would by importing the application.
IN_WORKER = """
import logging, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

class Notes(Transport):
    def capture_envelope(self, envelope):
        if envelope.get_event():
            note("event")

sentry_sdk.init(
    transport=Notes(), default_integrations=False, auto_enabling_integrations=False,
    integrations=[LoggingIntegration(event_level=logging.ERROR)],
)
"""
RAISE = 'raise ValueError(f"rejected {token}")'
PROCESS, TIMEOUT = "pool='process', ", "timeout=0.05"
UNSTOPPABLE = "signal.pthread_sigmask(0, {signal.SIGUSR2, signal.SIGTERM}); time.sleep(60)"
SEGFAULT = "ctypes.c_int.from_address(8).value"
# Assembled, because Sentry also sends the source lines around each frame.
TOKEN = "tok-" + str(47110815)


@pytest.fixture
def events():
    transport = MemoryTransport()
    client = sentry_sdk.Client(
        transport=transport,
        default_integrations=False,
        auto_enabling_integrations=False,
        release="test",
        integrations=[LoggingIntegration(event_level=logging.ERROR), DedupeIntegration()],
    )
    sentry_sdk.get_isolation_scope().clear_breadcrumbs()  # of earlier tests
    sentry_sdk.get_global_scope().set_client(client)
    yield transport.events
    sentry_sdk.get_global_scope().set_client(None)
    client.close()


@pytest.fixture
def printed():
    """The records that a standard stream handler prints."""
    found = []
    handler = logging.StreamHandler()
    handler.emit = found.append
    logging.getLogger().addHandler(handler)
    yield found
    logging.getLogger().removeHandler(handler)


def fail(folder, events, statement, *, keyword="def", options="", settings=""):
    """Run a job until it has failed, and return its handle's id and Sentry's exception."""
    source = SOURCE.format(
        keyword=keyword, options=options, statement=statement, settings=settings
    )
    with App(folder, source, planted=IN_WORKER) as app:
        handle = app.module.send.enqueue("ann", TOKEN)
        until(lambda: handle.status().finished and events)
        stored = handle.status().error
        app.module.release.set()
    assert records(folder) == []
    assert len(events) == 1, [each["logentry"] for each in events]
    event = events[0]
    assert event["level"] == "error"
    assert event["extra"]["embedq"]["handler"] == "send"
    return handle.id, event["exception"]["values"][-1], stored


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("keyword", "options", "statement", "expected"),
    [
        ("def", "", RAISE, "ValueError"),
        ("async def", "", RAISE, "ValueError"),
        ("async def", TIMEOUT, "await asyncio.sleep(60)", "Timeout"),
        slow("def", TIMEOUT, "release.wait(60)", "Timeout"),
        slow("def", PROCESS, RAISE, "ValueError"),
        slow("def", PROCESS + TIMEOUT, "time.sleep(60)", "Timeout"),
        slow("def", PROCESS + TIMEOUT, UNSTOPPABLE, "Timeout"),
        slow("def", PROCESS, SEGFAULT, "SIGSEGV"),
        slow("def", PROCESS, "os.kill(os.getpid(), signal.SIGKILL)", "SIGKILL"),
    ],
)
def test_each_attempt_is_logged_once_and_the_last_is_reported(
    tmp_path, caplog, events, printed, *, keyword, options, statement, expected
):
    caplog.set_level(logging.INFO)
    id_, error, _ = fail(tmp_path, events, statement, keyword=keyword, options=options)
    assert error["type"] == expected
    if statement in (RAISE, SEGFAULT):
        assert "send" in [frame["function"] for frame in error["stacktrace"]["frames"]]
    lines = [r for r in printed if id_ in r.getMessage() and r.event != "stuck_slot"]
    assert [each.levelname for each in lines] == ["WARNING", "ERROR"]
    assert {each.levelname for each in printed if each.event == "stuck_slot"} <= {"ERROR"}
    assert "attempt 1 of 2" in lines[0].getMessage()
    for line in lines:
        assert " send " in line.getMessage()
        assert "mail jobs" not in line.getMessage()


@pytest.mark.slow
def test_crash_is_reported_by_a_client_if_the_host_runs_no_consumers(tmp_path, events):
    _, error, _ = fail(tmp_path, events, SEGFAULT, options=PROCESS, settings="sidecar=True")
    assert error["type"] == "SIGSEGV"


@pytest.mark.parametrize("options", ["", slow(PROCESS)])
@pytest.mark.parametrize("settings", ["redact_args=['token']", r"redact=[r'tok-\d+']"])
def test_secrets_reach_neither_sentry_nor_the_log(tmp_path, caplog, events, options, settings):
    caplog.set_level(logging.DEBUG)
    _, error, stored = fail(tmp_path, events, RAISE, options=options, settings=settings)
    assert error["value"] == stored.message == "rejected [hidden]"
    assert TOKEN not in json.dumps(events) + caplog.text


def test_level_error_without_handlers_reports_but_does_not_print(
    events, caplog, capsys, monkeypatch
):
    caplog.set_level(logging.ERROR, "embedq")
    monkeypatch.setattr(logging.getLogger("embedq"), "handlers", [])
    monkeypatch.setattr(logging.getLogger("embedq"), "propagate", False)
    with Broker(":memory:") as broker:
        broker.job(os.stat, name="stat", retry=RetryPolicy(max_attempts=1)).enqueue("/missing")
        broker.join(60)
    assert len(events) == 1
    assert capsys.readouterr().err == ""


def test_final_failures_are_not_rate_limited(events):
    with Broker(":memory:") as broker:
        job = broker.job(os.stat, name="stat", retry=RetryPolicy(max_attempts=1))
        broker.jobs.enqueue_many(job.call(f"/missing/{n}") for n in range(25))
        broker.join(60)
    assert len(events) == 25


SCOPES = """
import sentry_sdk
release = threading.Event()
broker.on_worker_start(lambda: sentry_sdk.set_tag("start", "b"))

@broker.around_handler
def tag():
    sentry_sdk.set_tag("hook", "c")
    yield

@broker.job(retry=RetryPolicy(max_attempts=1), {options})
{keyword} export(user):
    if user:
        sentry_sdk.set_user(dict(id=user))
        sentry_sdk.get_current_scope().set_tag("own", user)
        {statement}
    found = sentry_sdk.get_isolation_scope().apply_to_event(dict(), dict())
    found = sentry_sdk.get_current_scope().apply_to_event(found, dict())
    return [found.get("user"), found["tags"]]
"""


@pytest.mark.parametrize(
    ("keyword", "options", "statement"),
    [
        ("def", "", "raise ValueError"),
        ("async def", "", "raise ValueError"),
        slow("def", PROCESS, "raise ValueError"),
        slow("def", "timeout=1", "release.wait(60)"),
        slow("async def", PROCESS, "raise ValueError"),
    ],
)
def test_each_call_has_its_own_scope(tmp_path, events, keyword, options, statement):
    sentry_sdk.get_client().integrations["threading"] = ThreadingIntegration()
    source = SCOPES.format(keyword=keyword, options=options, statement=statement)
    with (
        patch.object(threading.Thread, "start", threading.Thread.start),
        patch.object(ThreadPoolExecutor, "submit", ThreadPoolExecutor.submit),
        sentry_sdk.isolation_scope(),
    ):
        ThreadingIntegration.setup_once()
        with App(tmp_path, source, planted=IN_WORKER) as app:
            app.module.export.enqueue("ann")
            until(lambda: events)
            app.module.release.set()
            assert app.module.export.enqueue("").result(60) == [None, {"start": "b", "hook": "c"}]
            sentry_sdk.capture_message("application")
    failure, message = events
    assert (message.get("user"), message["tags"]) == (None, {"start": "b"})
    if options != PROCESS:  # the application reports the failure of a worker process
        assert failure["user"] == {"id": "ann"}
        assert failure["tags"] == {"start": "b", "hook": "c", "own": "ann"}
