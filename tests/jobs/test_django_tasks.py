"""The django.tasks backend in a real project: Django 6 if installed, or else the backport."""

import pytest

from tests.jobs.django_project import run_project

PROGRAM = """
import asyncio, contextlib, datetime, django
django.setup()
from django.core.management import call_command
from django.db import transaction
from django.tasks import default_task_backend, exceptions, signals
from django.utils import timezone
from embedq.contrib.django import broker
from embedq.contrib.django_tasks import map_priority
from shop.tasks import describe, fail, now

levels = [map_priority(n) for n in range(-100, 101)]
assert levels == sorted(levels) and set(levels) == set(range(10)) and levels.count(4) == 1

events = []
def receive(task_result, **_):
    events.append((task_result.id, task_result.status))
for signal in (signals.task_enqueued, signals.task_started, signals.task_finished):
    signal.connect(receive)

with contextlib.suppress(KeyError), transaction.atomic():
    transaction.on_commit(lambda: now.enqueue("rolled back"))
    raise KeyError
with transaction.atomic():
    transaction.on_commit(lambda: now.enqueue("committed"))
    assert broker.jobs.list() == []
assert [job.args for job in broker.jobs.list()] == [["committed"]]

ranked = [now.using(priority=n).enqueue(n) for n in (-100, -1, 0, 1, 100)]
described = asyncio.run(describe.using(queue_name="mail").aenqueue(data=(1, 2)))
failed = fail.enqueue()
run_after = timezone.now() + datetime.timedelta(hours=1)
deferred = now.using(run_after=run_after).enqueue("later")
assert broker.get_job(deferred.id).status().state == "delayed"
stored = now.get_result(deferred.id)
assert (stored.status, stored.task.run_after) == ("READY", run_after)
broker.get_job(deferred.id).cancel()

call_command("runconsumers", "--burst")

for result in (*ranked, described, failed):
    result.refresh()
order = [r.return_value[0] for r in sorted(ranked, key=lambda r: r.return_value[1])]
assert order == [100, 1, 0, -1, -100], order
assert now.get_result(ranked[1].id).task.priority == -1
assert described.return_value == [1, described.id, "RUNNING", [1, 2]]
assert (failed.status, failed.attempts) == ("FAILED", 1)
assert failed.errors[0].exception_class is KeyError
assert "raise KeyError" in failed.errors[0].traceback
if not default_task_backend.options:
    assert [status for id, status in events if id == failed.id] == ["READY", "RUNNING", "FAILED"]
with contextlib.suppress(exceptions.TaskResultDoesNotExist):
    raise AssertionError(default_task_backend.get_result("unknown"))
"""


VALUES = """
import django, math
django.setup()
from django.db.models import IntegerChoices
from django.tasks import default_task_backend, signals
from django.template import Context, Engine
from django.utils import timezone
from embedq import InvalidPayload
from embedq.contrib.django import broker
from shop.tasks import Abort, echo, not_json, show, stop, stop_async, too_large

finished = []
signals.task_finished.connect(
    lambda task_result, **_: finished.append((task_result.id, task_result.status)), weak=False
)
Size = IntegerChoices("Size", "SMALL")
text = Engine().from_string("Hello {{ who }}").render(Context({"who": "you"}))
values = [text, {text: [Size.SMALL]}, math.inf, "\\udc80", 1 << 70, {"__embedq__": "1"}]
echoed = [echo.enqueue(value) for value in values]
unusual = {1: math.nan, None: {"\\udc80": -math.inf}, "1": b"bytes"}
shown, keyed = show.enqueue(unusual, __embedq__=(1,)), echo.enqueue({1: 2, None: 3})
later = echo.using(priority=7, queue_name="mail", run_after=timezone.now()).enqueue(value={2: 3})
for result in (*echoed, keyed, later):
    assert result.task.get_result(result.id) == result, result
stopped = [stop.enqueue(name) for name in ("exit", "own", "interrupt")]
stopped.append(stop_async.enqueue())
unstored = [too_large.enqueue(), not_json.enqueue()]

broker.run(burst=True)

for result in (*echoed, shown, keyed, *stopped, *unstored):
    result.refresh()
assert [result.return_value for result in echoed] == values
assert shown.return_value == ascii([({**unusual, "1": "bytes"},), {"__embedq__": [1]}])
assert keyed.return_value == {"1": 2, "null": 3}
classes = [result.errors[0].exception_class for result in stopped[:4]]
assert classes == [SystemExit, Abort, KeyboardInterrupt, SystemExit], classes
for result in stopped:
    assert (result.status, result.attempts) == ("FAILED", 1), result
    if not default_task_backend.options:
        assert [status for id, status in finished if id == result.id] == ["FAILED"]
for result in unstored:
    assert (result.status, result.attempts, result.errors) == ("SUCCESSFUL", 1, []), result
    try:
        raise AssertionError(result.return_value)
    except InvalidPayload as error:
        assert "could not be stored" in str(error)
"""

SANDBOX = """
import contextvars, django
from unittest.mock import call
django.setup()
from django.tasks import signals
from embedq.contrib.django import broker
from embedq.testing import Sandbox
from shop.tasks import chatty, echo, show, stop

started = []
signals.task_started.connect(lambda task_result, **_: started.append(task_result), weak=False)
assert broker.schedule(every="1h", args=[{1: 2}])(show) is show
with Sandbox() as sandbox:
    urgent = echo.using(queue_name="mail", priority=9)
    broker.jobs.set_schedule("mail", urgent, every="1h", args=[3])
    echo.enqueue({1: 2})
    failed = stop.enqueue("exit")
    sandbox.advance("1h")
    echo.enqueue(value=4)
    assert sandbox.calls(echo) == [call({1: 2}), call(3), call(value=4)]
    assert sandbox.calls(show) == [call({1: 2})]
    [scheduled] = [result.task for result in started if result.args == [3]]
    assert (scheduled.queue_name, scheduled.priority) == ("mail", 9)
    failed.refresh()
    assert (failed.status, failed.attempts) == ("FAILED", 1)
    assert broker.jobs.set_schedule("past", urgent, every="1h", args=[5], start=60, end=3660).ended
    assert [each.result() for each in broker.jobs.backfill_schedule("past", 0, 9000)] == [5, 5]

events, failures, tenant = [], [], contextvars.ContextVar("tenant")
for signal in (signals.task_enqueued, signals.task_started, signals.task_finished):
    signal.connect(lambda task_result, **_: events.append(task_result.status), weak=False)
broker.propagate(tenant)
broker.override(job_logs="info")

@broker.on_failure
def report(job):
    failures.append((job.name, tenant.get()))

with Sandbox(eager=True):
    result = chatty.enqueue()
    assert (result.status, events) == ("SUCCESSFUL", ["READY", "RUNNING", "SUCCESSFUL"])
    logged = [(each.logger, each.message) for each in broker.get_job(result.id).logs()]
    assert ("shop", "running shop.tasks.chatty") in logged, logged
    tenant.set("acme")
    assert stop.enqueue("exit").status == "FAILED"
    assert failures == [("shop.tasks.stop", "acme")]
"""

POOLS = pytest.mark.parametrize(
    "options", [{}, pytest.param({"pool": "process"}, marks=pytest.mark.slow)]
)


OUTCOMES = """
import contextlib, django
django.setup()
from embedq.contrib.django import broker
from embedq.testing import Sandbox
from shop.tasks import echo, fail, inexact

with Sandbox(eager=True, raise_errors=True) as sandbox:
    try:
        fail.enqueue()
    except KeyError:
        assert [attempt.outcome for attempt in sandbox.attempts] == ["dead"]
    else:
        raise AssertionError("enqueue has not raised the error of the task")
    assert echo.enqueue(1).return_value == 1

broker.around_handler(lambda: contextlib.suppress(KeyError))
with broker:
    results = [inexact.enqueue(), fail.enqueue()]
    broker.join(60)
    for result in results:
        result.refresh()
        assert (result.status, result.return_value, result.attempts) == ("SUCCESSFUL", None, 1)
"""


@pytest.mark.slow
def test_inexact_annotation_suppressed_error_and_raise_errors(tmp_path):
    run_project(tmp_path, OUTCOMES, {})


@pytest.mark.slow
@POOLS
def test_backend(tmp_path, options):
    run_project(tmp_path, PROGRAM, options)


@pytest.mark.slow
@POOLS
def test_values_exceptions_and_results_match_those_of_django(tmp_path, options):
    run_project(tmp_path, VALUES, options)


@pytest.mark.slow
def test_schedules_and_the_sandbox_accept_tasks(tmp_path):
    run_project(tmp_path, SANDBOX, {})


DEFAULT_QUEUE = """
import django
django.setup()
from django.tasks import task
from embedq.node.named_calls import find_job_queue
from embedq.contrib.django import broker
from shop.tasks import echo

@task(queue_name="mail")
def confirm():
    pass

with broker:
    echo.using(queue_name="mail").enqueue(1)
    assert find_job_queue(broker.backend, echo.module_path) == "default"
    assert find_job_queue(broker.backend, confirm.module_path) == "mail"
"""


@pytest.mark.slow
def test_commands_use_the_queue_that_a_task_declares(tmp_path):
    run_project(tmp_path, DEFAULT_QUEUE, {})


SENTRY = """
import logging, django, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

events, records = [], []

class Memory(Transport):
    def capture_envelope(self, envelope):
        events.extend(filter(None, [envelope.get_event()]))

class Handler(logging.Handler):
    emit = staticmethod(records.append)

sentry_sdk.init(
    transport=Memory(), auto_enabling_integrations=False, release="test",
    integrations=[LoggingIntegration(event_level=logging.ERROR)],
)
django.setup()
from django.tasks import signals
from embedq.contrib.django import broker
from shop.tasks import fail

def receive(**_):
    logging.getLogger("shop").error("from a receiver")

signals.task_finished.connect(receive)
logging.getLogger("django.tasks").addHandler(Handler(logging.ERROR))
with broker:
    fail.enqueue()
    broker.queue("default").join(120)
assert [event["logger"] for event in events] == ["shop", "embedq.attempts"], events
assert len(records) == 1
"""


@pytest.mark.slow
def test_sentry_receives_a_failure_only_from_embedq(tmp_path):
    run_project(tmp_path, SENTRY, {})


AT_MOST_ONCE = """
import django
django.setup()
from embedq.testing import Sandbox
from shop.tasks import echo

with Sandbox() as sandbox:
    crashed, other = echo.enqueue(1), echo.enqueue(2)
    sandbox.crash()
    sandbox.run_until_idle()
    crashed.refresh()
    other.refresh()
assert (crashed.status, crashed.attempts, other.return_value) == ("FAILED", 1, 2)
"""


@pytest.mark.slow
def test_at_most_once_is_an_option_of_the_backend(tmp_path):
    run_project(tmp_path, AT_MOST_ONCE, {"at_most_once": True})


OTHER_BACKEND = """
import django
django.setup()
from embedq.contrib.django import broker
from embedq.testing import Sandbox
from shop.tasks import echo

with Sandbox() as sandbox:
    for backend, status in %r.items():
        result = echo.using(backend=backend).enqueue(1)
        sandbox.crash()
        sandbox.run_until_idle()
        result.refresh()
        assert result.status == status, result
    result = echo.using(backend="once").enqueue(2)
    assert broker.get_job(result.id).result() == 2
"""


@pytest.mark.slow
@pytest.mark.parametrize(("is_declared", "others"), [(False, "SUCCESSFUL"), (True, "FAILED")])
def test_either_backend_selects_at_most_once(tmp_path, is_declared, others):
    statuses = {"once": "FAILED", "default": others, "plain": others}
    run_project(tmp_path, OTHER_BACKEND % statuses, {"at_most_once": is_declared})


OWN_QUEUE = """
import django
django.setup()
from embedq.contrib.django import broker
from embedq.testing import Sandbox
from shop.tasks import echo

echo.using(backend="payments", queue_name="payments")
with Sandbox() as sandbox:
    stored = broker.queue("payments", bytes).put(b'{"job":"shop.tasks.echo","args":[1]}')
    sandbox.crash()
    sandbox.run_until_idle()
    assert "at_most_once" in broker.get_job(stored.id).status().reason
"""


@pytest.mark.slow
def test_queue_of_an_at_most_once_backend_covers_calls_without_the_header(tmp_path):
    run_project(tmp_path, OWN_QUEUE, {})


KILLED_WORKER = """
import django, subprocess, sys
django.setup()
from shop.tasks import exit_in_first_attempt as task

results = [task.using(backend="once").enqueue(), task.enqueue()]
subprocess.run([sys.executable, "-m", "django", "runconsumers", "--burst"])
for result in results:
    result.refresh()
assert [(each.status, each.attempts) for each in results] == [("FAILED", 1), ("SUCCESSFUL", 2)]
"""


@pytest.mark.slow
def test_at_most_once_of_the_enqueuing_backend_reaches_another_process(tmp_path):
    run_project(tmp_path, KILLED_WORKER, {"pool": "process", "concurrency": 1})


SNOOZE = """
import django
django.setup()
from django.tasks import signals
from embedq.testing import Sandbox
from shop.tasks import snooze_once

finished = []
signals.task_finished.connect(
    lambda task_result, **_: finished.append(task_result.status), weak=False
)
with Sandbox() as sandbox:
    for how in ("raise", "return"):
        result = snooze_once.enqueue(how)
        sandbox.advance("1s")
        result.refresh()
        assert (result.status, result.errors, finished) == ("READY", [], []), how
        sandbox.advance("1m")
        result.refresh()
        assert (result.return_value, result.attempts, finished) == ("done", 1, ["SUCCESSFUL"])
        finished.clear()

        result = snooze_once.using(backend="once").enqueue(how)
        sandbox.advance("2m")
        result.refresh()
        assert (result.status, finished) == ("FAILED", ["FAILED"]), how
        finished.clear()
"""


@pytest.mark.slow
def test_snooze_finishes_only_a_task_that_cannot_start_again(tmp_path):
    run_project(tmp_path, SNOOZE, {})
