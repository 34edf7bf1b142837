"""The state machine of one worker, with a fake process and a virtual clock."""

from __future__ import annotations

import itertools
import math
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest

from embedq.platform.processes import resident_bytes
from embedq.platform.signals import CANCEL
from embedq.workers.child.worker_config import WorkerConfig
from embedq.workers.consumer.spec import HandlerReference
from embedq.workers.pools import worker_handle
from embedq.workers.pools.worker_handle import ESCALATION_S, EXIT_S, State, WorkerHandle
from embedq.workers.pools.worker_status import CELLS, SignalAction, WorkerStatus

GRACE_S = 30.0


class FakeProcess:
    pid = 4711
    exitcode: int | None = None
    sentinel = 0

    def join(self, timeout: float) -> None:
        """Do nothing."""

    def close(self) -> None:
        """Do nothing."""


class FakeWorker:
    """A worker handle with a fake process and a list of the signals sent to it."""

    def __init__(self) -> None:
        reference = HandlerReference("app", "work", "q", "default", "work")
        config = WorkerConfig("x.db", reference, "worker", b"session", b"parent")
        self.now = 100.0
        self.suspended = False
        #: The reason of each reported kill, and whether SIGKILL had already been sent.
        self.reports: list[tuple[str, bool]] = []
        self.worker = WorkerHandle(
            config,
            lambda: self.now,
            lambda report: self.reports.append((report.killed_for, signal.SIGKILL in self.sent)),
        )
        self.process = FakeProcess()
        self.worker._process = self.process
        self.sent: list[signal.Signals] = []

    def check_at(self, now: float) -> list[signal.Signals]:
        self.now = now
        self.worker.check(GRACE_S)
        return self.sent


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> FakeWorker:
    made = FakeWorker()
    monkeypatch.setattr(worker_handle, "send_signal", lambda _, number: made.sent.append(number))
    monkeypatch.setattr(worker_handle, "descendants", lambda _: ())
    monkeypatch.setattr(worker_handle, "is_suspended", lambda _: made.suspended)
    return made


def test_timeout_escalates_from_exception_to_sigterm_to_sigkill(fake: FakeWorker) -> None:
    status = fake.worker.status
    assert fake.check_at(99.0) == []
    status.deadline = 102.0
    assert fake.worker.deadline(GRACE_S) == 102.0
    assert fake.check_at(101.9) == []
    assert fake.check_at(102.0) == [CANCEL]
    assert status.action is SignalAction.EXPIRE
    assert fake.check_at(102.0 + ESCALATION_S - 0.01) == [CANCEL]
    assert fake.worker.deadline(GRACE_S) == 102.0 + ESCALATION_S
    assert fake.check_at(102.0 + ESCALATION_S)[1:] == [signal.SIGTERM]
    assert fake.check_at(102.0 + 2 * ESCALATION_S)[2:] == [signal.SIGKILL]
    assert 2 * ESCALATION_S < 2, "a late handler is ended within three seconds"


def test_escalation_restarts_for_the_next_message(fake: FakeWorker) -> None:
    fake.worker.status.deadline = 102.0
    fake.check_at(102.0)
    fake.worker.status.deadline = 0.0
    assert fake.worker.deadline(GRACE_S) == math.inf
    assert fake.check_at(110.0) == [CANCEL]
    fake.worker.status.deadline = 112.0
    assert fake.check_at(111.0) == [CANCEL]
    assert fake.check_at(112.0) == [CANCEL] * 2


def test_nothing_is_sent_to_a_process_that_has_ended(fake: FakeWorker) -> None:
    fake.process.exitcode = 1
    fake.worker.status.deadline = 102.0
    assert fake.check_at(200.0) == []
    fake.worker.stop()
    fake.worker.kill()
    assert fake.sent == fake.reports == []


def test_stop_signals_once_and_interrupt_uses_sigusr2(fake: FakeWorker) -> None:
    fake.worker.stop()
    fake.worker.stop()
    assert fake.sent == [signal.SIGTERM]
    fake.worker.interrupt()
    assert fake.worker.status.action is SignalAction.INTERRUPT
    assert fake.sent == [signal.SIGTERM, CANCEL]


def time_out(fake: FakeWorker) -> None:
    fake.worker.status.deadline = 102.0
    for step in range(3):
        fake.check_at(102.0 + step * ESCALATION_S)


@pytest.mark.parametrize("reason", ["timeout", "drain"])
def test_kill_is_reported_directly_after_the_signal(fake: FakeWorker, reason: str) -> None:
    if reason == "timeout":
        time_out(fake)
    fake.worker.kill()
    assert fake.reports == [(reason, True)]
    assert fake.sent[-1] == signal.SIGKILL


@pytest.mark.parametrize(
    ("act", "code", "killed_for"),
    [
        (time_out, -signal.SIGKILL, "timeout"),
        (lambda fake: fake.worker.kill(), -signal.SIGKILL, "drain"),
        (lambda fake: None, -signal.SIGKILL, ""),
        (time_out, -signal.SIGSEGV, ""),
    ],
    ids=["late", "drain", "by somebody else", "crashed just before"],
)
def test_exit_report_includes_the_kill_reason(
    fake: FakeWorker, act: Callable[[FakeWorker], Any], code: int, killed_for: str
) -> None:
    fake.worker.status.timeout = 2.0, 7.0
    act(fake)
    fake.process.exitcode = code
    worker_exit = fake.worker.reap()
    assert (worker_exit.code, worker_exit.killed_for) == (code, killed_for)
    if killed_for == "timeout":
        assert worker_exit.timeout_s == 2.0
        assert worker_exit.delays_s == (7.0,)


def start_handler(fake: FakeWorker, timeout: float | None) -> None:
    if not fake.worker.status.stopping:
        fake.worker.status.call_started(1, timeout and fake.now + timeout)


#: What can happen to a worker, in any order.
EVENTS: dict[str, Callable[[FakeWorker], object]] = {
    "ready": lambda fake: fake.worker.on_ready(),
    "call": lambda fake: start_handler(fake, None),
    "timed call": lambda fake: start_handler(fake, 2.0),
    "return": lambda fake: fake.worker.status.call_ended(1, 0),
    "suspend": lambda fake: setattr(fake, "suspended", True),
    "quit": lambda fake: setattr(fake.worker.status, "stopping", True),
    "stop": lambda fake: fake.worker.stop(),
    "interrupt": lambda fake: fake.worker.interrupt(),
    "wait": lambda fake: fake.check_at(min(fake.now + 600, fake.worker.deadline(GRACE_S))),
}


@pytest.mark.slow
def test_after_any_events_a_blocked_worker_is_killed_unless_it_may_run(fake: FakeWorker) -> None:
    visited = set()
    for events in itertools.product(EVENTS, repeat=4):
        fake.__init__()
        worker = fake.worker
        for event in events:
            EVENTS[event](fake)
            fake.check_at(fake.now)
            visited.add(worker.state)
        if signal.SIGKILL in fake.sent:
            continue
        must_exit = signal.SIGTERM in fake.sent or worker.status.stopping
        is_working = worker.status.busy and not fake.suspended
        must_be_killed = bool(worker.status.deadline or (must_exit and not is_working))
        limit = fake.now + GRACE_S
        while (deadline := worker.deadline(GRACE_S)) <= limit:
            fake.check_at(deadline)
        assert (signal.SIGKILL in fake.sent) == must_be_killed, events
        assert (signal.SIGKILL in fake.check_at(1e9)) == must_be_killed, events
    assert visited == set(State)


def test_grace_period_starts_when_the_last_handler_returns(fake: FakeWorker) -> None:
    fake.worker.stop()
    start_handler(fake, None)  # The signal has not arrived yet.
    fake.check_at(1000.0)
    fake.worker.status.call_ended(1, 0)
    fake.check_at(2000.0)
    fake.check_at(2000.0 + EXIT_S)
    assert fake.worker.deadline(math.inf) == math.inf, "a drain has its own deadline"
    assert fake.check_at(2000.0 + GRACE_S - 1) == [signal.SIGTERM]
    assert fake.check_at(2000.0 + GRACE_S) == [signal.SIGTERM, signal.SIGKILL]


def test_worker_that_ignored_a_timeout_does_not_linger(fake: FakeWorker) -> None:
    start_handler(fake, 2.0)
    fake.check_at(102.0)
    fake.check_at(103.0)
    fake.worker.status.call_ended(1, 0)
    fake.check_at(103.0)
    assert fake.check_at(103.0 + EXIT_S)[-1] == signal.SIGKILL


def test_resident_bytes_of_this_process() -> None:
    assert resident_bytes(None) == 0
    own = resident_bytes(os.getpid())
    assert 5 << 20 < own < 4 << 30


@pytest.mark.skipif(sys.platform != "linux", reason="only on Linux: requires /proc")
@pytest.mark.slow
def test_resident_bytes_excludes_the_parent() -> None:
    ballast = bytearray(200 << 20)
    ask = "import os, embedq.platform.processes as t; print(t.resident_bytes(os.getpid()))"
    done = subprocess.run([sys.executable, "-c", ask], capture_output=True, check=True, timeout=60)
    assert int(done.stdout) < 100 << 20 < len(ballast)
    child = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    try:
        assert resident_bytes(child.pid) > 0
    finally:
        child.kill()
        child.communicate()
    assert resident_bytes(child.pid) == 0


def test_status_is_shared_through_its_cells() -> None:
    cells = [0.0] * CELLS
    worker_view, parent_view = WorkerStatus(cells), WorkerStatus(cells)
    worker_view.call_ended(finished=3, released=4)
    worker_view.call_started(2, deadline=1.5)
    parent_view.action = SignalAction.INTERRUPT
    assert (
        parent_view.deadline,
        parent_view.busy,
        parent_view.finished,
        parent_view.released,
    ) == (1.5, 2, 3, 4)
    assert worker_view.action is SignalAction.INTERRUPT
