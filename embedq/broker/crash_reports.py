"""Descriptions of how a host or worker process died, for attempts, dead letters and events."""

from __future__ import annotations

import signal
from typing import Final

from embedq.broker.core import Core
from embedq.broker.redaction import encode_error
from embedq.message import ErrorInfo
from embedq.storage.lastwords import ANOTHER, ELSEWHERE, KEPT, UNABLE
from embedq.storage.rows import Death

#: What faulthandler calls the signals that it catches.
_SIGNALS: Final = {
    "Bus error": "SIGBUS",
    "Illegal instruction": "SIGILL",
    "Floating point exception": "SIGFPE",
    "Floating-point exception": "SIGFPE",  # since Python 3.13
    "Aborted": "SIGABRT",
    "Segmentation fault": "SIGSEGV",
}
#: What was seen of an end that was not recorded, and why, by what its lock file said. Up to the
#: semicolon it is also the short form.
_NO_CRASH_LOG: Final = {
    KEPT: "ended without a word: SIGKILL (for example by the out-of-memory killer) or os._exit; "
    "a signal without a handler, a stack overflow outside the main thread and a fatal error of "
    "Python itself (see its standard error) leave none either",
    ELSEWHERE: "ended, and left no record; the application had faulthandler in use itself: if it "
    "was a crash, that has written where it was told to, else it was SIGKILL or os._exit",
    ANOTHER: "ended, and left no record; if it was a crash, the record was kept beside another "
    "database of that process, else it was SIGKILL or os._exit",
    UNABLE: "ended, and left no record; the .fatal file beside the database could not be made, so "
    "it may have been a crash, SIGKILL or os._exit",
    "": "ended, and left no record; it ran no consumers, so it may have been a crash, SIGKILL or "
    "os._exit",
}
#: Of a worker whose end nobody waited for.
_NO_EXIT_STATUS: Final = (
    "ended, and nobody has seen how: it may have been a crash, SIGKILL (for example by the "
    "out-of-memory killer) or os._exit"
)


def describe_crash(crash: Death, role: str = "host") -> ErrorInfo:
    """Say how a process ended. `role` is its part: "host" or "worker".

    The type is the name of the signal where that is known (SIGSEGV, SIGKILL, ...), else
    `Exited`, `Stopped`, `MachineRestarted`, `HostDied` or `WorkerDied`.
    """
    name = f"the {role}" if crash.pid is None else f"the {role} (process {crash.pid})"
    if crash.fatal:
        kind = _SIGNALS.get(crash.fatal, "FatalError")
        text = (
            f"{name} crashed: {crash.fatal}; if other messages were in work too, nobody can tell "
            "whose fault it was. The traceback is that of the thread it struck"
        )
        return ErrorInfo.capped(kind, text, crash.frames)
    if crash.code is not None:
        return _describe_exit_code(name, crash.code)
    if crash.stopped:
        text = f"{name} stopped serving ({crash.stopped}) before this message was settled"
        return ErrorInfo.capped("Stopped", text)
    return _describe_unknown(crash, role, name)


def _describe_unknown(crash: Death, role: str, name: str) -> ErrorInfo:
    """Say what follows from the little that is known."""
    if crash.same_boot is False:
        return ErrorInfo.capped("MachineRestarted", f"the machine restarted while {name} ran")
    kind = f"{role.capitalize()}Died"
    if role == "worker":
        return ErrorInfo.capped(kind, f"{name} {_NO_EXIT_STATUS}")
    if crash.pid is None:
        text = (
            f"how {name} ended is not known; the lock file does not tell, as after a copy of the "
            "database alone"
        )
        return ErrorInfo.capped(kind, text)
    text = f"{name} {_NO_CRASH_LOG.get(crash.record, _NO_CRASH_LOG[''])}"
    if crash.same_boot is None:
        text += ". Or the machine restarted"
    return ErrorInfo.capped(kind, text)


def _describe_exit_code(name: str, code: int) -> ErrorInfo:
    """Say what an exit code means, negative for a signal, as `subprocess` gives it."""
    if code >= 0:
        return ErrorInfo.capped("Exited", f"{name} ended with exit code {code}")
    try:
        kind = signal.Signals(-code).name
    except ValueError:  # a real-time signal has no name
        kind = f"signal {-code}"
    hint = " (for example by the out-of-memory killer)" if kind == "SIGKILL" else ""
    return ErrorInfo.capped(kind, f"{name} was ended by {kind}{hint}")


def crash_summary(error: ErrorInfo) -> str:
    """Return the type and the short form of the message, for details and events."""
    return f"{error.type}: {error.message.partition(';')[0]}"


def host_crash_error(engine: Core, epoch: int) -> bytes | None:
    """Return the encoded crash report of the host of `epoch`, or None if it did not crash."""
    crash = engine.store.deaths.get(epoch)
    return None if crash is None else encode_error(describe_crash(crash), engine.redact)


def host_crash_summary(engine: Core, epoch: int) -> str:
    """Return a one-line description of how the host of `epoch` died."""
    crash = engine.store.deaths.get(epoch)
    return "unknown cause" if crash is None else crash_summary(describe_crash(crash))
