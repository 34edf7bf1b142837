"""How signals and aborts affect the program that the ffmpeg example of the jobs guide runs."""

import os
import signal
import subprocess
import sys
from contextlib import suppress

import pytest

from embedq import Broker
from embedq.platform.processes import has_exited
from tests.docs.markdown import ROOT, blocks
from tests.platforms import needs
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, kill

pytestmark = [pytest.mark.slow, needs("process groups")]

APP = """
import pathlib, subprocess
from embedq import Broker

broker = Broker("q.db", durability="normal")
broker.on("drain_started", lambda event: pathlib.Path("draining").touch())

{example}
"""
#: Like ffmpeg, it handles SIGINT even if its parent ignores that signal.
FFMPEG = """
import os, pathlib, signal, sys, time
for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda *_: sys.exit(255))
pathlib.Path("pid").write_text(str(os.getpid()))
while not os.path.exists("finish"):
    time.sleep(0.01)
pathlib.Path(sys.argv[-1]).write_text("complete")
"""


def example():
    page = (ROOT / "docs" / "jobs.md").read_text("utf-8")
    [text] = [block.text for block in blocks(page) if '"ffmpeg"' in block.text]
    return text


class Conversion:
    """An application in its own process group, and a call of its job."""

    def __init__(self, folder):
        self.folder = folder
        self.application = self.program = None
        self.broker = Broker(folder / "q.db")

    def start(self, source):
        folder = self.folder
        (folder / "app.py").write_text(APP.format(example=source))
        (folder / "ffmpeg.py").write_text(FFMPEG)
        (folder / "ffmpeg").write_text(f'#!/bin/sh\nexec "{sys.executable}" -S ffmpeg.py "$@"\n')
        (folder / "ffmpeg").chmod(0o755)
        self.broker.wait_until_served()
        self.application = subprocess.Popen(
            [sys.executable, "-c", "import app; app.broker.run()"],
            cwd=folder,
            env=os.environ | {"PATH": f"{folder}{os.pathsep}{os.environ['PATH']}"},
            start_new_session=True,
        )
        handle = self.broker.jobs.named("app.convert", queue="app.convert").enqueue("film")
        pid = folder / "pid"
        self.program = int(wait_until(lambda: pid.exists() and pid.read_text()))
        return handle

    def signal_group(self, number):
        os.killpg(self.application.pid, number)
        wait_until((self.folder / "draining").exists)

    def close(self):
        if self.application is not None:
            kill(self.application)
            self.application.wait()
        if self.program is not None and not has_exited(self.program):
            with suppress(ProcessLookupError):
                os.kill(self.program, signal.SIGKILL)
        self.broker.stop()


@pytest.fixture
def conversion(tmp_path):
    conversion = Conversion(tmp_path)
    yield conversion
    conversion.close()


@pytest.mark.parametrize("number", ["SIGINT", "SIGTERM"])
def test_example_finishes_after_a_signal_to_the_process_group(conversion, tmp_path, number):
    handle = conversion.start(example())
    conversion.signal_group(signal.Signals[number])
    (tmp_path / "finish").touch()
    assert conversion.application.wait(TIMEOUT_S) == 0
    assert (handle.status().state, handle.status().failures) == ("succeeded", [])
    assert (tmp_path / "film.mp4").read_text() == "complete"


def test_abort_ends_the_program_of_the_example(conversion):
    handle = conversion.start(example())
    assert handle.cancel(force=True)
    wait_until(lambda: has_exited(conversion.program))
    assert handle.status().state == "cancelled"
    assert conversion.application.poll() is None


def test_second_ctrl_c_ends_the_program_of_the_example_without_an_attempt(conversion):
    handle = conversion.start(example())
    conversion.signal_group(signal.SIGINT)
    conversion.signal_group(signal.SIGINT)
    conversion.application.wait(TIMEOUT_S)
    wait_until(lambda: has_exited(conversion.program))
    assert (handle.status().state, handle.status().failures) == ("queued", [])


@pytest.mark.parametrize("number", ["SIGINT", "SIGTERM"])
def test_signal_ends_a_program_in_the_same_session_and_uses_an_attempt(conversion, number):
    handle = conversion.start(example().replace(", start_new_session=True", ""))
    conversion.signal_group(signal.Signals[number])
    assert conversion.application.wait(TIMEOUT_S) == 0
    [failure] = handle.status().failures
    assert failure.error.type == "subprocess.CalledProcessError"
