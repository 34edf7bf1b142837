"""An exit without `stop()` waits for a Spark write, even if it cannot drain the consumers."""

import subprocess
import sys

from tests.processes import TIMEOUT_S

PROGRAM = """
import asyncio, threading
from embedq import Broker, current_job
from embedq.workers.pools.thread_pool import ThreadPool

broker, writing, checked = Broker("q.db"), threading.Event(), threading.Event()

def is_writing(pool):
    checked.set()
    return writing.is_set()

ThreadPool.is_writing = property(is_writing)

@broker.job
def load() -> None:
    writing.set()
    checked.wait()
    current_job().cancelled.wait()
    print("written", flush=True)
    writing.clear()

async def main():
    await broker.__aenter__()
    await load.aenqueue()
    await asyncio.to_thread(writing.wait)

asyncio.run(main())
"""


def test_exit_after_the_end_of_the_event_loop_waits_for_the_write(tmp_path):
    (script := tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, script]
    result = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT_S, check=True
    )
    assert (result.stdout, "Traceback" in result.stderr) == ("written\n", False), result.stderr
