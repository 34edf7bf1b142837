"""Start Python programs by forking an interpreter that has already imported embedq.

The imports cost more than most test programs do. A launched program is a real process in its own
session, runs as `__main__`, and exits or is killed like any other. It is not a child of the
caller: a monitor process waits for it and reports its pid and exit code.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import json
import os
import runpy
import signal
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import IO, Self

from tests.platforms import WINDOWS
from tests.processes import PYTHONPATH, TIMEOUT_S, kill

ROOT = Path(__file__).parents[3]

#: Modules that a broker imports on first use.
BROKER_MODULES = (
    "embedq.app.batches",
    "embedq.app.broker",
    "embedq.app.running.process_reporter",
    "embedq.broker.host",
    "embedq.broker.redaction.redactor",
    "embedq.ipc.client.engine",
    "embedq.ipc.host.progress_recovery",
    "embedq.ipc.client.dealer",
    "embedq.ipc.host.router",
    "embedq.ipc.host.server",
    "embedq.jobs.registry",
    "embedq.jobs.inspection.actions",
    "embedq.jobs.inspection.search",
    "embedq.jobs.running.dispatch",
    "embedq.jobs.running.enclosure",
    "embedq.workers.manager",
    "embedq.workers.pools.process_pool",
    "tomllib",
)
_NUMBER = struct.Struct("i")
_lock = threading.Lock()


class Program:
    """A launched program, with part of the interface of `subprocess.Popen`.

    `args` is a script or "-m" and a module, followed by the arguments. `env` is added to the
    caller's environment, and `output` receives both output streams. Leaving
    the `with` block kills the program's process group.
    """

    def __init__(
        self,
        args: Sequence[object],
        *,
        cwd: Path = ROOT,
        env: Mapping[str, str] | None = None,
        output: IO[bytes] | None = None,
    ) -> None:
        self.args = [str(arg) for arg in args]
        self.returncode: int | None = None
        self._monitor, theirs = socket.socketpair()
        with theirs, _lock:
            streams = (1, 2) if output is None else (output.fileno(),) * 2
            socket.send_fds(_server()[1], [b"."], [theirs.fileno(), *streams])
        request = [self.args, str(cwd), {**os.environ, **(env or {})}]
        self._monitor.sendall(json.dumps(request).encode() + b"\n")
        self.pid = self._receive(TIMEOUT_S)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(ProcessLookupError, PermissionError):  # macOS refuses a group of zombies
            os.killpg(self.pid, signal.SIGKILL)
        with self._monitor:
            self.wait()

    def _receive(self, timeout: float) -> int:
        self._monitor.settimeout(timeout)
        return _NUMBER.unpack(self._monitor.recv(_NUMBER.size))[0]

    def wait(self, timeout: float = TIMEOUT_S) -> int:
        if self.returncode is None:
            try:
                self.returncode = self._receive(timeout)
            except (TimeoutError, BlockingIOError):
                raise subprocess.TimeoutExpired(self.args, timeout) from None
        return self.returncode

    def poll(self) -> int | None:
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)


class _Subprocess(subprocess.Popen):
    """Replaces `Program` on systems without fork."""

    def __init__(self, args, *, cwd=ROOT, env=None, output=None):
        super().__init__(
            [sys.executable, "-P", *map(str, args)],
            cwd=cwd,
            env={**os.environ, "PYTHONPATH": PYTHONPATH, **(env or {})},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )

    def __exit__(self, *_):
        kill(self)
        self.wait()

    def wait(self, timeout=TIMEOUT_S):
        return super().wait(timeout)


if WINDOWS:
    Program = _Subprocess


def run(args: Sequence[object], *, timeout: float = TIMEOUT_S, **options: object) -> int:
    """Run a program and return its exit code. `options` are passed to `Program`."""
    with Program(args, **options) as program:
        return program.wait(timeout)


@cache
def _server() -> tuple[subprocess.Popen[bytes], socket.socket]:
    ours, theirs = socket.socketpair()
    with theirs:
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", __name__],
            stdin=theirs,
            env={**os.environ, "PYTHONPATH": PYTHONPATH},
        )
    return process, ours


@atexit.register
def stop() -> None:
    """Stop the shared interpreter, if it is running. The next program starts another one."""
    if _server.cache_info().currsize:
        process, requests = _server()
        _server.cache_clear()
        with requests:
            requests.shutdown(socket.SHUT_WR)  # also effective if a forked child has a copy
        process.wait(TIMEOUT_S)


def preload(modules: Sequence[str]) -> None:
    """Import modules once, instead of in each child that is forked afterwards."""
    for name in modules:
        importlib.import_module(name)
    gc.freeze()  # a collection in a child would copy every page


def _serve() -> list[int]:
    """Fork a monitor for each request. Returns only in a monitor, with the descriptors."""
    preload(BROKER_MODULES)
    with socket.socket(fileno=os.dup(0)) as requests:
        with Path(os.devnull).open("rb") as empty:
            os.dup2(empty.fileno(), 0)
        while descriptors := socket.recv_fds(requests, 1, 3)[1]:
            if os.fork() == 0:
                return descriptors
            for descriptor in descriptors:
                os.close(descriptor)
            os.waitpid(-1, os.WNOHANG)
    with suppress(ChildProcessError):
        while True:
            os.wait()
    sys.exit()


def _main() -> None:
    connection, *streams = _serve()
    for target, stream in enumerate(streams, 1):
        os.dup2(stream, target)
        os.close(stream)
    with socket.socket(fileno=connection) as caller:
        with caller.makefile() as lines:
            args, cwd, env = json.loads(lines.readline())
        if pid := os.fork():
            with suppress(OSError):
                caller.sendall(_NUMBER.pack(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])))
            os._exit(0)
        os.setsid()
        caller.sendall(_NUMBER.pack(os.getpid()))
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    if args[0] == "-m":
        sys.argv = args[1:]
        runpy.run_module(args[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = args
        runpy.run_path(args[0], run_name="__main__")


if __name__ == "__main__":
    _main()
