"""Shortens the exit of the tests' subprocesses, which have this directory in PYTHONPATH.

The garbage collections at exit take a quarter of the CPU time of a short program. They still run
under `-W error`, so that such a program reports every resource that it has left open.
"""

import atexit
import gc
import os
import sys

if "error" not in sys.warnoptions:
    atexit.register(gc.freeze)

if sys.platform == "win32":
    import windows_signals

    windows_signals.install()
elif os.environ.get("TESTS_EMULATE_MACOS"):
    import macos_emulation

    macos_emulation.install()
