"""Subprocess helpers that time out and kill the whole process group."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, AnyStr

from embedq.platform.process_tree import kill_trees

#: Only detects hangs, so it is generous enough for a busy machine.
TIMEOUT_S = 60.0
#: Every subprocess imports `sitecustomize` from here.
STARTUP = Path(__file__).with_name("startup")
#: For a subprocess that also imports modules of the tests.
PYTHONPATH = f"{STARTUP.parent.parent}{os.pathsep}{STARTUP}"


def kill(process: subprocess.Popen[Any]) -> None:
    """Kill a process, and its process group if it leads one. Windows has no such groups."""
    if process.returncode is None and sys.platform == "win32":
        kill_trees([process.pid])
    elif process.returncode is None:
        with suppress(ProcessLookupError):
            if os.getpgid(process.pid) == process.pid:
                os.killpg(process.pid, signal.SIGKILL)
    process.kill()


def suspend(process: subprocess.Popen[Any]) -> None:
    """Send SIGSTOP to a process that leads a session, and wait until all its threads have stopped.

    In the process group of the tests, it might not stay suspended: the kernel sends SIGHUP and
    SIGCONT to a group that has a stopped member and becomes orphaned, as under `nohup`.
    """
    assert os.getsid(process.pid) == process.pid, (
        f"process {process.pid} does not lead a session; start it with start_new_session=True"
    )
    process.send_signal(signal.SIGSTOP)
    assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])


@contextmanager
def kill_after(
    process: subprocess.Popen[Any], seconds: float = TIMEOUT_S, output: Sequence[object] = ()
) -> Iterator[None]:
    """Kill the process and raise AssertionError if the block takes longer than `seconds`."""
    timed_out = threading.Event()

    def end() -> None:
        timed_out.set()
        kill(process)

    timer = threading.Timer(seconds, end)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()
        if timed_out.is_set():
            raise AssertionError(
                f"{process.args!r} took more than {seconds} s; output: {output!r}"
            )


def line_of(process: subprocess.Popen[AnyStr], seconds: float = TIMEOUT_S) -> AnyStr:
    """Return the next line of a process's output, or an empty string at its end."""
    assert process.stdout is not None
    with kill_after(process, seconds):
        return process.stdout.readline()


def lines_until(
    process: subprocess.Popen[str], text: str, seconds: float = TIMEOUT_S
) -> list[str]:
    """Read output lines up to the first that contains `text`, or raise AssertionError."""
    assert process.stdout is not None
    lines: list[str] = []
    with kill_after(process, seconds, lines):
        for line in process.stdout:
            lines.append(line.rstrip("\n"))
            if text in line:
                return lines
    raise AssertionError(lines)


def run(
    command: Sequence[str | os.PathLike[str]],
    *,
    timeout: float = TIMEOUT_S,
    check: bool = False,
    capture_output: bool = False,
    **options: Any,
) -> subprocess.CompletedProcess[Any]:
    """Like `subprocess.run`, but kill the process group on a timeout or other exception."""
    if capture_output:
        options |= {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    stdin_data = options.pop("input", None)
    if stdin_data is not None:
        options["stdin"] = subprocess.PIPE
    with subprocess.Popen(command, start_new_session=True, **options) as process:
        try:
            out, err = process.communicate(stdin_data, timeout)
        except BaseException as error:
            kill(process)
            out, err = process.communicate()
            error.add_note(f"stdout: {out!r}, stderr: {err!r}")
            raise
    done = subprocess.CompletedProcess(process.args, process.returncode, out, err)
    if check:
        done.check_returncode()
    return done
