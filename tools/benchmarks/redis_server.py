"""A private Redis server on loopback that syncs each write before it responds."""

import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

from benchmarks.measure import wait_until

ADDRESS = "127.0.0.1"


@contextmanager
def redis_client(folder: Path) -> Iterator[Any]:
    """Start a server that keeps its data in `folder`, and yield a client of it."""
    library = import_module("redis")
    program = shutil.which("redis-server")
    if program is None:
        raise SystemExit("redis-server was not found; install Redis, or select other cases")
    with socket.create_server((ADDRESS, 0)) as unused:
        port = unused.getsockname()[1]
    command = [program, "--bind", ADDRESS, "--port", str(port), "--loglevel", "warning"]
    command += ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
    log = folder / "redis.log"
    with (
        log.open("wb") as output,
        subprocess.Popen(command, cwd=folder, stdout=output) as server,
        closing(library.Redis(ADDRESS, port)) as client,
    ):

        def is_ready() -> bool:
            if server.poll() is not None:
                text = log.read_text(encoding="utf-8")
                raise RuntimeError(f"redis-server has exited; correct the error below\n{text}")
            try:
                return bool(client.ping())
            except library.ConnectionError:
                return False

        try:
            wait_until(is_ready)
            yield client
        finally:
            server.kill()
