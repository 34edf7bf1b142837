"""Stop a broker at random points while it starts, stops or adds its services and pools."""

import inspect
import multiprocessing
import os
import random
import signal
import sys
import threading
from contextlib import ExitStack, suppress

import pytest

import embedq
from embedq import EmbedqError, NotRunning, UsageError
from embedq.app.running.lifecycle import Lifecycle
from embedq.workers.manager import ConsumerManager
from tests.app.harness import IDLE_HOST, spawn
from tests.polling import TIMEOUT_S, wait_until
from tests.reliability.lifecycle_app import App

pytestmark = pytest.mark.reliability

ROUNDS = 150 if os.environ.get("EMBEDQ_TEST_LONG") else 8
PACKAGE = os.path.dirname(embedq.__file__)  # noqa: PTH120
#: The code that starts and stops things. Other calls would only dilute the choice of a point.
LAYERS = tuple(f"{PACKAGE}/{name}/" for name in ("app", "workers", "jobs", "net"))


def call_with_action_at(point, function, action):
    """Call `function`, and `action` on entry to its n-th call. Return the number of calls."""
    calls = 0

    def trace(frame, _event, _argument):
        nonlocal calls
        code = frame.f_code
        if code.co_filename.startswith(LAYERS) and not code.co_flags & inspect.CO_GENERATOR:
            calls += 1
            if calls == point:
                action()

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        function()
    finally:
        sys.settrace(previous)
    return calls


class Trial:
    """One run of an application, during which a second `stop` interrupts `phase`."""

    def __init__(self, app, phase, timeout):
        self.app, self.phase, self.timeout = app, phase, timeout
        self.threads_before = set(threading.enumerate())
        self.handler_before = signal.getsignal(signal.SIGINT)
        self.stoppers, self.errors, self.interrupted = [], [], False

    def stop_from_thread(self):
        def stop():
            try:
                self.app.broker.stop()
                assert not self.app.broker.running or self.phase == "start"
            except BaseException as error:  # noqa: BLE001
                self.errors.append(error)

        self.stoppers.append(threading.Thread(target=stop, daemon=True))
        self.stoppers[-1].start()
        self.stoppers[-1].join(0.1)  # It finishes now, unless it has to wait for this thread.

    def stop_from_signal_handler(self):
        with suppress(UsageError):
            self.app.broker.stop()

    def ctrl_c(self):
        self.interrupted = True
        raise KeyboardInterrupt

    def run(self, point, action):
        broker = self.app.broker
        steps = {"start": broker.start, "add": self.app.add_everything, "stop": broker.stop}

        def interrupted_step():
            # EmbedqError: the database was closed during a declaration.
            with suppress(EmbedqError, KeyboardInterrupt):
                steps[self.phase]()

        if self.phase != "start":
            broker.start()
        calls = call_with_action_at(point, interrupted_step, action)
        for thread in self.stoppers:
            thread.join(TIMEOUT_S)
            assert not thread.is_alive(), "stop() hangs"
        assert not self.errors
        broker.stop()
        self.check_that_nothing_is_left()
        return calls

    def check_that_nothing_is_left(self):
        app = self.app
        assert not app.broker.running
        assert signal.getsignal(signal.SIGINT) is self.handler_before
        with suppress(AssertionError):
            wait_until(lambda: set(threading.enumerate()) <= self.threads_before, self.timeout)
        left = [each.name for each in set(threading.enumerate()) - self.threads_before]
        assert not left, f"threads are left: {left}"
        assert not multiprocessing.active_children()
        hooks = [] if self.interrupted else app.hooks  # Ctrl-C skips the remaining hooks.
        for calls in (hooks, *(service.calls for service in app.services)):
            assert calls == ["start", "stop"] * (len(calls) // 2), "a service was not stopped"
        for listener in app.listeners:
            with pytest.raises(NotRunning):
                _ = listener.address


def explore(folder, role, phase, stopper, *, rounds=ROUNDS, timeout=TIMEOUT_S, processes=False):
    rng = random.Random(f"{role} {phase} {stopper}")
    with ExitStack() as stack:
        if role == "client":
            spawn(stack, IDLE_HOST, folder / "q.db").stdout.readline()

        def trial(point):
            app = App(folder, role, processes=processes)
            stack.callback(app.broker.stop)
            each = Trial(app, phase, timeout)
            return app, each.run(point, getattr(each, stopper))

        trial(0)  # imports modules
        _, calls = trial(0)
        for number in range(rounds):  # one random point in each part of the phase
            app, _ = trial(1 + int((number + rng.random()) * calls / rounds))
        with app.broker:
            app.check_that_it_works()


@pytest.mark.parametrize("stopper", ["stop_from_thread", "stop_from_signal_handler"])
@pytest.mark.parametrize("phase", ["start", "add", "stop"])
@pytest.mark.parametrize("role", ["host", "client"])
@pytest.mark.essential(cases=1)
def test_stop_at_any_point_leaves_nothing_running(tmp_path, role, phase, stopper):
    explore(tmp_path, role, phase, stopper)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")  # interrupted before that
@pytest.mark.parametrize("phase", ["start", "stop"])
@pytest.mark.parametrize("role", ["host", "client"])
def test_ctrl_c_at_any_point_leaves_a_broker_that_stops_and_starts(tmp_path, role, phase):
    explore(tmp_path, role, phase, "ctrl_c")


@pytest.mark.parametrize("stopper", ["stop_from_thread", "stop_from_signal_handler"])
def test_stop_during_start_leaves_no_worker_process(tmp_path, stopper):
    explore(tmp_path, "host", "start", stopper, rounds=ROUNDS // 2, processes=True)


def test_service_that_misses_the_drain_is_detected(tmp_path, monkeypatch):
    """The planted fault lets services start after the drain, and never stops them."""
    started = []

    def start_service(self, service):
        create = getattr(service, "create_service", lambda _: service)
        started.append(create(self._backend))
        self._services.append((started[-1], False))
        started[-1].start()

    monkeypatch.setattr(ConsumerManager, "_start_service", start_service)
    monkeypatch.setattr(Lifecycle, "_lock", lambda _: threading.RLock())
    monkeypatch.setattr(Lifecycle, "_wait_for_start", lambda _: None)
    try:
        with pytest.raises(AssertionError, match=r"threads are left|was not stopped"):
            explore(tmp_path, "host", "start", "stop_from_thread", rounds=40, timeout=2)
    finally:
        for service in started:
            with suppress(EmbedqError, RuntimeError):
                service.stop()
            getattr(service, "close", lambda: None)()
