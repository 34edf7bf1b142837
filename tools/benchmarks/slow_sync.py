"""Simulate a slow disk with a preloaded library, which affects every library and child process."""

import ctypes
import os
import shutil
import subprocess
import sys
from pathlib import Path

LIBRARY = "slow_sync.so"


def is_supported() -> bool:
    """Return whether the library can be built and preloaded."""
    return sys.platform == "linux" and shutil.which("cc") is not None


def build(folder: Path, delay_ms: float) -> Path:
    """Compile the library into `folder`, and return the value for `LD_PRELOAD`."""
    source, library = Path(__file__).with_suffix(".c"), folder.resolve() / LIBRARY
    delay = f"-DDELAY_NS={round(delay_ms * 1e6)}L"
    subprocess.run(["cc", "-shared", "-fPIC", "-O2", delay, "-o", library, source], check=True)
    return library


def calls() -> int:
    """Return the number of syncs in this process, or 0 without `--sync-delay`."""
    path = os.environ.get("LD_PRELOAD", "")
    if not path.endswith(LIBRARY):
        return 0
    process = ctypes.CDLL(None)
    if not hasattr(process, "slow_sync_calls"):
        raise RuntimeError(
            f"{path} was not preloaded; use a --dir that allows executable files and has no "
            "spaces or colons in its path"
        )
    return ctypes.c_long.in_dll(process, "slow_sync_calls").value
