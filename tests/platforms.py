"""Skips the tests that need a feature which this platform lacks."""

import ctypes
import sys
from contextlib import contextmanager

import pytest

LINUX = sys.platform == "linux"
MACOS = sys.platform == "darwin"
WINDOWS = sys.platform == "win32"
WINE = WINDOWS and hasattr(ctypes.WinDLL("ntdll"), "wine_get_version")

#: The features that macOS lacks too. Every other feature is missing only on Windows.
LINUX_FEATURES = {
    "/dev/shm",
    "/proc",
    "LD_PRELOAD",
    "SIGSEGV for a stack overflow",  # macOS can send SIGBUS
    "TCP_INFO",
    "a start method other than spawn by default",
    "file names that are bytes",
    "libstdc++",
    "network namespaces",
    "posix_fallocate",
    "seccomp",
    "the mount command",
}


def lacks(feature):
    """Return whether this platform lacks a POSIX feature, such as "fork", or one of Linux."""
    return not LINUX if feature in LINUX_FEATURES else WINDOWS


def needs(feature):
    """Return a mark that skips a test if this platform lacks `feature`."""
    return pytest.mark.skipif(lacks(feature), reason=f"only on systems with {feature}")


def wine_lacks(function):
    """Return a mark that skips a test under Wine, which does not implement `function`."""
    return pytest.mark.skipif(WINE, reason=f"only on systems with {function}, which Wine lacks")


def require(feature):
    """Like `needs`, for a fixture, or for a module before its imports."""
    __tracebackhide__ = True  # report the location of the caller
    if lacks(feature):
        pytest.skip(f"only on systems with {feature}", allow_module_level=True)


@contextmanager
def raised_descriptor_limit():
    """Allow at least 2,048 open files. The default soft limit of macOS is 256."""
    if WINDOWS:
        yield
        return
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(max(soft, 2048), hard), hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


windows_only = pytest.mark.skipif(not WINDOWS, reason="only on Windows")
#: Wine sends EOF before the reset, so the peer sees a graceful close.
needs_reset = wine_lacks("a TCP reset by SO_LINGER")
