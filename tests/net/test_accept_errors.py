"""Running out of descriptors is logged once, and accepting resumes when some are free."""

from __future__ import annotations

import errno
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from embedq.net.listener import Listener
from embedq.net.network import LOG_INTERVAL_S
from tests.descriptor_limit import DESCRIPTOR_PRELUDE
from tests.platforms import needs
from tests.processes import kill, line_of

PROGRAM = (
    DESCRIPTOR_PRELUDE
    + """
import asyncio, sys, time
from collections import Counter
from embedq import Broker

def until(true):
    while not true():
        time.sleep(0.01)  # the test has a timeout

asyncio.constants.ACCEPT_RETRY_DELAY = 0.01
broker = Broker(":memory:")  # no IPC server, which would log its own errors
broker.queue("q")
broker.start()
listeners = [broker.listen("sspq://127.0.0.1:0?queue=q") for _ in range(2)]
tried = Counter()
loop = broker._listeners._network.loop
before = loop.get_exception_handler() or type(loop).default_exception_handler

def count(loop, context):
    if "socket" in context:
        tried[context["socket"].fileno()] += 1
    before(loop, context)

loop.set_exception_handler(count)
taken = exhaust_descriptors()
print(*(each.url for each in listeners), flush=True)
until(lambda: len(tried) == 2 and min(tried.values()) > 5)
if sys.argv[1] == "resumes":
    for each in taken:
        os.close(each)
    until(lambda: all(each.stats.accepted for each in listeners))
else:  # One listener must not accept with a descriptor that the other has closed.
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
    for each in listeners:  # A stopping :memory: broker would not try to accept the clients.
        each.close()
broker.stop()
"""
)


@contextmanager
def exhausted_host(end: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-c", PROGRAM, end]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            kill(process)


@pytest.mark.parametrize("end", ["resumes", "stops"])
@pytest.mark.slow
@needs("resource limits")
def test_descriptor_exhaustion_is_logged_once_per_listener(end):
    with exhausted_host(end) as process, ExitStack() as clients:
        urls = line_of(process).split()
        for url in urls:
            port = int(url.partition("?")[0].rpartition(":")[2])
            clients.enter_context(socket.create_connection(("127.0.0.1", port)))
        _, stderr = process.communicate(timeout=60)
    assert process.returncode == 0, stderr
    lines = stderr.splitlines()
    if end == "stops":  # the clients that were never accepted may have sent messages
        for _ in urls:
            assert "stopped before it had read all input" in lines.pop(), stderr
    assert len(lines) == len(urls), stderr
    for url in urls:
        (line,) = [line for line in lines if line.startswith(url)]
        assert "Too many open files" in line
        assert "(`ulimit -n`, LimitNOFILE=)" in line


@pytest.fixture
def listener(listen) -> Listener:
    inner = listen().inner
    assert inner is not None
    return inner


def fail(listener: Listener, **context: object) -> None:
    """Call the loop's exception handler."""
    network = listener._network

    async def call() -> None:
        network.loop.call_exception_handler({"message": "it failed", **context})

    network.run(call())


def fail_accept(listener: Listener, error_number: int = errno.EMFILE) -> None:
    sock = listener._site._acceptor._bound[0]
    fail(listener, exception=OSError(error_number, os.strerror(error_number)), socket=sock)


def test_warning_is_repeated_after_the_log_interval(listener, clock, caplog):
    for _ in range(3):
        fail_accept(listener)
        clock.advance(LOG_INTERVAL_S / 2 - 1)
    assert len(caplog.records) == 1
    clock.advance(10)
    fail_accept(listener)
    assert len(caplog.records) == 2
    assert {record.levelname for record in caplog.records} == {"WARNING"}


@pytest.mark.parametrize(
    ("error_number", "hint"), [(errno.ENFILE, "fs.file-max"), (errno.ENOMEM, "memory")]
)
def test_warning_names_the_exhausted_resource(listener, caplog, error_number, hint):
    fail_accept(listener, error_number)
    (record,) = caplog.records
    assert os.strerror(error_number) in record.message
    assert hint in record.message


def test_other_errors_go_to_the_default_handler(listener, caplog, loop_errors):
    fail(listener, exception=ValueError("of a callback"))
    fail_accept(listener, errno.EPERM)
    with socket.socket() as foreign:
        fail(listener, exception=OSError(errno.EMFILE, "of another"), socket=foreign)
    fail(listener)
    assert [record.name for record in caplog.records] == ["asyncio"] * 4
    assert "of a callback" in caplog.text
    assert len(loop_errors) == 4
    loop_errors.clear()
