"""A purge whose host is killed keeps its bound."""

import subprocess
import sys
from contextlib import ExitStack

import pytest

from embedq import Broker
from embedq.broker.maintenance.purge import PURGE_BATCH
from embedq.ipc.runtime_dir import find_host
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, line_of

pytestmark = pytest.mark.slow

COUNT = 3 * PURGE_BATCH
# Its purge stops after the first batch.
HOST = """
import sys, threading, embedq
from embedq.broker.maintenance import purge

def next_batch(engine, queue, after, upto, read=purge._next_batch):
    if after:
        print("stopped", flush=True)
        threading.Event().wait(600)
    return read(engine, queue, after, upto)

purge._next_batch = next_batch
with embedq.Broker(sys.argv[1], role="host") as broker:
    broker.queue("q").put_many(["old"] * int(sys.argv[2]))
    print("ready", flush=True)
    sys.stdin.read()
"""
# It puts during its purge, which advances its watermark.
CLIENT = """
import sys, embedq
with embedq.Broker(sys.argv[1], role="client") as broker:
    queue, new = broker.queue("q"), []

    def progress(done, total):
        if not new:
            new.extend(queue.put("new") for _ in range(2))
            print("put", flush=True)

    print(queue.purge(progress), flush=True)
"""


def test_purge_spares_later_messages_when_its_host_is_killed(path):
    def start(source):
        command, pipe = [sys.executable, "-c", source, path, str(COUNT)], subprocess.PIPE
        process = subprocess.Popen(command, cwd=path.parent, stdin=pipe, stdout=pipe, text=True)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        first = start(HOST)
        assert line_of(first) == "ready\n"
        wait_until(lambda: find_host(path))
        purging = start(CLIENT)
        assert (line_of(first), line_of(purging)) == ("stopped\n", "put\n")
        first.kill()
        first.wait(TIMEOUT_S)
        queue = stack.enter_context(Broker(path, role="host")).queue("q")
        count = int(line_of(purging))
        assert [each.body for each in queue.peek(COUNT)] == [b"new"] * 2
        assert count == COUNT
