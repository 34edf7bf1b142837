"""Notifications from a worker to its application."""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partial
from multiprocessing import Pipe
from multiprocessing.connection import Connection

import msgspec
import pytest

from embedq.errors import InvalidOption
from embedq.platform.pipes import send_frame
from embedq.workers.pools.worker_status import (
    BACKLOG,
    Notification,
    NotificationSender,
    PipeReader,
    WorkerEvents,
)
from tests.platforms import WINDOWS

PipeEnds = tuple[Connection, Connection]


@pytest.fixture
def pipe() -> Iterator[PipeEnds]:
    reader, writer = Pipe(duplex=False)
    yield reader, writer
    reader.close()
    writer.close()


def read(end: Connection) -> Notification:
    assert end.poll(20)
    data = end.recv_bytes()  # Windows keeps the length that precedes a message
    return msgspec.msgpack.decode(data[4:] if WINDOWS else data, type=Notification)


def test_an_event_is_passed_on_with_its_fields(pipe: PipeEnds) -> None:
    reader, writer = pipe
    sender = NotificationSender(writer)
    events = WorkerEvents(sender)
    events.hide = lambda text: text.replace("secret", "[hidden]")
    error = ValueError("a secret")
    events.emit("handler_failed", queue="q", attempt=2, error=error)
    events.emit("acked", queue="q")  # only counted
    events.emit("paused", queue="q")
    first, second = read(reader), read(reader)
    fields = {"queue": "q", "attempt": 2, "error": "a [hidden]"}
    assert (first.kind, first.text, first.fields) == ("event", "handler_failed", fields)
    assert second.text == "paused"
    sender.close(5)


def test_listeners_are_not_called_in_a_worker(pipe: PipeEnds) -> None:
    reader, writer = pipe
    sender = NotificationSender(writer)
    events = WorkerEvents(sender)
    off = events.on("dead", lambda _: pytest.fail("it was called here"))
    events.emit("dead", queue="q")
    assert read(reader).text == "dead"
    off()
    with pytest.raises(InvalidOption):
        events.on("ded", print)
    sender.close(5)


def test_full_pipe_drops_notifications_instead_of_blocking(pipe: PipeEnds) -> None:
    _, writer = pipe
    sender = NotificationSender(writer)
    for _ in range(3 * BACKLOG):
        sender.send(Notification("event", "paused", fields={"queue": "q" * 500}))
    sender.close(0.1)
    assert sender.dropped > BACKLOG


def test_sender_stops_when_the_application_exits(pipe: PipeEnds) -> None:
    reader, writer = pipe
    reader.close()
    sender = NotificationSender(writer)
    sender.send(Notification("ready"))
    sender._thread.join(60)
    assert not sender._thread.is_alive()
    sender.send(Notification("ready"))


def test_unencodable_notification_is_skipped(pipe: PipeEnds) -> None:
    reader, writer = pipe
    sender = NotificationSender(writer)
    sender.send(Notification("event", "paused", fields={"queue": "\ud800"}))
    sender.send(Notification("ready"))
    assert read(reader).kind == "ready"
    sender.close(5)


def test_full_backlog_drops_only_events(pipe: PipeEnds) -> None:
    reader, writer = pipe
    sender = NotificationSender(writer)
    for _ in range(3 * BACKLOG):
        sender.send(Notification("event", "paused", fields={"queue": "q" * 500}))
    sender.send(Notification("recycle"))
    while read(reader).kind != "recycle":
        pass
    sender.close(5)


def test_reader_does_not_wait_for_the_rest_of_a_message(pipe: PipeEnds) -> None:
    reader, writer = pipe
    send_frame(writer, msgspec.msgpack.encode(Notification("ready")))
    frame = reader.recv_bytes() if WINDOWS else os.read(reader.fileno(), 100)
    write = writer.send_bytes if WINDOWS else partial(os.write, writer.fileno())
    pipe_reader = PipeReader(reader)
    for byte in frame[:-1]:
        write(bytes([byte]))
        assert pipe_reader.notifications() == []
    write(frame[-1:] + frame)
    assert pipe_reader.notifications() == [Notification("ready")] * 2
