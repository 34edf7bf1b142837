"""Hosts and clients that run out of file descriptors."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from embedq import Broker
from embedq.ipc.runtime_dir import find_host
from tests.descriptor_limit import DESCRIPTOR_PRELUDE
from tests.ipc.peer import Peer
from tests.platforms import needs
from tests.processes import TIMEOUT_S, kill, line_of

PROGRAM = (
    DESCRIPTOR_PRELUDE
    + """
import sys
from embedq import Broker, EmbedqError

def outcome(call):
    try:
        return str(call())
    except (EmbedqError, OSError) as error:
        return f"{type(error).__name__}: {error}".replace(chr(10), " ")

def say(*words):
    print(*words, flush=True)
"""
)

HOST = (
    PROGRAM
    + """
broker = Broker(sys.argv[1])
queue = broker.queue("q")
queue.put(b"1")
broker.wait_until_served()
taken = exhaust_descriptors()
broker.backend.store._readers.drop_idle()
taken += exhaust_descriptors()
say("full")
say(outcome(lambda: len(queue.peek(10))))
say(outcome(lambda: queue.put(b"2").seq))
sys.stdin.readline()
for each in taken:
    os.close(each)
say(outcome(lambda: len(queue.peek(10))))
sys.stdin.readline()
broker.stop()
"""
)

OPENING = (
    PROGRAM
    + """
for spare in range(30):
    taken = exhaust_descriptors()
    for each in taken[:spare]:
        os.close(each)
    broker = Broker(sys.argv[1], role=sys.argv[2])
    outcome(lambda: broker.queue("q").put(b"x"))
    outcome(broker.stop)
    for each in taken[spare:]:
        os.close(each)
broker = Broker(sys.argv[1], role=sys.argv[2])
say(outcome(lambda: broker.queue("q").put(b"x").seq > 0))
broker.stop()
"""
)


EXHAUSTED_HOST = (
    PROGRAM
    + """
import logging
from embedq.storage.disk import descriptors

logging.basicConfig(stream=sys.stdout, format="%(message)s")
broker = Broker(sys.argv[1])
broker.wait_until_served()
say("serving")
sys.stdin.readline()
if sys.argv[2] == "after the check":
    descriptors.are_free = lambda count: True
with descriptors._lock:  # a check would return some descriptors later
    taken = exhaust_descriptors()
say("full")
sys.stdin.readline()
for each in taken:
    os.close(each)
sys.stdin.readline()
broker.stop()
"""
)


@contextmanager
def started(program: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-c", program, *arguments]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            kill(process)


@pytest.mark.slow
def test_host_survives_descriptor_exhaustion_and_accepts_clients_again(tmp_path: Path) -> None:
    path = tmp_path / "q.db"
    with started(HOST, str(path)) as host:
        assert host.stdin is not None
        assert line_of(host) == "full\n"
        assert line_of(host).startswith("StoreBusy: ")
        assert line_of(host) == "2\n"
        host.stdin.write("go on\n")
        host.stdin.flush()
        assert line_of(host) == "2\n", "the store has stopped"
        client = Broker(path, role="client")
        assert client.queue("q").put(b"3").seq == 3
        client.stop()
        host.stdin.write("end\n")
        host.stdin.flush()
        assert host.wait(60) == 0


@pytest.mark.slow
@needs("Unix sockets")
@pytest.mark.parametrize("moment", ["after the check", "before the check"])
def test_client_that_connects_to_a_host_without_descriptors_waits(
    tmp_path: Path, moment: str
) -> None:
    path = tmp_path / "q.db"
    with started(EXHAUSTED_HOST, str(path), moment) as host:
        assert line_of(host) == "serving\n"
        with Broker(path, role="client") as client:
            queue = client.queue("q")
            queue.put(b"before")
            print(file=host.stdin, flush=True)
            assert line_of(host) == "full\n"
            with Peer(find_host(path).endpoint) as newcomer:
                assert "not accepting connections" in line_of(host)
                queue.put(b"meanwhile")
                print(file=host.stdin, flush=True)
                newcomer.hello()
            assert client.backend.handshakes == 1
        print(file=host.stdin, flush=True)
        assert host.wait(TIMEOUT_S) == 0


@pytest.mark.parametrize("role", ["host", "client"])
@pytest.mark.slow
def test_opening_with_few_free_descriptors_does_not_abort_the_process(
    tmp_path: Path, role: str
) -> None:
    path = str(tmp_path / "q.db")
    with Broker(path) as broker:
        broker.queue("q").stats()
        if role == "host":
            broker.stop()
        with started(OPENING, path, role) as process:
            stdout, stderr = process.communicate(timeout=60)
    assert (process.returncode, stdout) == (0, "True\n"), stderr
    assert "Traceback" not in stderr
