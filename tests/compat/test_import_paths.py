"""Modules that have moved can be imported by their released paths."""

import importlib
import sys
from unittest import mock

import pytest

MODULES = """
    actions aliases annotations attempt call call_digest codec concurrency consumer context
    continuation dispatch explanation failures foreign handle host job journal limit_keys
    marked_json methods naming parameters registry schedule_definition schedule_fallback
    scheduler search status steps stored_errors stored_objects suggestions timeline unknown
    values waits workflow wrappers
"""


def test_released_job_modules_are_importable():
    for name in MODULES.split():
        module = importlib.import_module(f"embedq.jobs.{name}")
        assert importlib.import_module(module.__name__) is module
        assert module.__file__


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("app.status_reader", "open_reader"),
        ("ipc.client.observer", "observe_host"),
        ("web.messages", "MessageScanner"),
    ],
)
def test_module_that_moved_to_access_is_importable(module, name):
    moved = getattr(importlib.import_module(f"embedq.{module}"), name)
    assert moved.__module__.startswith("embedq.access.")


def test_unknown_module_is_not_found():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("embedq.jobs.missing")


def test_no_import_hook_is_installed():
    hooks = [*sys.meta_path, *sys.path_hooks, *sys.path_importer_cache.values()]
    assert not [each for each in hooks if getattr(each, "__module__", "").startswith("embedq")]


@pytest.mark.parametrize(
    ("old", "new", "name"),
    [
        ("jobs.scheduler", "jobs.schedules.scheduler", "Scheduler"),
        ("web.messages", "access.messages", "MessageScanner"),
    ],
)
def test_patch_of_a_released_path_changes_the_moved_module(old, new, name):
    with mock.patch(f"embedq.{old}.{name}") as replacement:
        assert getattr(importlib.import_module(f"embedq.{new}"), name) is replacement
