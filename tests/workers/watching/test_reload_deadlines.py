"""The child process of `embedq dev` is ended whatever blocks it."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.cli.dev_project import QUICK_RESTART, Project, alive
from tests.platforms import needs
from tests.workers.process_app import until

pytestmark = pytest.mark.slow

HELPERS = """
import ctypes, threading

def note(word):
    with open("records.txt", "a") as file:
        print(word, os.getpid(), file=file)
"""
QUICK_WATCHDOG = """
import sys
from embedq.platform.watchdog import Watchdog
sys.modules[Watchdog.__module__]._KILL_DELAY_S = 0.2
"""


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    instance = Project(tmp_path)
    yield instance
    if instance.process is not None:
        with suppress(ProcessLookupError):
            os.killpg(instance.process.pid, signal.SIGKILL)
        instance.process.wait()


def test_child_that_is_importing_exits_when_its_parent_is_killed(project):
    project.write("v1")
    project.start(setup=QUICK_WATCHDOG)
    project.write("v2", extra=HELPERS + "note('importing')\nctypes.PyDLL(None).sleep(600)")
    child = int(project.wait_for_record("importing")[1])
    project.process.kill()
    until(lambda: not alive(child))


def test_child_that_cannot_finish_its_exit_is_restarted(project):
    project.write("v1", extra=HELPERS + "threading.Thread(target=time.sleep, args=[600]).start()")
    project.start(setup=f"{QUICK_RESTART}; dev.GRACE_S = dev._KILL_DELAY_S = 0.2")
    os.kill(project.child, signal.SIGTERM)
    project.wait("running", 2)


@needs("fork")
def test_reload_does_not_wait_for_a_process_that_the_child_has_forked(project):
    fork = "import warnings\nwarnings.simplefilter('ignore')\nif not os.fork(): time.sleep(600)"
    project.write("v1", extra=fork)
    project.start()
    project.write("v2")
    project.wait("running", 2)
