"""The interpreter that starts new processes, and its replacement by PyInstaller."""

import os
import sys
from pathlib import Path

from embedq.platform import is_frozen


def python_executable() -> str:
    """Return the interpreter for child processes. `multiprocessing.set_executable` overrides it.

    If a server such as uWSGI embeds Python, `sys.executable` is that server.
    """
    from multiprocessing import spawn  # noqa: PLC0415  # slow to import

    chosen = os.fsdecode(spawn.get_executable() or sys.executable)
    is_embedded = not sys.orig_argv and not is_frozen()
    if is_embedded and chosen == sys.executable and not Path(chosen).name.startswith("python"):
        for name in ("python{}.{}".format(*sys.version_info), "python3"):
            if os.access(candidate := Path(sys.exec_prefix, "bin", name), os.X_OK):
                return str(candidate)
    return chosen


def pyinstaller_hook_dirs() -> list[str]:
    """Return the folder of the PyInstaller hook. This is the `pyinstaller40` entry point."""
    return [str(Path(__file__).with_name("pyinstaller"))]
