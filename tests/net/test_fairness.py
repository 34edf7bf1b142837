"""The work done for one client per loop iteration is bounded."""

from __future__ import annotations

import asyncio
import errno
import socket
import threading
from itertools import pairwise
from typing import Any, cast

import pytest

from embedq.net.stream import MAX_READ_BYTES, Stream
from tests.net.client import Client
from tests.net.lines import LinesSession
from tests.platforms import raised_descriptor_limit

#: Maximum frames in a connection's first reads, and in later ones.
FIRST, LATER = 512, 130


class Transport:
    """A fake transport and socket that records calls."""

    def __init__(self) -> None:
        self.done: list[str] = []
        self.family = socket.AF_INET

    def get_extra_info(self, name: str) -> object:
        return self if name == "socket" else ("127.0.0.1", 4711)

    def setsockopt(self, level: int, name: int, value: int) -> None:
        assert (level, name, value) == (socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
        self.done.append("acknowledged")

    def write(self, data: bytes) -> None:
        self.done.append("written")

    def write_eof(self) -> None:
        raise OSError(errno.ENOTCONN, "not connected")

    def abort(self) -> None:
        self.done.append("aborted")

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int) -> None:
        pass

    def is_closing(self) -> bool:
        return False


class Reader:
    """A stream handler that replies with `answer`, or only announces a reply if `later` is set."""

    def __init__(self, answer: bytes = b"", *, later: bool = False) -> None:
        self.answer = answer
        self.later = later
        self.transport = Transport()
        self.soon: list[Any] = []
        read_buffer = memoryview(bytearray(MAX_READ_BYTES))
        self.stream = Stream(
            self,
            now=lambda: 0.0,
            soon=self.soon.append,
            context=None,
            read_buffer=read_buffer,
            in_transit=set(),
        )
        self.stream.connection_made(cast("Any", self.transport))

    def on_connect(self) -> bool:
        return True

    def on_ready(self, name: str | None) -> None:
        pass

    def on_close(self, error: Exception | None) -> None:
        pass

    def on_data(self, data: bytes) -> bool:
        if self.answer and not self.later:
            self.stream.write(self.answer)
        return self.later

    def reads(self, frames: int = 0) -> int:
        """Simulate a full read and return its size."""
        size = len(self.stream.get_buffer(-1))
        self.stream.buffer_updated(size)
        self.stream.adjust_read_size(frames)
        return size


@pytest.mark.slow
def test_small_requests_are_read_in_bounded_batches(listen, broker, monkeypatch):
    frames_per_read: list[int] = []
    received = LinesSession.received

    def recording(session: LinesSession, data: bytes) -> None:
        before = session.frames
        received(session, data)
        frames_per_read.append(session.frames - before)

    monkeypatch.setattr(LinesSession, "received", recording)
    client = Client(listen())
    client.socket.sendall(b"PUT q x\n" * 4_000)
    assert all(client.line().startswith("STORED ") for _ in range(4_000))
    client.close()
    assert broker.queue("q").stats().stored == sum(frames_per_read) == 4_000
    assert max(frames_per_read) <= FIRST
    # The read size adapts after the first reads.
    assert max(frames_per_read[2:]) <= LATER


def test_read_size_grows_for_large_requests():
    reader = Reader()
    sizes = [reader.reads() for _ in range(10)]
    assert sizes == sorted(sizes)
    assert sizes[-1] == MAX_READ_BYTES


def test_read_size_shrinks_for_small_requests():
    reader = Reader()
    for _ in range(10):
        reader.reads()
    assert reader.reads(frames=MAX_READ_BYTES // 8) == MAX_READ_BYTES
    assert reader.reads() <= 8 * LATER


@pytest.mark.skipif(
    not hasattr(socket, "TCP_QUICKACK"), reason="only on systems with TCP_QUICKACK"
)
def test_tcp_ack_is_sent_immediately_if_no_reply_follows():
    silent, answering, putting = Reader(), Reader(b"yes"), Reader(b"yes", later=True)
    for reader in (silent, answering, putting):
        reader.stream.get_buffer(-1)
        reader.stream.buffer_updated(10)
        for flush in reader.soon:
            flush()
    assert silent.transport.done == ["acknowledged"]
    assert answering.transport.done == ["written"]  # the reply carries the ACK
    assert putting.transport.done == []
    putting.stream.write(putting.answer)
    putting.stream.flush()
    assert putting.transport.done == ["written"]


def test_failing_callback_does_not_skip_the_others(listen, caplog):
    network = listen().inner._network
    created: list[str] = []

    async def call() -> None:
        for name in ("one", "two"):
            network.soon(lambda: 1 // 0)
            network.soon(lambda name=name: created.append(name))
        assert created == []
        await asyncio.sleep(0)

    network.run(call())
    assert created == ["one", "two"]
    assert [record.exc_info[0] for record in caplog.records] == [ZeroDivisionError] * 2


def test_shutdown_after_a_client_reset_aborts_quietly():
    reader = Reader()
    reader.stream.shutdown_write()
    assert reader.transport.done == ["aborted"]


@raised_descriptor_limit()
def test_connection_burst_is_accepted_over_many_iterations(listen):
    burst = 120  # More than asyncio's default backlog of 100, and less than macOS's limit of 128.
    listener = listen()
    network, free = listener.inner._network, threading.Event()
    accepted = [0]

    def count() -> None:
        accepted.append(listener.stats.accepted)
        if accepted[-1] < burst:
            network.loop.call_soon(count)

    network.post(lambda: free.wait(60))
    network.post(count)
    clients = []
    try:
        for _ in range(burst):
            clients.append(socket.create_connection(listener.address, 30))  # noqa: PERF401
    finally:
        free.set()
    clients[-1].sendall(b"PUT q x\n")
    assert clients[-1].recv(100).startswith(b"STORED ")
    assert listener.stats.accepted == burst
    assert max(later - earlier for earlier, later in pairwise(accepted)) <= 4
    for client in clients:
        client.close()


def test_closed_stream_ignores_further_events():
    reader = Reader()
    reader.stream.connection_lost(None)
    reader.stream.data_received(b"late")
    assert not reader.stream.eof_received()
    reader.stream.resume_writing()
    reader.stream.close()
    assert reader.transport.done == []
