"""Polling and subprocess helpers for the app and CLI tests."""

import asyncio
import os
import subprocess
import sys
import time
from pathlib import Path

from tests.processes import TIMEOUT_S, line_of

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


def _delays(condition, timeout):
    deadline = time.monotonic() + timeout
    delay = 0.002
    while not condition():
        assert time.monotonic() < deadline, f"condition not met within {timeout} s"
        yield delay
        delay = min(delay * 1.5, 0.05)


def wait_until(condition, timeout=TIMEOUT_S):
    for delay in _delays(condition, timeout):
        time.sleep(delay)


async def async_wait_until(condition, timeout=TIMEOUT_S):
    for delay in _delays(condition, timeout):
        await asyncio.sleep(delay)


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
