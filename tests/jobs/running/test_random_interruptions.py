"""Random aborts and timeouts do not affect the other calls of a worker process.

EMBEDQ_TEST_LONG=1 runs 500 calls with each of three seeds.
"""

import functools
import http.client
import os
import random
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from embedq import StaleLease, current_job
from embedq.platform.processes import has_exited
from tests.jobs.deploy import declare_in_worker, deploy, folder
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow

CALLS, SEEDS = (500, 3) if os.environ.get("EMBEDQ_TEST_LONG") else (40, 1)
#: Where a call waits for its interruption. With "nowhere", the interruption races with its end.
STALLS = ["headers", "progress", "body", "subprocess", "nowhere"]
CONVERTER = "import os, sys, time\nwhile os.path.exists(sys.argv[1]): time.sleep(0.05)"


class Echo(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        with suppress(ConnectionError):
            super().handle()

    def do_GET(self):
        _, number, stall = self.path.split("/")
        headers = f"HTTP/1.1 200 OK\r\nContent-Length: {len(number)}\r\n\r\n"
        for name, text in [("headers", headers), ("body", number)]:
            if name == stall:  # The reply arrives late, when the client continues or disconnects.
                self.rfile.peek()
            self.wfile.write(text.encode())


@functools.cache
def connection(port):
    return http.client.HTTPConnection("127.0.0.1", port)


def fetch(port: int, number: int, stall: str) -> int:
    converter = subprocess.Popen([sys.executable, "-Sc", CONVERTER, folder() / "running"])
    (folder() / f"converter.{converter.pid}").touch()
    (folder() / f"started.{number}").touch()
    try:
        connection(port).request("GET", f"/{number}/{stall}")
        while stall == "progress":
            current_job().progress(0)
            time.sleep(0.01)
        reply = connection(port).getresponse().read()
    except (TimeoutError, StaleLease):  # embedq must end the converter
        raise
    except Exception:
        converter.kill()
        raise
    if stall != "subprocess":
        converter.kill()
    converter.wait()
    return int(reply)


def declare(broker):
    return broker.job(fetch, pool="process", concurrency=2, interruptible=True)


@pytest.fixture
def port(job_folder):
    (job_folder / "running").touch()
    with ThreadingHTTPServer(("127.0.0.1", 0), Echo) as server:
        thread = threading.Thread(target=server.serve_forever, args=[0.05])
        thread.start()
        yield server.server_port
        server.shutdown()
        thread.join()
    (job_folder / "running").unlink()


def abort_later(handle, number, delay_s):
    wait_until((folder() / f"started.{number}").exists)
    with suppress(TimeoutError):
        handle.result(delay_s)  # selects the moment of the abort
    handle.cancel(force=True)


def final_state(handle):
    wait_until(lambda: handle.status().state in {"succeeded", "failed", "cancelled"})
    return handle.status().state


@pytest.mark.parametrize("seed", range(SEEDS))
def test_other_calls_receive_their_own_replies(port, seed):
    rng = random.Random(seed)
    faults = [(kind, stall) for stall in STALLS for kind in ("abort", "timeout")]
    faults *= max(CALLS // 100, 1)
    interrupted = dict(zip(rng.sample(range(CALLS), len(faults)), faults, strict=True))
    broker, job = deploy(declare)
    handles, aborts = [], []
    with broker, ThreadPoolExecutor(2) as threads:
        for number in range(CALLS):
            kind, stall = interrupted.get(number, (None, "nowhere"))
            delay_s = rng.uniform(0.001, 0.01 if stall == "nowhere" else 0.3)
            options = {"timeout": delay_s, "max_attempts": 1} if kind == "timeout" else {}
            handles.append(job.using(**options).enqueue(port, number, stall))
            if kind == "abort":
                aborts.append(threads.submit(abort_later, handles[-1], number, delay_s))
        replies = {
            number: handle.result()
            for number, handle in enumerate(handles)
            if final_state(handle) == "succeeded"
        }
        for each in aborts:
            each.result(TIMEOUT_S)
        assert list(replies.values()) == list(replies)
        failed = set(range(CALLS)) - set(replies) - set(interrupted)
        assert not failed, f"{len(failed)} uninterrupted calls became dead letters"
        converters = [int(path.suffix[1:]) for path in folder().glob("converter.*")]
        wait_until(lambda: all(map(has_exited, converters)))


WORKER = declare_in_worker()
