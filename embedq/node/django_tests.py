"""The directory for the temporary databases of a process in Django's test environment.

Django has no signal for the start of that environment, so a broker asks before it resolves its
settings. The directory stays in use until the process exits, which includes its exit handlers.

Until that environment begins, a test run uses a start-up directory, which contains the later one.
The two are separate because consumers that start earlier are connected to Django's real databases.
"""

from __future__ import annotations

import os
import sys
import tempfile
import traceback
from pathlib import Path
from typing import Final, NamedTuple

from embedq.node.django_test_run import is_test_run
from embedq.node.settings import TEST_DIRECTORY
from embedq.platform.processes import register_at_fork
from embedq.platform.retry import remove_tree
from embedq.support.imports import imported_module
from embedq.support.locks import new_lock
from embedq.workers.integrations import django_databases

#: Identifies a start-up directory, also in a worker of pytest-xdist, which inherits it.
_STARTUP_PREFIX: Final = "embedq-test-startup-"


class _Directory(NamedTuple):
    path: str
    #: The number of the test process under `--parallel`, and otherwise 0.
    worker: int
    pid: int
    #: The directory that this one replaces: that of the start-up or of the main test process.
    inherited: str | None


_lock = new_lock()
_directory: _Directory | None = None
_startup: _Directory | None = None


def activate() -> str | None:
    """Make brokers and subprocesses use this test process's directory, and return it.

    Returns None outside a run of Django's tests, or if the whole run has its own directory.
    """
    global _directory  # noqa: PLW0603
    worker = _worker_number()
    with _lock:
        current = os.environ.get(TEST_DIRECTORY) or None
        is_missing = _directory is None or _directory.worker != worker
        is_replaceable = worker or current is None or _is_startup(current)
        if is_missing and is_replaceable and django_databases.is_test_process():
            if _directory is None or _directory.pid != os.getpid():
                _directory = _create(current)
            _directory = _describe(_directory, worker)
        if _directory is None:
            return _activate_startup(current)
        if current in (None, _directory.inherited):  # A test can also restore the environment.
            os.environ[TEST_DIRECTORY] = _directory.path
        return _directory.path


def _activate_startup(current: str | None) -> str | None:
    global _startup  # noqa: PLW0603
    if current is not None:
        return current if _is_startup(current) else None
    if not is_test_run():
        return None
    _startup = _startup or _create(None, _STARTUP_PREFIX)
    os.environ[TEST_DIRECTORY] = _startup.path
    return _startup.path


def _is_startup(directory: str) -> bool:
    return Path(directory).name.startswith(_STARTUP_PREFIX)


def _worker_number() -> int:
    return getattr(imported_module("django.test.runner"), "_worker_id", 0)


def _create(inherited: str | None, prefix: str = "embedq-test-") -> _Directory:
    path = tempfile.mkdtemp(prefix=prefix, dir=inherited)
    return _Directory(path, 0, os.getpid(), inherited)


def _describe(directory: _Directory, worker: int) -> _Directory:
    """Record Django's databases, which a worker selects when it receives its number."""
    django_databases.save(directory.path)
    if worker:
        from multiprocessing.util import Finalize  # noqa: PLC0415

        Finalize(None, remove, exitpriority=-2)  # A forked worker runs no `atexit` functions.
    return directory._replace(worker=worker)


def _separate_forked_worker() -> None:
    """Give a worker its directory now, because a test can start a subprocess before any put."""
    global _directory  # noqa: PLW0603
    callers = (frame.f_code.co_qualname for frame, _ in traceback.walk_stack(sys._getframe()))  # noqa: SLF001
    if _directory is not None and not _worker_number() and "ParallelTestSuite.run" in callers:
        _directory = _describe(_create(_directory.path), 0)
        os.environ[TEST_DIRECTORY] = _directory.path


register_at_fork(after_in_child=_separate_forked_worker)


def remove() -> None:
    """Delete the directories that this process has created. Call it after closing the brokers."""
    for directory in (_directory, _startup):
        if directory is not None and directory.pid == os.getpid():
            remove_tree(Path(directory.path), ignore_errors=True)
