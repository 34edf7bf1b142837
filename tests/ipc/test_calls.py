"""RPC execution and event forwarding on the host."""

from __future__ import annotations

import logging
import threading

import msgspec
import pytest

from embedq.errors import QueueNotFound
from embedq.ipc import protocol
from embedq.ipc.host.session import BACKPRESSURE_FRAMES
from embedq.ipc.rpc import OnProgress
from tests.ipc.conftest import Served
from tests.ipc.peer import Peer, eventually

GATE = threading.Event()


def echo(args: bytes, _: OnProgress) -> bytes:
    return args


def counting(args: bytes, progress: OnProgress) -> bytes:
    (most,) = msgspec.msgpack.decode(args, type=tuple[int])
    for done in range(1, most + 1):
        progress(done, most)
    return msgspec.msgpack.encode("counted")


def failing(_: bytes, __: OnProgress) -> bytes:
    raise QueueNotFound("there is no queue 'x'", hint="schedule_lease_check", queue="x")


def waiting(_: bytes, __: OnProgress) -> bytes:
    assert GATE.wait(20)
    return msgspec.msgpack.encode(None)


class Reading:
    """A serialized handler that records its peak concurrency."""

    serialized = True

    def __init__(self) -> None:
        self.begun = threading.Semaphore(0)
        self.at_work: list[int] = []
        self.most = 0

    def __call__(self, args: bytes, progress: OnProgress) -> bytes:
        self.at_work.append(1)
        self.most = max(self.most, len(self.at_work))
        self.begun.release()
        try:
            return waiting(args, progress)
        finally:
            self.at_work.pop()


VERBS = {"echo": echo, "counting": counting, "failing": failing, "waiting": waiting}


@pytest.fixture
def called(unstarted: Served) -> Served:
    GATE.clear()
    unstarted.start(handlers=VERBS)
    unstarted.stack.callback(GATE.set)
    return unstarted


def call(peer: Peer, verb: str, *args: object) -> protocol.AnyResponse:
    raw = msgspec.Raw(msgspec.msgpack.encode(args))
    return peer.ask(lambda n: protocol.Call(n, verb, raw))


def test_call_returns_the_handler_result(called: Served) -> None:
    answer = call(called.peer(), "echo", "a", 1, [b"x"])
    assert isinstance(answer, protocol.CallResult)
    assert msgspec.msgpack.decode(answer.value) == ["a", 1, [b"x"]]


def test_progress_precedes_the_result(called: Served) -> None:
    peer = called.peer()
    answer = call(peer, "counting", 5)
    assert isinstance(answer, protocol.CallResult)
    told = [each for each in peer.inbox if isinstance(each, protocol.CallProgress)]
    assert [(each.done, each.total) for each in told] == [(n, 5) for n in range(1, 6)]


def test_error_keeps_its_code_and_details(called: Served) -> None:
    answer = call(called.peer(), "failing")
    assert isinstance(answer, protocol.ErrorResponse)
    assert (answer.code, answer.hint) == ("queue_not_found", "schedule_lease_check")
    assert answer.details == {"queue": "x"}


def test_invalid_call_does_not_end_the_session(called: Served) -> None:
    peer = called.peer()
    answer = call(peer, "no_such")
    assert isinstance(answer, protocol.ErrorResponse)
    assert "no_such" in answer.message
    bad = call(peer, "worker_died", "not", "these")
    assert isinstance(bad, protocol.ErrorResponse)
    assert isinstance(call(peer, "echo"), protocol.CallResult)


def test_slow_call_does_not_block_other_requests(called: Served) -> None:
    peer = called.peer()
    n = peer.n()
    peer.send(protocol.Call(n, "waiting", msgspec.Raw(b"\x90")))
    peer.put(called.q, b"a")
    assert isinstance(call(peer, "echo"), protocol.CallResult)
    GATE.set()
    assert isinstance(peer.answer_to(n), protocol.CallResult)


def test_resent_call_runs_once(called: Served) -> None:
    done = []

    def once(args: bytes, _: OnProgress) -> bytes:
        done.append(args)
        return args

    called.server._requests._calls._handlers = {"once": once}
    peer = called.peer()
    request = protocol.Call(peer.n(), "once", msgspec.Raw(b"\x90"))
    peer.send(request, request)
    first = peer.answer_to(request.n)
    peer.send(request)
    assert peer.answer_to(request.n) == first
    assert len(done) == 1


def test_only_subscribed_events_are_forwarded(called: Served) -> None:
    peer, other = called.peer(), called.peer()
    peer.send(protocol.Subscribe(["paused", "no such event", "resumed"]))
    call(peer, "echo")
    called.desk.pause(called.queue)
    told = peer.get(protocol.Event)
    assert (told.name, told.fields) == ("paused", {"queue": "orders"})
    assert abs(told.at - called.desk.clock.time()) < 5
    peer.send(protocol.Subscribe(["resumed"]))
    call(peer, "echo")
    called.desk.pause(called.queue)
    called.desk.pause(called.queue, paused=False)
    assert peer.get(protocol.Event).name == "resumed"
    call(other, "echo")
    assert not [each for each in other.inbox if isinstance(each, protocol.Event)]


def test_call_during_interpreter_shutdown_is_left_for_the_next_host(
    called: Served, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    peer = called.peer()
    with monkeypatch.context() as ending:
        # concurrent.futures sets this flag at interpreter shutdown.
        ending.setattr("concurrent.futures.thread._shutdown", True)
        n = peer.n()
        request = protocol.Call(n, "echo", msgspec.Raw(msgspec.msgpack.encode("x")))
        peer.send(request)
        assert not peer.receive(0.2)
    assert not [each for each in caplog.records if each.levelno >= logging.WARNING]
    peer.send(request)  # simulates the resend to the next host
    assert isinstance(peer.answer_to(n), protocol.CallResult)


def test_closing_a_session_removes_its_subscriptions(called: Served) -> None:
    peer = called.peer()
    peer.send(protocol.Subscribe(["paused"]))
    call(peer, "echo")
    assert "paused" in called.desk.events._listeners
    peer.bye()
    assert "paused" not in called.desk.events._listeners


def test_events_are_dropped_under_backpressure(without_heartbeats: None, called: Served) -> None:
    peer = called.peer(rcvhwm=1)
    peer.send(protocol.Subscribe(["redriven"]))
    call(peer, "echo")
    (session,) = called.server._sessions.by_token.values()
    large = "x" * 50_000

    def flood() -> bool:
        for _ in range(200):
            called.desk.events.emit("redriven", queue="q", count=1, by=large)
        assert called.desk.events.flush()
        return session.dropped_events > 0

    eventually(flood, 30)
    assert session.unsent_frames <= BACKPRESSURE_FRAMES + 1
    other = called.peer()
    assert isinstance(call(other, "echo"), protocol.CallResult)


def test_serialized_calls_run_one_at_a_time_without_blocking_others(
    unstarted: Served,
) -> None:
    GATE.clear()
    reading = Reading()
    unstarted.start(handlers={**VERBS, "reading": reading})
    unstarted.stack.callback(GATE.set)
    peers = [unstarted.peer() for _ in range(6)]
    numbers = [peer.n() for peer in peers]
    for peer, n in zip(peers, numbers, strict=True):
        peer.send(protocol.Call(n, "reading", msgspec.Raw(b"\x90")))
    assert reading.begun.acquire(timeout=20)
    for peer in peers:
        assert isinstance(call(peer, "echo"), protocol.CallResult)
    assert reading.most == 1
    GATE.set()
    for peer, n in zip(peers, numbers, strict=True):
        assert isinstance(peer.answer_to(n), protocol.CallResult)
    assert reading.most == 1


def test_call_after_executor_shutdown_is_left_for_the_next_host(
    called: Served, caplog: pytest.LogCaptureFixture
) -> None:
    peer = called.peer()
    # A pool thread does this when it notices interpreter shutdown.
    called.server._requests._calls._executor.shutdown(wait=False)
    n = peer.n()
    peer.send(protocol.Call(n, "echo", msgspec.Raw(b"\x90")))
    peer.put(called.q, b"answered later than a call would be")
    assert not [told for told in peer.inbox if getattr(told, "n", None) == n]
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]
