"""An application that forks while a process pool starts, as a preloading web server does."""

import subprocess
import sys

import pytest

from tests.processes import TIMEOUT_S

PROGRAM = """
import os, sys, threading
from embedq import Broker

broker = Broker("app.db")


@broker.job(pool="process", concurrency=1)
def double(number: int) -> int:
    return 2 * number


def pipe_and_fork():
    '''Let the main thread fork after each pipe that the pool creates, unless the fork waits.'''
    ends = pipe()
    if threading.current_thread() is not threading.main_thread():
        requests.release()
        forked.acquire(timeout=0.2)
    return ends


if __name__ == "__main__":
    requests, forked = threading.Semaphore(0), threading.Semaphore(0)
    (reader, writer), pipe, os.pipe = os.pipe(), os.pipe, pipe_and_fork
    with broker:
        handle = double.enqueue(2)
        while handle.status().state != "succeeded":
            if requests.acquire(timeout=0.01):
                if not os.fork():
                    os.close(writer)
                    os.read(reader, 1)  # until the parent exits
                    os._exit(0)
                forked.release()
        print(handle.result())
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="only on POSIX, which has fork")
def test_forked_children_do_not_keep_a_pool_from_starting(tmp_path):
    (tmp_path / "app.py").write_text(PROGRAM)
    command = [sys.executable, "app.py"]
    output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=TIMEOUT_S)
    assert output == "4\n"
