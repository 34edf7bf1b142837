"""Processes on Linux and macOS."""

from __future__ import annotations

import errno
import os
import select
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from embedq.platform.files import open_descriptor
from embedq.platform.types import ProcessEntry

assert sys.platform != "win32"  # noqa: S101

#: The options of `Popen` for a process that the terminal's signals do not reach.
DETACHED: Final[Mapping[str, Any]] = {"start_new_session": True}
#: The positions of `arg_start` and `arg_end` in /proc/self/stat, after the program's name.
_ARGUMENT_BOUNDS: Final = slice(45, 47)
_MAX_AGE_S: Final = 100 * 365 * 86400


def host_name() -> str:
    """Return the name of this machine."""
    return os.uname().nodename


def usable_cores() -> int:
    """Return the number of cores that this process may run on."""
    return (
        len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    )


def register_at_fork(**hooks: Callable[[], object]) -> None:
    """Like `os.register_at_fork`, but do nothing on a platform without fork."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(**hooks)


def python_command(executable: str) -> tuple[str, dict[str, str]]:
    """Return the program and the variables that start an interpreter as a direct child."""
    return executable, {}


def exit_status(code: int) -> int:
    """Convert the exit code of a child, so that a negative value is a signal number."""
    return code


def has_parent_exited(parent: int) -> bool:
    """Return whether the process that started this one has exited."""
    return os.getppid() != parent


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


def watch_process(pid: int) -> int | None:
    """Return a pidfd that becomes readable when the process exits. The caller must close it.

    Returns None if pidfds are unsupported or the process no longer exists.
    """
    if not hasattr(os, "pidfd_open"):
        return None
    try:
        return os.pidfd_open(pid)
    except OSError:
        return None


def has_ended(pidfd: int) -> bool:
    """Return whether the process behind a descriptor from `watch_process` has exited."""
    poll = select.poll()
    poll.register(pidfd, select.POLLIN)
    return bool(poll.poll(0))


def latest_pid() -> int:
    """Return the latest process id that Linux has assigned, if this process has children, or 0."""
    if sys.platform != "linux":
        return 0
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)  # This reaps no child.
        with open("/proc/loadavg", "rb", buffering=0) as file:  # noqa: PTH123  # faster
            return int(file.read(128).split()[-1])
    except (OSError, IndexError, ValueError):  # A container can mask the file.
        return 0


def process_table() -> list[ProcessEntry]:
    """List all processes except zombies; return an empty list if the table is unreadable."""
    try:
        return list(_read_proc() if sys.platform == "linux" else _read_ps())
    except (OSError, ValueError):
        return []


def _read_proc() -> Iterator[ProcessEntry]:
    now = time.clock_gettime(time.CLOCK_BOOTTIME)
    ticks_per_s = os.sysconf("SC_CLK_TCK")
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with suppress(OSError, IndexError):  # The process has exited.
                fields = (entry / "stat").read_bytes().rpartition(b")")[2].split()
                state, parent, start_tick = fields[0], int(fields[1]), int(fields[19])
                if state != b"Z":
                    # One tick for rounding and one for the time since the caller read its clock.
                    yield ProcessEntry(
                        int(entry.name), parent, now - (start_tick + 2) / ticks_per_s
                    )


def _read_ps() -> Iterator[ProcessEntry]:
    import subprocess  # noqa: PLC0415  # slow to import

    command = ["/bin/ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "state=", "-o", "etime="]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as ps:  # noqa: S603
        output = ps.communicate()[0]
    for line in output.splitlines():
        pid, parent, state, elapsed = line.split()
        if int(pid) != ps.pid and not state.startswith("Z"):
            yield ProcessEntry(int(pid), int(parent), _elapsed_s(elapsed) - 1)


def _elapsed_s(text: str) -> int:
    """Parse `[[dd-]hh:]mm:ss`. For a process that has just started, procps 4.0 can underflow."""
    parts = reversed(text.replace("-", ":").split(":"))
    seconds = sum(int(n) * unit for n, unit in zip(parts, (1, 60, 3600, 86400), strict=False))
    return seconds if seconds < _MAX_AGE_S else 0


def resident_bytes(pid: int | None) -> int:
    """Return the resident set size of a process, or 0 if it is unavailable.

    Without /proc, only the current process's peak is available. Linux does not use the peak
    because it includes the parent's memory from before exec.
    """
    if pid is None:
        return 0
    if sys.platform != "linux":
        if pid != os.getpid():
            return 0
        import resource  # noqa: PLC0415  # not needed on Linux

        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak if sys.platform == "darwin" else peak * 1024
    try:
        pages = int(Path(f"/proc/{pid}/statm").read_text("ascii").split()[1])
    except (OSError, IndexError, ValueError):
        return 0
    return pages * os.sysconf("SC_PAGE_SIZE")


@contextmanager
def valid_working_directory(fallbacks: Sequence[Path]) -> Iterator[None]:
    """Temporarily leave a deleted working directory, in which multiprocessing cannot spawn."""
    try:
        Path.cwd()
    except FileNotFoundError:
        deleted = open_descriptor(os.curdir, os.O_RDONLY)
    else:
        yield
        return
    try:
        os.chdir(next(filter(Path.is_dir, fallbacks), fallbacks[-1]))
        yield
    finally:
        with suppress(OSError):
            os.fchdir(deleted)
        os.close(deleted)


def rewrite_title(change: Callable[[str], str]) -> None:
    """Change the arguments that `ps` shows for this process on Linux. `sys.argv` is unaffected."""
    with suppress(OSError, ValueError):  # /proc can be missing or restricted
        fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
        start, end = map(int, fields[_ARGUMENT_BOUNDS])
        memory = open_descriptor("/proc/self/mem", os.O_RDWR)
        try:
            title = os.pread(memory, end - start, start)
            words = (change(os.fsdecode(each)) for each in title.split(b"\0"))
            changed = os.fsencode("\0".join(words))
            if title == Path("/proc/self/cmdline").read_bytes():  # confirms the address
                os.pwrite(memory, changed.ljust(len(title), b"\0")[: len(title)], start)
        finally:
            os.close(memory)
