"""`Broker.start` skips the parent process of `runserver`, which never reloads its code."""

import sys
from types import SimpleNamespace

import pytest

from embedq import Broker


@pytest.mark.parametrize(
    ("arguments", "run_main", "starts"),
    [
        ("runserver", "", False),
        ("runserver", "true", True),
        ("runserver --noreload", "", True),
        ("shell", "", True),
    ],
)
def test_start_skips_only_the_parent_of_the_reloader(monkeypatch, arguments, run_main, starts):
    autoreload = pytest.importorskip("django.utils.autoreload")
    monkeypatch.setattr(sys, "argv", ["manage.py", *arguments.split()])
    monkeypatch.setenv(autoreload.DJANGO_AUTORELOAD_ENV, run_main)
    broker = Broker(":memory:")
    management = pytest.importorskip("django.core.management")
    command = SimpleNamespace(run_from_argv=lambda _: broker.start())
    monkeypatch.setattr(
        management, "settings", SimpleNamespace(INSTALLED_APPS=[], configured=False)
    )
    monkeypatch.setattr(management.ManagementUtility, "fetch_command", lambda *_: command)
    management.execute_from_command_line()
    try:
        assert broker.running == starts
    finally:
        broker.stop()


@pytest.mark.parametrize(("script", "starts"), [("app.py", True), ("manage.py", False)])
def test_start_distinguishes_the_runserver_of_another_program(monkeypatch, script, starts):
    pytest.importorskip("django.core.management")
    monkeypatch.setattr(sys, "argv", [script, "runserver"])
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    broker = Broker(":memory:")
    broker.start()
    try:
        assert broker.running == starts
    finally:
        broker.stop()
