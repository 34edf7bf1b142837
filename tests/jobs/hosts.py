"""Host and worker processes for the job tests."""

import subprocess
import sys
from contextlib import contextmanager

from tests import processes

WORKER = """
import threading, embedq
broker = embedq.Broker("q.db")
job = broker.job(lambda: threading.Event().wait(), name="hold", concurrency=1)
broker.start()
job.enqueue()
broker.wait_until_served()
print("ready", flush=True)
input()
"""


@contextmanager
def host(path):
    """Run a host that puts one plain message and has no consumers."""
    program = (
        "import embedq, sys\n"
        "with embedq.Broker(sys.argv[1]) as broker:\n"
        "    broker.queue('plain').put(b'x')\n"
        "    print('ready', flush=True)\n"
        "    sys.stdin.read()"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    command = [sys.executable, "-c", program, path]
    with subprocess.Popen(command, cwd=path.parent, **pipes) as process:
        processes.lines_until(process, "ready")
        yield process


@contextmanager
def worker_process(path):
    """Run a worker that is busy with the job "hold" until it is killed."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    command = [sys.executable, "-c", WORKER]
    with subprocess.Popen(command, cwd=path.parent, **pipes) as process:
        try:
            processes.lines_until(process, "ready")
            yield process
        finally:
            processes.kill(process)
