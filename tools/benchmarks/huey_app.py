"""The application that huey's consumer imports. It uses the working directory."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module

huey = import_module("huey").SqliteHuey(filename="huey.db", fsync=True, timeout=60)


def handle(body: bytes) -> None:
    """Do nothing. huey stores no result for None."""


enqueue = huey.task()(handle)


@contextmanager
def consumer() -> Iterator[None]:
    """Run huey's consumer with two worker processes."""
    command = [sys.executable, "-m", "huey.bin.huey_consumer", f"{__name__}.huey"]
    options = ["--workers=2", "--worker-type=process", "--quiet", "--no-periodic"]
    with subprocess.Popen([*command, *options], start_new_session=True) as process:
        try:
            yield
        finally:
            os.killpg(process.pid, signal.SIGKILL)
