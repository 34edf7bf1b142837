"""Ctrl-C, SIGHUP and SIGQUIT for programs and servers that run in a terminal."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from embedq import Broker
from tests.app.harness import LONG, wait_until
from tests.app.web_server import environment, session_pids, slow_handlers_started, write
from tests.platforms import require
from tests.processes import TIMEOUT_S

require("pseudo-terminals")

pytestmark = [
    pytest.mark.reliability,
    pytest.mark.skipif(sys.platform != "linux", reason="only on Linux: /proc"),
]

BIND = ["--bind", "127.0.0.1:0", "--chdir", "src"]
COMMANDS = {
    "script": ["shop.web"],
    "run": ["embedq", "run", "shop.web:broker"],
    "dev": ["embedq", "dev", "shop.web:broker"],
    "uvicorn": ["uvicorn", "--port", "0", "--app-dir", "src", "shop.web:asgi"],
    "uvicorn-workers": ["uvicorn", "--port=0", "--workers=2", "--app-dir=src", "shop.web:asgi"],
    "gunicorn": ["gunicorn", "--workers", "2", *BIND, "--config", "hooks.py", "shop.web:wsgi"],
}
#: Makes standard input the controlling terminal, then runs the program.
LEADER = """
import fcntl, os, signal, sys, termios
for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
    signal.signal(number, signal.SIG_DFL)  # the parent may have ignored them
os.setsid()
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
os.execv(sys.executable, [sys.executable, *sys.argv[1:]])
"""


class Foreground:
    """A program in the foreground of a pseudo-terminal."""

    def __init__(self, folder: Path, command: Sequence[str]) -> None:
        write(folder)
        self.path = folder / "shop.db"
        with Broker(self.path) as broker:
            broker.queue("orders", str).put("orders-slow")
            broker.queue("heavy", str).put("heavy-slow")
        self._terminal, child_terminal = os.openpty()
        env = environment(folder)
        env["PYTHONPATH"] = os.pathsep.join([str(folder / "src"), env["PYTHONPATH"]])
        self.process = subprocess.Popen(
            [sys.executable, "-c", LEADER, "-m", *command],
            cwd=folder,
            env=env,
            stdin=child_terminal,
            stdout=child_terminal,
            stderr=child_terminal,
        )
        os.close(child_terminal)
        self._printed: list[bytes] = []
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        with suppress(OSError):  # every process has closed the terminal
            while data := os.read(self._terminal, 4096):
                self._printed.append(data)

    @property
    def text(self) -> str:
        return b"".join(self._printed).decode("utf-8", "replace")

    def type(self, keys: bytes) -> None:
        os.write(self._terminal, keys)

    def wait_for_exit(self) -> int:
        """Wait until the program and its descendants have exited, and return the exit code."""
        code = self.process.wait(TIMEOUT_S)
        wait_until(lambda: not session_pids(self.process.pid))
        self._reader.join(TIMEOUT_S)
        return code

    def close(self) -> None:
        for pid in session_pids(self.process.pid):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.process.wait()
        self._reader.join(TIMEOUT_S)
        os.close(self._terminal)


@contextmanager
def foreground(folder: Path, name: str) -> Iterator[Foreground]:
    program = Foreground(folder, COMMANDS[name])
    try:
        wait_until(
            lambda: slow_handlers_started(program.path) == 2 or program.process.poll() is not None
        )
        assert slow_handlers_started(program.path) == 2
        yield program
    except AssertionError as failure:
        failure.add_note(program.text)
        raise
    finally:
        program.close()


def next_attempts(path: Path) -> dict[str, int]:
    """Return the next attempt number of the remaining message in each queue."""
    with Broker(path) as broker:
        queues = {name: broker.queue(name, str).get_many(10) for name in ("orders", "heavy")}
        return {name: each.attempt for name, got in queues.items() for each in got}


@pytest.mark.parametrize("name", COMMANDS if LONG else ["run", "uvicorn-workers", "gunicorn"])
def test_ctrl_c_leaves_no_process_or_traceback_and_costs_no_attempt(
    tmp_path: Path, name: str
) -> None:
    with foreground(tmp_path, name) as program:
        program.type(b"\x03")
        assert program.wait_for_exit() == 0
        assert "Traceback" not in program.text
        assert "KeyboardInterrupt" not in program.text
    assert set(next_attempts(tmp_path / "shop.db").values()) <= {1}


def test_a_sigquit_to_gunicorn_lets_its_workers_drain(tmp_path: Path) -> None:
    with foreground(tmp_path, "gunicorn") as program:
        program.process.send_signal(signal.SIGQUIT)
        assert program.wait_for_exit() == 0
        assert "Traceback" not in program.text
    assert next_attempts(tmp_path / "shop.db") == {}


FATAL_SIGNALS = [
    ("script", signal.SIGHUP),
    ("script", signal.SIGQUIT),
    ("run", signal.SIGHUP),
    ("dev", signal.SIGHUP),
    ("uvicorn", signal.SIGQUIT),
]


@pytest.mark.parametrize(
    ("program_name", "number"), FATAL_SIGNALS if LONG else FATAL_SIGNALS[1::2]
)
def test_fatal_signal_loses_no_message(
    tmp_path: Path, program_name: str, number: signal.Signals
) -> None:
    with foreground(tmp_path, program_name) as program:
        program.process.send_signal(number)
        assert program.wait_for_exit() == -number
    with Broker(tmp_path / "shop.db") as broker:
        done = {json.loads(each.body)["order"] for each in broker.queue("done").peek(10)}
        for name in ("orders", "heavy"):
            assert f"{name}-slow" in done or broker.queue(name).stats().length == 1
