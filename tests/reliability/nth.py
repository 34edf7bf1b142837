"""Fault injection with strace."""

from __future__ import annotations

import os
import shutil
from collections.abc import Sequence

import pytest

needs_strace = pytest.mark.skipif(
    shutil.which("strace") is None,
    reason="strace is missing" if os.uname().sysname == "Linux" else "only on Linux",
)


def at_call(call: str, effect: str, number: int, paths: Sequence[str] = ()) -> list[str]:
    """Return a command prefix that injects `effect` into each thread's n-th system call.

    `effect` is, for example, "signal=KILL" or "error=EIO". If `paths` are given, only calls on
    them are counted.
    """
    only = [word for path in paths for word in ("-P", path)]
    what = ["-e", f"trace={call}", "-e", f"inject={call}:{effect}:when={number}"]
    # --seccomp-bpf would be faster, but with it strace 6.1 does not send the signal.
    return ["strace", "-f", "-qq", "-o", os.devnull, *only, *what]
