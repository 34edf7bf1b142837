"""Limits, join and queue deletion in separate processes, with SIGKILL and failover."""

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from time import monotonic, sleep

import pytest

from tests.platforms import needs
from tests.processes import PYTHONPATH, TIMEOUT_S, kill, line_of

pytestmark = [pytest.mark.slow, needs("flock")]

APPLICATION = """
import asyncio, fcntl, json, os, sys, time
import embedq

broker = embedq.Broker(os.environ["LOCATION"], durability="normal")
queue = broker.queue("work")

def handle(name: str, delivery: embedq.Delivery) -> None:
    with open(name[0] + ".slot", "w") as slot:
        try:
            fcntl.flock(slot, fcntl.LOCK_EX | fcntl.LOCK_NB)
            alone = True
        except BlockingIOError:
            alone = False
        with open("starts", "a") as log:
            log.write(json.dumps([name, delivery.attempt, os.getpid(), alone]) + "\\n")
        while name[0] == "a" and not os.path.exists("go"):
            time.sleep(0.02)

def put(names, **options):
    for name in names.split():
        queue.put(name, headers={"limit-key": name[0]}, **options)

if options := json.loads(os.environ["OPTIONS"]):
    handle = queue.consumer(**options)(handle)

def main():
    with broker:
        for line in sys.stdin:
            try:
                result = eval(line)
            except Exception as error:
                result = f"{type(error).__name__}: {error}"
            print(json.dumps(result, default=str), flush=True)
"""


class Application(subprocess.Popen):
    """Evaluates one expression per line."""

    def send(self, expression):
        print(expression, file=self.stdin, flush=True)

    def result(self):
        return json.loads(line_of(self))

    def __call__(self, expression):
        self.send(expression)
        return self.result()


@pytest.fixture
def start(tmp_path):
    (tmp_path / "application.py").write_text(APPLICATION)
    with ExitStack() as stack:

        def start(location="q.db", **options):
            env = {**os.environ, "PYTHONPATH": PYTHONPATH}
            process = Application(
                [sys.executable, "-c", "import application; application.main()"],
                cwd=tmp_path,
                env={**env, "OPTIONS": json.dumps(options), "LOCATION": str(location)},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                start_new_session=True,
            )
            stack.enter_context(process)
            stack.callback(kill, process)
            assert process("1") == 1
            return process

        yield start


@pytest.fixture
def starts(tmp_path):
    """Wait for a number of handler calls, and return (name, attempt, pid, alone) for all."""
    log = tmp_path / "starts"
    log.touch()

    def starts(count):
        deadline = monotonic() + TIMEOUT_S
        while len(lines := log.read_text().splitlines()) < count:
            assert monotonic() < deadline, lines
            sleep(0.02)
        return [json.loads(line) for line in lines]

    return starts


def test_concurrency_limit_survives_killed_hosts_and_workers(start, starts, tmp_path):
    host = start()
    first = start(concurrency_per_key=1, concurrency=2, pool="process")
    host("put('a1 a2 b1')")
    worker = min(starts(2))[2]
    second = start(concurrency_per_key=1, concurrency=2)
    host("put('a3', priority=9)")
    second.send("queue.join()")
    kill(host)
    assert first("put('b2')") is None
    assert sorted(call[0] for call in starts(3)) == ["a1", "b1", "b2"]
    os.kill(worker, signal.SIGKILL)
    assert starts(4)[3][:2] == ["a1", 2]
    (tmp_path / "go").touch()
    assert second.result() is None
    assert [call[:2] for call in starts(0)[4:]] == [["a3", 1], ["a2", 1]]
    assert all(call[3] for call in starts(0))


def test_new_key_has_the_next_turn_after_a_failover(start, starts, tmp_path, location):
    host = start(location=location)
    worker = start(location=location, fair=True, key_header="limit-key")
    host("put('a ' * 20 + 'b ' * 20)")
    starts(1)
    kill(host)
    assert worker("put('c')") is None
    (tmp_path / "go").touch()
    keys = [call[0] for call in starts(41)]
    assert "c" in keys[:4]
    assert sorted(keys) == ["a"] * 20 + ["b"] * 20 + ["c"]


def test_rate_is_shared_and_survives_a_failover(start, starts):
    host = start()
    first, _ = start(rate_per_key="40/h"), start(rate_per_key="40/h", concurrency=2)
    host("put('b ' * 100)")
    starts(40)
    kill(host)
    assert first("put('c')") is None
    assert [call[0] for call in starts(41)] == ["b"] * 40 + ["c"]
    assert "60 waiting" in first("asyncio.run(queue.ajoin(0.05))")


def test_timer_delivers_rate_limited_messages(start, starts):
    host = start(rate="2/20ms")
    host("put('b ' * 10)")
    assert host("broker.join()") is None
    assert [call[1] for call in starts(0)] == [1] * 10


def test_cached_handle_does_not_reach_another_queue(start):
    host, client = start(), start()
    client("put('b')")
    assert host("queue.delete()") == 1
    assert host("broker.queue('other').stats().stored") == 0
    kill(host)
    assert client("put('c')") is None
    stored = client("{each.name: each.stored for each in broker.stats().queues}")
    assert stored == {"other": 0, "work": 1}
