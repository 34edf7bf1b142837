"""`Broker.start` skips the parent process of `runserver`, which never reloads its code."""

import sys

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
    broker.start()
    try:
        assert broker.running == starts
    finally:
        broker.stop()
