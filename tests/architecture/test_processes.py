"""The subprocess helpers time out and leave no process behind."""

from __future__ import annotations

import os
import subprocess
import sys
import threading

import pytest

from embedq.platform.processes import has_exited
from tests.platforms import needs
from tests.processes import line_of, lines_until, run, suspend

#: Starts a child, prints its pid and hangs.
HANGING = """
import subprocess, sys, threading
child = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
print(f"started {child.pid}\\nwaiting", flush=True)
threading.Event().wait(600)
"""
COMMAND = [sys.executable, "-c", HANGING]
SHORT_S = 0.2


def ends(pid: int) -> bool:
    """Wait until a process has exited."""
    for _ in range(3_000):
        if has_exited(pid):
            return True
        threading.Event().wait(0.01)
    return False


def hanging(*, group: bool) -> subprocess.Popen[str]:
    return subprocess.Popen(
        COMMAND, stdout=subprocess.PIPE, text=True, start_new_session=group, env=os.environ
    )


def test_timeout_kills_the_process_group_and_reports_its_output():
    with hanging(group=True) as process:
        (line,) = lines_until(process, "started")
        with pytest.raises(AssertionError, match=r"took more than 0\.2 s; output: \['waiting'\]"):
            lines_until(process, "ended", SHORT_S)
    assert process.returncode == -9
    assert ends(int(line.split()[1]))


def test_line_of_raises_on_timeout():
    with hanging(group=True) as process:
        assert line_of(process).startswith("started ")
        assert line_of(process) == "waiting\n"
        with pytest.raises(AssertionError, match="took more than"):
            line_of(process, SHORT_S)


def test_lines_until_reports_the_output_of_an_early_exit():
    command = [sys.executable, "-c", "print('one'); print('two')"]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process,
        pytest.raises(AssertionError, match=r"\['one', 'two'\]"),
    ):
        lines_until(process, "three")


@pytest.mark.slow
def test_run_kills_the_process_group_on_timeout():
    note = ""
    for timeout in (0.5, 2.0, 8.0, 32.0):  # Retry until the child has had time to start.
        with pytest.raises(subprocess.TimeoutExpired) as caught:
            run(COMMAND, timeout=timeout, capture_output=True, text=True)
        (note,) = caught.value.__notes__
        if "waiting" in note:
            break
    assert ends(int(note.split("started ")[1].split("\\n")[0]))


def test_run_reports_failure_like_subprocess_run():
    command = [sys.executable, "-c", "import sys; sys.exit(input())"]
    done = run(command, input="why\n", capture_output=True, text=True)
    assert (done.returncode, done.stdout, done.stderr) == (1, "", "why\n")
    with pytest.raises(subprocess.CalledProcessError):
        run(command, input="why\n", capture_output=True, text=True, check=True)


@needs("SIGSTOP")
def test_suspend_rejects_a_process_in_the_session_of_the_tests():
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        try:
            with pytest.raises(AssertionError, match="start_new_session=True"):
                suspend(process)
        finally:
            process.kill()
