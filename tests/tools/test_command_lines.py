"""The search for passwords reads the command lines of processes, with or without /proc."""

import os
import shutil
import subprocess
import sys

import pytest

from tests import postgres_passwords
from tests.polling import wait_until
from tests.postgres_passwords import SECRET, command_lines


@pytest.mark.skipif(sys.platform == "win32", reason="only on POSIX systems")
@pytest.mark.parametrize("has_proc", [True, False])
def test_planted_password_is_found(monkeypatch, has_proc):
    if not has_proc:
        if shutil.which("ps") is None:
            pytest.skip("only on systems that have ps")
        monkeypatch.setattr(postgres_passwords, "_lines_in_proc", dict)
    command = [sys.executable, "-Sc", "import sys; sys.stdin.read()", "x" * 500, SECRET]
    with subprocess.Popen(command, stdin=subprocess.PIPE):
        wait_until(lambda: SECRET in str(command_lines(os.getpid())))


def test_unreadable_command_lines_are_a_failure(monkeypatch):
    monkeypatch.setattr(postgres_passwords, "_lines_in_proc", dict)
    monkeypatch.setattr(postgres_passwords, "_lines_from_ps", dict)
    with pytest.raises(AssertionError):
        command_lines(os.getpid())
