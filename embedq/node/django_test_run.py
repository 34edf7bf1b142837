"""Detects Django's management command, and a test run before its test environment exists.

Django starts its applications, and pytest imports the tests, before `setup_test_environment`.
"""

from __future__ import annotations

import os
import sys
import threading
from pathlib import Path
from typing import Any

from embedq.support.frames import innermost_frames, variables, walk
from embedq.support.imports import imported_module

#: Whether Django has finished starting for something other than the command `test`.
_has_other_purpose = False


def is_test_run() -> bool:
    """Return whether `manage.py test` or pytest-django has started Django in this process."""
    return _is_pytest_django() or _is_test_command()


def _is_test_command() -> bool:
    """Inspect the stack only until Django has started, because every outbox insert asks."""
    global _has_other_purpose  # noqa: PLW0603
    if _has_other_purpose:
        return False
    apps = getattr(imported_module("django.apps"), "apps", None)
    if management_command() == "test" and not _replaces_test_command(apps):
        return True
    _has_other_purpose = getattr(apps, "ready", False)
    return False


def _replaces_test_command(apps: Any) -> bool:  # noqa: ANN401
    """Return whether an application has its own command `test`, which need not run tests."""
    if not getattr(apps, "apps_ready", False):
        return False
    management: Any = imported_module("django.core.management")
    folders = (Path(config.path, "management") for config in apps.get_app_configs())
    return any("test" in management.find_commands(str(folder)) for folder in folders)


def _is_pytest_django() -> bool:
    """Apply pytest-django's own condition for the test environment: Django has settings."""
    if not getattr(imported_module("pytest_embedq"), "_has_pytest_django", False):
        return False
    settings = getattr(imported_module("django.conf"), "settings", None)
    return bool(os.environ.get("DJANGO_SETTINGS_MODULE") or getattr(settings, "configured", False))


def is_django_command() -> bool:
    """Return whether `sys.argv` is for Django. Another program can also import that package."""
    # `manage.py` can start a broker before it passes the arguments on.
    is_manage_py = sys.argv[0].endswith("manage.py") and "DJANGO_SETTINGS_MODULE" in os.environ
    return is_manage_py or management_command() is not None


def management_command() -> object:
    """Return the command that Django is executing. `sys.argv` can be that of another program."""
    management = imported_module("django.core.management")
    if management is None:
        return None
    # Under gevent, the identifier of the main thread is that of a greenlet.
    main = innermost_frames().get(threading.main_thread().ident or 0) or sys._getframe()  # noqa: SLF001
    for frame in walk(main):
        is_utility = frame.f_code.co_qualname == "ManagementUtility.execute"
        if is_utility and frame.f_globals is vars(management):
            return variables(frame).get("subcommand")
    return None
