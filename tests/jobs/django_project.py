"""Run a program in a sample Django project that uses the task backend."""

import os
import sys
from importlib.metadata import version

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
TASKS["once"] = {**TASKS["default"], "OPTIONS": {"AT_MOST_ONCE": True}}
TASKS["payments"] = {**TASKS["once"], "QUEUES": ["payments"]}
TASKS["plain"] = {**TASKS["default"], "QUEUES": ["default", "plain"], "OPTIONS": {}}
"""
TASKS = """
import logging, os, time
from django.tasks import task
from embedq import Snooze, current_job

@task
def chatty():
    logging.getLogger("shop").info("running %s", current_job().name)

@task
def now(label):
    return label, time.monotonic()

@task(takes_context=True)
async def describe(context, *, data: tuple):
    return [context.attempt, context.task_result.id, context.task_result.status, data]

@task
def fail():
    raise KeyError("missing")

@task
def echo(value):
    return value

@task
def inexact() -> str:
    return

@task
def show(*args, **kwargs):
    return ascii([args, kwargs])

@task
def too_large():
    return "x" * (2 << 20)

@task
def not_json():
    return object()

@task
def exit_in_first_attempt():
    if current_job().attempt == 1:
        os._exit(1)

snoozed = set()

@task
def snooze_once(how):
    if current_job().id in snoozed:
        return "done"
    snoozed.add(current_job().id)
    if how == "return":
        return Snooze("1m")
    raise Snooze("1m")

class Abort(BaseException):
    pass

@task
def stop(name):
    raise {"exit": SystemExit(1), "own": Abort(), "interrupt": KeyboardInterrupt()}[name]

@task
async def stop_async():
    raise SystemExit(1)
"""


def run_project(folder, program, options):
    package = "django_tasks" if version("django").startswith("5.") else "django.tasks"
    (folder / "shop").mkdir()
    (folder / "shop" / "__init__.py").touch()
    (folder / "shop" / "tasks.py").write_text(TASKS.replace("django.tasks", package))
    (folder / "settings.py").write_text(SETTINGS % options)
    done = processes.run(
        [sys.executable, "-c", program.replace("django.tasks", package)],
        cwd=folder,
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "settings"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
