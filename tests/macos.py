"""A pytest plugin that runs the platform-sensitive tests under an emulation of macOS.

Run `python3 tools/dev.py test --all -p tests.macos`. Paths on the command line replace the
selection. docs/internals/platforms.md describes what is emulated.
"""

import atexit
import errno
import fcntl
import os
import resource
import shutil
import socket
import sys
import tempfile
import termios
from pathlib import Path

import pytest
import zmq

from tests.startup import macos_emulation

#: The default soft limit of open files.
MAX_DESCRIPTORS = 256
#: TMPDIR has this form. /var is a link to /private/var.
EXAMPLE_TMPDIR = "/var/folders/36/tjdph2t965j8snz9_vkdnw0r0000gn/T/"
SO_NWRITE = 0x1024
#: The level and the option, on macOS and on Linux. Both results have the uid at the same offset.
LOCAL_PEERCRED = (0, 1)
SO_PEERCRED = (socket.SOL_SOCKET, 17)  # in an xdist worker, the emulation has removed the name

#: The files under tests/ that run by default, in about 45 s on two cores.
SELECTION = (
    "architecture/test_macos_emulation.py",
    "ipc/client/test_connection.py",
    "ipc/host/test_client_exit.py",
    "ipc/host/test_router.py",
    "ipc/host/test_socket_file.py",
    "ipc/test_liveness.py",
    "ipc/test_progress.py",
    "ipc/test_runtime_dir.py",
    "net/test_endpoints.py",
    "net/test_fairness.py",
    "net/test_recovery.py",
    "node/test_failover.py",
    "node/test_roles.py",
    "reliability/test_fork_engine.py",
    "storage/test_backup.py",
    "storage/test_data_directory.py",
    "storage/test_files.py",
    "storage/test_lockfile.py",
    "storage/test_space.py",
    "storage/test_sqlite_crash_reports.py",
    "storage/test_wal_readers.py",
    "telemetry/test_emitted_events.py",
    "transports/mmqp/test_closing.py",
    "workers/pools/test_process_environment.py",
)


def pytest_configure(config):
    if config.args_source is not pytest.Config.ArgsSource.ARGS:
        config.args = [str(config.rootpath / "tests" / each) for each in SELECTION]
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (MAX_DESCRIPTORS, hard))
    for name in ("bind", "connect"):
        _limit_ipc_paths(name)
    socket.socket.getsockopt = _getsockopt


def pytest_collection_modifyitems(config, items):
    """Deselect the tests that run system packages or a JVM, which the emulation cannot affect."""
    excluded = {each for each in items if {"system", "spark"} & _mark_names(each)}
    config.hook.pytest_deselected(items=list(excluded))
    items[:] = [each for each in items if each not in excluded]


def _mark_names(item):
    return {mark.name for mark in item.iter_markers()}


def _use_long_tmpdir():
    root = Path(tempfile.mkdtemp(prefix="embedq-", dir="/tmp"))
    # Registered early, so it runs after `multiprocessing` has removed its own folder.
    atexit.register(shutil.rmtree, root, ignore_errors=True)
    name = "T" * (len(EXAMPLE_TMPDIR) - len(f"{root}/var//"))
    (root / "private" / "var" / name).mkdir(parents=True, mode=0o700)
    (root / "var").symlink_to("private/var")
    os.environ["TMPDIR"] = f"{root}/var/{name}/"
    os.environ.pop("XDG_RUNTIME_DIR", None)
    tempfile.tempdir = None


def _getsockopt(sock, level, option, *size):
    """Add LOCAL_PEERCRED, and SO_NWRITE, which is 0 once the connection is over."""
    if sock.family == socket.AF_UNIX and (level, option) == LOCAL_PEERCRED:
        return socket.SocketType.getsockopt(sock, *SO_PEERCRED, *size)
    if (level, option) != (socket.SOL_SOCKET, SO_NWRITE):
        return socket.SocketType.getsockopt(sock, level, option, *size)
    count = int.from_bytes(fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    try:
        sock.getpeername()
    except OSError:
        return 0
    return count


def _limit_ipc_paths(name):
    """Apply the limit on socket paths to a method of ZeroMQ, which raises no audit event."""
    method = getattr(zmq.Socket, name)

    def checked(self, address):
        path = os.fsencode(address).partition(b"ipc://")[2]
        if len(path) > macos_emulation.MAX_SOCKET_PATH:
            raise zmq.ZMQError(errno.ENAMETOOLONG)
        return method(self, address)

    setattr(zmq.Socket, name, checked)


# embedq and the tests inspect the platform when they are imported, which is before any hook runs.
macos_emulation.install()
# For sitecustomize. Some tests remove the variables that start with EMBEDQ_.
os.environ["TESTS_EMULATE_MACOS"] = "1"
_use_long_tmpdir()
