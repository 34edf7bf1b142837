"""The state of other processes, and the interpreter that starts new ones."""

from __future__ import annotations

import errno
import os
import sys
from pathlib import Path


def process_exists(pid: int) -> bool:
    """Return whether a process with this pid exists. A zombie counts."""
    try:
        os.kill(pid, 0)
    except OSError as error:
        return error.errno != errno.ESRCH
    return True


def has_exited(pid: int) -> bool:
    """Return whether a process has exited. Only Linux reports this before it is reaped."""
    status = _status(pid)
    # The main thread becomes a zombie while other threads may still be running.
    is_zombie = status.get("State", "").startswith("Z") and status.get("Threads") == "1"
    return is_zombie or not process_exists(pid)


def is_suspended(pid: int) -> bool:
    """Return whether a process is known to be stopped by a signal, such as that of Ctrl-Z."""
    return _status(pid).get("State", "").startswith("T")


def inner_pid(pid: int) -> int:
    """Return what `os.getpid` returns in a process, which may be in a nested pid namespace."""
    return int(_status(pid).get("NSpid", str(pid)).split()[-1])


def _status(pid: int) -> dict[str, str]:
    try:
        if Path("/proc/self").readlink().name != str(os.getpid()):
            return {}  # /proc belongs to another pid namespace
        lines = Path(f"/proc/{pid}/status").read_text("ascii", "replace").splitlines()
    except OSError:
        return {}
    return {name: value for name, _, value in (line.partition(":\t") for line in lines)}


def python_executable() -> str:
    """Return the interpreter for child processes. `multiprocessing.set_executable` overrides it.

    If a server such as uWSGI embeds Python, `sys.executable` is that server.
    """
    from multiprocessing import spawn  # noqa: PLC0415  # slow to import

    chosen = os.fsdecode(spawn.get_executable() or sys.executable)
    is_embedded = not sys.orig_argv and not getattr(sys, "frozen", False)
    if is_embedded and chosen == sys.executable and not Path(chosen).name.startswith("python"):
        for name in ("python{}.{}".format(*sys.version_info), "python3"):
            if os.access(candidate := Path(sys.exec_prefix, "bin", name), os.X_OK):
                return str(candidate)
    return chosen
