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
from tests.ipc.conftest import Host
from tests.ipc.peer import Peer
from tests.polling import wait_until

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


class SerializedHandler:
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


HANDLERS = {"echo": echo, "counting": counting, "failing": failing, "waiting": waiting}


@pytest.fixture
def rpc_host(unstarted: Host) -> Host:
    GATE.clear()
    unstarted.start(handlers=HANDLERS)
    unstarted.stack.callback(GATE.set)
    return unstarted


def call(peer: Peer, method: str, *args: object) -> protocol.AnyResponse:
    raw = msgspec.Raw(msgspec.msgpack.encode(args))
    return peer.request(lambda n: protocol.Call(n, method, raw))


def test_call_returns_the_handler_result(rpc_host: Host) -> None:
    response = call(rpc_host.peer(), "echo", "a", 1, [b"x"])
    assert isinstance(response, protocol.CallResult)
    assert msgspec.msgpack.decode(response.value) == ["a", 1, [b"x"]]


def test_progress_precedes_the_result(rpc_host: Host) -> None:
    peer = rpc_host.peer()
    response = call(peer, "counting", 5)
    assert isinstance(response, protocol.CallResult)
    event = [each for each in peer.inbox if isinstance(each, protocol.CallProgress)]
    assert [(each.done, each.total) for each in event] == [(n, 5) for n in range(1, 6)]


def test_error_keeps_its_code_and_details(rpc_host: Host) -> None:
    response = call(rpc_host.peer(), "failing")
    assert isinstance(response, protocol.ErrorResponse)
    assert (response.code, response.hint) == ("queue_not_found", "schedule_lease_check")
    assert response.details == {"queue": "x"}


def test_invalid_call_does_not_end_the_session(rpc_host: Host) -> None:
    peer = rpc_host.peer()
    response = call(peer, "no_such")
    assert isinstance(response, protocol.ErrorResponse)
    assert "no_such" in response.message
    bad = call(peer, "worker_died", "not", "these")
    assert isinstance(bad, protocol.ErrorResponse)
    assert isinstance(call(peer, "echo"), protocol.CallResult)


def test_slow_call_does_not_block_other_requests(rpc_host: Host) -> None:
    peer = rpc_host.peer()
    n = peer.n()
    peer.send(protocol.Call(n, "waiting", msgspec.Raw(b"\x90")))
    peer.put(rpc_host.queue_id, b"a")
    assert isinstance(call(peer, "echo"), protocol.CallResult)
    GATE.set()
    assert isinstance(peer.response_to(n), protocol.CallResult)


def test_resent_call_runs_once(rpc_host: Host) -> None:
    done = []

    def once(args: bytes, _: OnProgress) -> bytes:
        done.append(args)
        return args

    rpc_host.server._requests.calls._handlers = {"once": once}
    peer = rpc_host.peer()
    request = protocol.Call(peer.n(), "once", msgspec.Raw(b"\x90"))
    peer.send(request, request)
    first = peer.response_to(request.n)
    peer.send(request)
    assert peer.response_to(request.n) == first
    assert len(done) == 1


def test_only_subscribed_events_are_forwarded(rpc_host: Host) -> None:
    peer, other = rpc_host.peer(), rpc_host.peer()
    peer.send(protocol.Subscribe(["paused", "no such event", "resumed"]))
    call(peer, "echo")
    rpc_host.engine.pause(rpc_host.queue)
    event = peer.get(protocol.Event)
    assert (event.name, event.fields) == ("paused", {"queue": "orders"})
    assert 0 < event.at <= rpc_host.engine.clock.time()
    peer.send(protocol.Subscribe(["resumed"]))
    call(peer, "echo")
    rpc_host.engine.pause(rpc_host.queue)
    rpc_host.engine.pause(rpc_host.queue, paused=False)
    assert peer.get(protocol.Event).name == "resumed"
    call(other, "echo")
    assert not [each for each in other.inbox if isinstance(each, protocol.Event)]


def test_call_during_interpreter_shutdown_is_answered(
    rpc_host: Host, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    peer = rpc_host.peer()
    with monkeypatch.context() as disposition:
        # concurrent.futures sets this flag at interpreter shutdown.
        disposition.setattr("concurrent.futures.thread._shutdown", True)
        disposition.setattr("threading.enumerate", list)  # no thread delays the exit
        assert isinstance(call(peer, "echo"), protocol.CallResult)
    assert not [each for each in caplog.records if each.levelno >= logging.WARNING]


def begin_call_and_exit(rpc_host: Host, monkeypatch: pytest.MonkeyPatch) -> tuple[Peer, int]:
    """Start a call that is not idempotent, and then stop the server as the process exits."""
    peer = rpc_host.peer()
    n = peer.n()
    peer.send(protocol.Call(n, "waiting", msgspec.Raw(b"\x90")))
    wait_until(lambda: rpc_host.server._requests.calls.unrepeatable)
    monkeypatch.setattr(threading.main_thread(), "is_alive", lambda: False)
    stopping = threading.Thread(target=rpc_host.server.stop)
    stopping.start()
    rpc_host.stack.callback(stopping.join)
    return peer, n


def test_exiting_host_finishes_a_call_that_is_not_idempotent_and_starts_no_other(
    rpc_host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("embedq.ipc.host.server._EXIT_DEADLINE_S", 20)
    peer, n = begin_call_and_exit(rpc_host, monkeypatch)
    wait_until(lambda: rpc_host.server._postponed is not None)
    peer.send(protocol.Call(peer.n(), "waiting", msgspec.Raw(b"\x90")))
    assert isinstance(call(peer, "unknown"), protocol.ErrorResponse)  # the host has read both
    assert rpc_host.server._requests.calls.unrepeatable == 1
    GATE.set()
    assert isinstance(peer.response_to(n), protocol.CallResult)


def test_exiting_host_waits_for_a_call_only_until_the_deadline(
    rpc_host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("embedq.ipc.host.server._EXIT_DEADLINE_S", 0.05)
    peer, n = begin_call_and_exit(rpc_host, monkeypatch)
    peer.get(protocol.Shutdown)
    assert n not in [getattr(each, "n", None) for each in peer.inbox]


def test_closing_a_session_removes_its_subscriptions(rpc_host: Host) -> None:
    peer = rpc_host.peer()
    peer.send(protocol.Subscribe(["paused"]))
    call(peer, "echo")
    assert "paused" in rpc_host.engine.events._listeners
    peer.bye()
    assert "paused" not in rpc_host.engine.events._listeners


def test_events_are_dropped_under_backpressure(without_heartbeats: None, rpc_host: Host) -> None:
    peer = rpc_host.peer(rcvhwm=1)
    peer.send(protocol.Subscribe(["redriven"]))
    call(peer, "echo")
    (session,) = rpc_host.server._sessions.by_token.values()
    large = "x" * 50_000

    def flood() -> bool:
        for _ in range(200):
            rpc_host.engine.events.emit("redriven", queue="q", count=1, by=large)
        assert rpc_host.engine.events.flush()
        return session.dropped_events > 0

    wait_until(flood, 30)
    assert session.unsent_frames <= BACKPRESSURE_FRAMES + 1
    other = rpc_host.peer()
    assert isinstance(call(other, "echo"), protocol.CallResult)


def test_serialized_calls_run_one_at_a_time_without_blocking_others(
    unstarted: Host,
) -> None:
    GATE.clear()
    reading = SerializedHandler()
    unstarted.start(handlers={**HANDLERS, "reading": reading})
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
        assert isinstance(peer.response_to(n), protocol.CallResult)
    assert reading.most == 1


def test_call_after_executor_shutdown_is_left_for_the_next_host(
    rpc_host: Host, caplog: pytest.LogCaptureFixture
) -> None:
    peer = rpc_host.peer()
    # A pool thread does this when it notices interpreter shutdown.
    rpc_host.server._requests.calls._executor.shutdown(wait=False)
    n = peer.n()
    peer.send(protocol.Call(n, "echo", msgspec.Raw(b"\x90")))
    peer.put(rpc_host.queue_id, b"answered later than a call would be")
    assert not [event for event in peer.inbox if getattr(event, "n", None) == n]
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]
