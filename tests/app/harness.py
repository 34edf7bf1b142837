"""Subprocess helpers for the app and CLI tests."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.polling import async_wait_until, wait_until  # noqa: F401 (tests import them from here)
from tests.processes import TIMEOUT_S, line_of  # noqa: F401

ROOT = Path(__file__).resolve().parents[2]
LONG = bool(os.environ.get("EMBEDQ_TEST_LONG"))

HOST = """
import sys
from embedq import Broker
broker = Broker(sys.argv[1], role="host")
broker.queue("orders")
broker.wait_until_served()
print("serving", flush=True)
sys.stdin.read()
"""
PUTTING_HOST = """
import sys, threading
from embedq import Broker
broker = Broker(sys.argv[1])
broker.queue("orders", int).put(0)
broker.wait_until_served()
print("serving", flush=True)
sys.stdin.read()
broker.stop()
"""
IDLE_HOST = """
import sys
from embedq import Broker
with Broker(sys.argv[1], role="host", durability="normal") as broker:
    broker.wait_until_served()
    print(flush=True)
    sys.stdin.read()
"""


def all_messages(queue):
    after = 0
    while messages := queue.peek(1000, after):
        yield from messages
        after = messages[-1].seq


def spawn(stack, code, *args, **options):
    """Run Python code in a subprocess that is killed when the ExitStack closes."""
    process = subprocess.Popen(
        [sys.executable, "-c", code, *map(str, args)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
        **options,
    )
    stack.callback(Hosts.end, process)
    return process


class Hosts:
    """Starts and kills host processes for one database."""

    def __init__(self, path, stack):
        self.path = path
        self.stack = stack

    def start(self):
        process = spawn(self.stack, HOST, self.path)
        assert line_of(process) == "serving\n"
        return process

    @staticmethod
    def end(process):
        process.kill()
        process.wait()
        for pipe in (process.stdin, process.stdout):
            if pipe is not None:
                pipe.close()


@contextmanager
def host_process(path: Path) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-c", PUTTING_HOST, str(path)]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    assert process.stdin is not None
    try:
        assert line_of(process) == "serving\n"
        yield process
    finally:
        process.kill()
        process.wait()
        process.stdout.close()
        process.stdin.close()
