"""The django.tasks backend in a real project: Django 6 if installed, or else the backport."""

import os
import sys
from importlib.metadata import version

import pytest

from tests import processes

SETTINGS = """
SECRET_KEY = "test"
INSTALLED_APPS = ["embedq.contrib.django", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "django.db"}}
EMBEDQ = {"PATH": "q.db"}
TASKS = {"default": {
    "BACKEND": "embedq.contrib.django_tasks.EmbedqBackend",
    "QUEUES": ["default", "mail"],
    "OPTIONS": %r,
}}
"""

TASKS = """
import time
from django.tasks import task

@task
def now(label):
    return label, time.monotonic()

@task(takes_context=True)
async def describe(context, *, data: tuple):
    return [context.attempt, context.task_result.id, context.task_result.status, data]

@task
def fail():
    raise KeyError("missing")
"""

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


@pytest.mark.parametrize(
    "options", [{}, pytest.param({"pool": "process"}, marks=pytest.mark.slow)]
)
def test_backend(tmp_path, options):
    package = "django_tasks" if version("django").startswith("5.") else "django.tasks"
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "__init__.py").touch()
    (tmp_path / "shop" / "tasks.py").write_text(TASKS.replace("django.tasks", package))
    (tmp_path / "settings.py").write_text(SETTINGS % options)
    done = processes.run(
        [sys.executable, "-c", PROGRAM.replace("django.tasks", package)],
        cwd=tmp_path,
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "settings"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
