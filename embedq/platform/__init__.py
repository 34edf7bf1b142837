"""All code that depends on the operating system.

Each module of this package that has a counterpart in `posix` and `windows` offers the names of the
one that applies. The POSIX module documents them. Failures are raised as OSError.
"""

import sys


def is_supported() -> bool:
    """Return whether this system has the file locks that embedq requires."""
    if sys.platform == "win32":
        supported = True
    else:
        try:
            import fcntl  # noqa: F401, PLC0415
        except ImportError:
            supported = False
        else:
            supported = sys.platform != "cygwin"
    return supported


def name() -> str:
    """Return the name of this system, for messages."""
    return sys.platform


def is_frozen() -> bool:
    """Return whether `sys.executable` is the application itself, as with PyInstaller."""
    return bool(getattr(sys, "frozen", False))


def is_frozen_child() -> bool:
    """Return whether `multiprocessing` started this frozen program, and it still runs its script.

    `freeze_support` ends that state: it replaces `sys.argv`, or never returns.
    """
    prefixes = ("--multiprocessing-fork", "from multiprocessing.resource_tracker import")
    return is_frozen() and any(argument.startswith(prefixes) for argument in sys.argv[1:])
