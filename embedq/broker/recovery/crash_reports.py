"""Descriptions of how a host or worker process died, for attempts, dead letters and events."""

from __future__ import annotations

from typing import Final

from embedq.broker.core import Core
from embedq.broker.redaction.redaction import encode_error
from embedq.message import ErrorInfo
from embedq.platform.signals import signal_name
from embedq.storage.disk.crashlog import (
    RECORDING,
    UNAVAILABLE,
    USED_BY_APPLICATION,
    USED_BY_OTHER_STORE,
)
from embedq.storage.rows import SESSION_ENDED, CrashReport

#: Maps faulthandler's descriptions to signal names.
_SIGNALS: Final = {
    "Bus error": "SIGBUS",
    "Illegal instruction": "SIGILL",
    "Floating point exception": "SIGFPE",
    "Floating-point exception": "SIGFPE",  # since Python 3.13
    "Aborted": "SIGABRT",
    "Segmentation fault": "SIGSEGV",
    # The exceptions of Windows:
    "access violation": "SIGSEGV",
    "stack overflow": "SIGSEGV",
    "page error": "SIGBUS",
    "int divide by zero": "SIGFPE",
}
#: Explanations for an empty crash log, keyed by the log status in the lock file. The text before
#: the first semicolon is also used as the summary.
_NO_CRASH_LOG: Final = {
    RECORDING: (
        "died without a crash log, probably from SIGKILL (for example by the out-of-memory "
        "killer) or os._exit; other possible causes are an unhandled signal, a stack overflow "
        "outside the main thread, or a fatal Python error (check its standard error)"
    ),
    USED_BY_APPLICATION: (
        "died without a crash log; the application had enabled faulthandler itself, so "
        "check its output for a crash. Otherwise the cause was SIGKILL or os._exit"
    ),
    USED_BY_OTHER_STORE: (
        "died without a crash log; check the .fatal file of another database opened by that "
        "process. If it shows no crash, the cause was SIGKILL or os._exit"
    ),
    UNAVAILABLE: (
        "died without a crash log; the .fatal file next to the database could not be "
        "created, so the cause may have been a crash, SIGKILL or os._exit"
    ),
    SESSION_ENDED: (
        "died, froze or lost its connection to PostgreSQL; check the logs of its machine and of "
        "the server"
    ),
    "": (
        "died without a crash log; it ran no consumers, so the log was disabled and the cause may "
        "have been a crash, SIGKILL or os._exit"
    ),
}
_NO_EXIT_STATUS: Final = (
    "died with an unknown exit status: the cause may have been a crash, SIGKILL (for example by "
    "the out-of-memory killer) or os._exit"
)


def describe_crash(crash: CrashReport, role: str = "host") -> ErrorInfo:
    """Describe how a process died. `role` is "host" or "worker".

    The error type is the signal name if it is known. Otherwise it is `FatalError`, `Exited`,
    `Stopped`, `MachineRestarted`, `HostDied` or `WorkerDied`.
    """
    name = f"the {role}" if crash.pid is None else f"the {role} (process {crash.pid})"
    if crash.fatal:
        kind = _SIGNALS.get(crash.fatal, "FatalError")
        text = (
            f"{name} crashed: {crash.fatal}; any message being handled at the time may have "
            "caused it. The traceback shows the thread that crashed"
        )
        return ErrorInfo.capped(kind, text, crash.frames)
    if crash.code is not None:
        return _describe_exit_code(name, crash.code)
    if crash.stopped:
        text = f"{name} stopped serving ({crash.stopped}) before this message was settled"
        return ErrorInfo.capped("Stopped", text)
    return _describe_unknown(crash, role, name)


def _describe_unknown(crash: CrashReport, role: str, name: str) -> ErrorInfo:
    """Describe a process that left neither a crash log nor an exit code."""
    if crash.same_boot is False:
        return ErrorInfo.capped(
            "MachineRestarted", f"the machine restarted while {name} was running"
        )
    kind = f"{role.capitalize()}Died"
    if role == "worker":
        return ErrorInfo.capped(kind, f"{name} {_NO_EXIT_STATUS}")
    if crash.pid is None:
        text = (
            f"{name} died from an unknown cause; the lock file has no record of it, for example "
            "because the database was copied without its lock file"
        )
        return ErrorInfo.capped(kind, text)
    text = f"{name} {_NO_CRASH_LOG.get(crash.record, _NO_CRASH_LOG[''])}"
    if crash.same_boot is None:
        text += ". The machine may also have restarted"
    return ErrorInfo.capped(kind, text)


def _describe_exit_code(name: str, code: int) -> ErrorInfo:
    """Describe an exit code. As in `subprocess`, a negative code is a signal number."""
    if code >= 0:
        return ErrorInfo.capped("Exited", f"{name} exited with code {code}")
    kind = signal_name(-code) or f"signal {-code}"
    hint = " (for example by the out-of-memory killer)" if kind == "SIGKILL" else ""
    return ErrorInfo.capped(kind, f"{name} was killed by {kind}{hint}")


def is_observed_exit(error: ErrorInfo) -> bool:
    """Return whether a crash was recorded when it happened, which requires a running host."""
    return error.message.startswith("the worker") and error.type != "WorkerDied"


def crash_summary(error: ErrorInfo) -> str:
    """Return the error type and its message up to the first semicolon."""
    return f"{error.type}: {error.message.partition(';')[0]}"


def host_crash_error(engine: Core, epoch: int) -> bytes | None:
    """Return the encoded crash report of the host of `epoch`, or None if it did not crash."""
    crash = engine.store.deaths.get(epoch)
    error = None if crash is None else describe_crash(crash)
    return encode_error(error, engine.redact, engine.limits)


def host_crash_summary(engine: Core, epoch: int) -> str:
    """Return a one-line description of how the host of `epoch` died."""
    crash = engine.store.deaths.get(epoch)
    return "unknown cause" if crash is None else crash_summary(describe_crash(crash))
