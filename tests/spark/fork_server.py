"""Starts Spark's Python workers by forking a process that has already imported their modules.

Spark runs `python -m MODULE` for each streaming query and for each kind of worker, and the imports
take far longer than the work of a test. Linux only.

A worker with FRESH_EMBEDQ=1 in its environment imports embedq itself, from its own PYTHONPATH.
"""

from __future__ import annotations

import fcntl
import gc
import importlib
import marshal
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

_PRELOADED = (
    "pandas",
    "pyarrow.compute",
    "pyspark.worker",
    "pyspark.sql.streaming.python_streaming_source_runner",
    "pyspark.sql.worker.write_into_data_source",
    "embedq.ipc.client.admin",
    "embedq.spark.datasource.provider",
    "embedq.spark.datasource.streaming",
    "embedq.spark.datasource.writer",
)
_ENVIRONMENT = {
    "PYTHONHASHSEED": "0",  # as Spark sets it for every worker
    # A process must have no other threads when it forks.
    "OPENBLAS_NUM_THREADS": "1",
    "JE_ARROW_MALLOC_CONF": "background_thread:false",
}
#: Passes its standard streams, arguments and environment, and runs for as long as the worker.
_CLIENT = """\
import _socket, marshal, os, struct, sys
server = _socket.socket(_socket.AF_UNIX)
server.connect({address!r})
server.sendmsg([b"."], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, struct.pack("3i", 0, 1, 2))])
server.sendall(marshal.dumps((sys.argv[2:], dict(os.environ), os.getcwd())))
server.recv(1)
"""


@contextmanager
def running() -> Iterator[list[str]]:
    """Start a server, and yield a command that replaces `python` in `python -m MODULE`."""
    # The path of a socket must be shorter than those of pytest's directories can be.
    with TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as listener:
        address, client = f"{folder}/socket", Path(folder, "client.py")
        client.write_text(_CLIENT.format(address=address))
        listener.bind(address)
        listener.listen()
        with subprocess.Popen(
            [sys.executable, "-Pu", __file__, str(listener.fileno())],
            stdin=subprocess.PIPE,
            pass_fds=[listener.fileno()],
            env={**os.environ, **_ENVIRONMENT},
        ) as server:
            listener.close()
            try:
                yield [sys.executable, "-IS", str(client)]
            finally:
                server.terminate()


def _terminate_when_closed(client: socket.socket) -> None:
    """Have the kernel send SIGTERM to this process when Spark terminates the client."""
    fcntl.fcntl(client, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(client, fcntl.F_SETSIG, signal.SIGTERM)
    fcntl.fcntl(client, fcntl.F_SETFL, os.O_ASYNC)
    if select.select([client], [], [], 0)[0]:  # it is already closed
        sys.exit()


def _serve(listener: socket.socket) -> socket.socket:
    """Fork for each client until the end of standard input. Returns only in a child."""
    for name in _PRELOADED:
        importlib.import_module(name)
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with listener:
        while sys.stdin not in select.select([sys.stdin, listener], [], [])[0]:
            client, _ = listener.accept()
            if os.fork() == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return client
            client.close()
    sys.exit()


def _run_worker(client: socket.socket) -> None:
    """Run the client's module as if the client had started it."""
    for number, descriptor in enumerate(socket.recv_fds(client, 1, 3)[1]):
        os.dup2(descriptor, number)
        os.close(descriptor)
    with client.makefile("rb") as request:
        sys.argv, environment, directory = marshal.load(request)
    _terminate_when_closed(client)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    first = [] if environment.get("PYTHONSAFEPATH") else [directory]
    sys.path[:0] = [*first, *filter(None, environment["PYTHONPATH"].split(os.pathsep))]
    if environment.get("FRESH_EMBEDQ"):
        for name in [name for name in sys.modules if name.partition(".")[0] == "embedq"]:
            del sys.modules[name]
    sys.modules.pop(sys.argv[0], None)
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _run_worker(_serve(socket.socket(fileno=int(sys.argv[1]))))
