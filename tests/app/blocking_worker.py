"""A worker command whose job holds the GIL until it can read from standard input."""

import os
import subprocess
import sys
from contextlib import contextmanager

from tests.processes import kill, lines_until

SHOP = """
import ctypes, os, sys, time
from embedq import Broker, RetryPolicy
broker = Broker({options})

@broker.job(name="block", retry=RetryPolicy(max_attempts=1), pool={pool!r})
def block(action):
    if action == "fork" and os.fork() == 0:
        time.sleep(60)
        os._exit(0)
    print("blocked", flush=True)
    ctypes.PyDLL(None).read(0, ctypes.create_string_buffer(1), 1)  # holds the GIL

{extra}
"""
RUN = ["-m", "embedq", "run", "shop"]


@contextmanager
def command(path, folder, arguments=RUN, *, options="", pool=None, extra=""):
    (folder / "shop.py").write_text(SHOP.format(options=options, pool=pool, extra=extra))
    with subprocess.Popen(
        [sys.executable, *arguments],
        env={**os.environ, "EMBEDQ_PATH": str(path)},
        cwd=folder,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            process.banner = lines_until(process, "running")
            yield process
        finally:
            kill(process)
