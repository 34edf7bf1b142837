"""Real worker processes that block in every state, crossed with every event that must end them.

One program runs a consumer for each way of blocking, so that all their deadlines pass together.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

from tests.workers.process_app import HEAD, is_running, records, until
from tests.workers.process_group import Program

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="only on Linux: requires /proc"),
]

#: A consumer's name says where and how its first worker blocks, as in "stop.gil".
BLOCKING = """
import atexit, multiprocessing
from concurrent.futures import ThreadPoolExecutor

broker = Broker(FOLDER / "app.db", grace=0)
CASE = multiprocessing.current_process().name.removeprefix("embedq-worker-").rpartition("-")[0]
PLACE, _, WAY = CASE.partition(".")
IS_FIRST = is_worker() and not (FOLDER / CASE).exists()
if is_worker():
    note("spawned", CASE, os.getpid())
if IS_FIRST:
    (FOLDER / CASE).touch()
    note("first", CASE, os.getpid())

def hang():
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    threading.Event().wait()

def block(place):
    if place != PLACE or not IS_FIRST:
        return
    if WAY in ("wait", "gil"):
        for number in (signal.SIGTERM, signal.SIGUSR2):
            signal.signal(number, signal.SIG_IGN)
    note("blocked", CASE)
    if WAY == "wait":
        hang()
    elif WAY == "gil":
        while True:
            ctypes.PyDLL(None).sleep(600)
    elif WAY == "sigstop":
        os.kill(os.getpid(), signal.SIGSTOP)
    elif WAY == "thread":
        threading.Thread(target=hang).start()
    elif WAY == "executor":
        ThreadPoolExecutor().submit(hang)
    elif WAY == "child":
        child = multiprocessing.get_context("fork").Process(target=hang)
        child.start()
        note("first", CASE + ".child", child.pid)
    elif WAY == "atexit":
        atexit.register(hang)
    elif WAY == "loop":
        asyncio.get_running_loop().run_in_executor(None, hang)
    if place in ("main", "start") and WAY in ("thread", "executor", "atexit"):
        raise ValueError("cannot start")

block("main")
broker.on_worker_start(lambda: block("start"))
broker.on_worker_stop(lambda: block("stop"))

def work(body):
    note("handled", CASE, os.getpid())
    block("handler")
    block("exit")
    if IS_FIRST and "timeout" in OPTIONS:
        try:
            time.sleep(600)
        except TimeoutError:
            time.sleep(600)

async def work_async(body):
    work(body)

for case in CASES:
    broker.queue(case, retry=AT_ONCE).consumer(
        pool="process", name=case, **OPTIONS, **({"batch": 2} if case == "exit.thread" else {})
    )(work_async if case == "exit.loop" else work)

if __name__ == "__main__":
    from embedq.platform import watchdog
    from embedq.workers.pools import process_pool, worker_handle

    worker_handle.EXIT_S, sys.modules[watchdog.Watchdog.__module__]._KILL_DELAY_S = 1.0, 0.5
    process_pool.MIN_GRACE_S = GRACE_S
    broker.on("worker_refused", lambda notice: note("refused", notice.fields["consumer"]))
    for case in CASES:
        broker.queue(case).put(1)
    if (FOLDER / "no-run").exists():
        broker.start()
        try:
            threading.Event().wait()
        finally:
            broker.stop(grace=600)
    broker.run(grace=600)
"""


def cases(places: str, ways: str) -> list[str]:
    return [f"{place}.{way}" for place in places.split() for way in ways.split()]


STARTING = cases("main start", "wait gil sigstop")
RUNNING = cases("handler", "wait gil sigstop")
STOP_HOOK = cases("stop", "wait gil sigstop")
EXITING = cases("exit", "thread executor child atexit loop")
ALL = STARTING + RUNNING + STOP_HOOK + EXITING


class Blocked(Program):
    """A program with a consumer for each case."""

    def __init__(self, folder: Path, names: Sequence[str], grace_s: float, options: object):
        settings = f"CASES, GRACE_S, OPTIONS = {names!r}, {grace_s!r}, {options!r}\n"
        (folder / "app.py").write_text(HEAD + settings + BLOCKING)
        super().__init__(folder, "app.py")

    def noted(self, what: str) -> set[str]:
        return {words[1] for words in records(self.folder) if words[0] == what}

    def pids(self, what: str, case: str) -> set[int]:
        return {int(words[2]) for words in records(self.folder) if words[:2] == [what, case]}

    def survivors(self) -> set[str]:
        """Return the cases whose first worker, or its child, is still running."""
        first = (words for words in records(self.folder) if words[0] == "first")
        return {case for _, case, pid in first if is_running(int(pid))}

    def replaced(self) -> set[str]:
        """Return the cases in which a later worker has handled a message."""
        handled = self.noted("handled")
        return {case for case in handled if self.pids("handled", case) - self.pids("first", case)}

    def wait_until_blocked(self) -> None:
        expect(lambda: set(ALL) - self.noted("blocked") - self.noted("handled"))
        expect(lambda: set(RUNNING + EXITING) - self.noted("blocked"))


def expect(remaining: Callable[[], set[str]]) -> None:
    """Wait until no case remains, and name those that do."""
    try:
        until(lambda: not remaining())
    except AssertionError:
        pytest.fail(f"timed out: {sorted(remaining())}")


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Callable[..., Blocked]]:
    programs: list[Blocked] = []

    def start(names: Sequence[str], grace_s: float = 600, **options: object) -> Blocked:
        programs.append(Blocked(tmp_path, names, grace_s, options))
        return programs[-1]

    yield start
    for program in programs:
        program.kill()


def test_timeout_replaces_the_worker(run):
    names = RUNNING + STOP_HOOK + EXITING
    program = run(names, timeout=0.5)
    expect(lambda: set(names) - program.replaced())
    expect(program.survivors)


def test_retired_worker_is_killed_after_the_grace_period(run):
    names = STOP_HOOK + EXITING
    program = run(names, grace_s=2, max_messages=1)
    expect(lambda: set(names) - program.noted("blocked"))
    expect(program.survivors)
    until(lambda: program.text.count("did not exit in time") >= len(names))


def test_worker_that_fails_to_start_is_reported_and_replaced(run):
    names = cases("main start", "thread executor atexit")
    program = run(names)
    expect(lambda: set(names) - program.replaced())
    assert program.noted("refused") == set(names)
    expect(program.survivors)


@pytest.mark.long
def test_repeated_ctrl_c_ends_the_program(run):
    program = run(ALL)
    program.wait_until_blocked()
    os.killpg(program.process.pid, signal.SIGINT)
    expect(lambda: set(ALL) - program.noted("blocked"))
    assert program.survivors() >= set(ALL)
    os.killpg(program.process.pid, signal.SIGINT)
    assert program.wait() == 0


def test_repeated_ctrl_c_ends_a_program_that_does_not_call_run(run, tmp_path):
    (tmp_path / "no-run").touch()
    program = run(["start.gil", "stop.gil"])
    until(lambda: program.noted("blocked") and program.noted("handled"))
    os.killpg(program.process.pid, signal.SIGINT)
    until(lambda: "stop.gil" in program.noted("blocked"))
    os.killpg(program.process.pid, signal.SIGINT)
    assert program.wait() == -signal.SIGINT


def test_workers_exit_when_the_application_is_killed(run):
    program = run(ALL)
    program.wait_until_blocked()
    program.process.kill()
    expect(program.survivors)
    program.wait()


@pytest.mark.parametrize(("case", "grace_s"), [("exit.thread", 600), ("handler.wait", 1)])
def test_recycling_continues_while_a_retired_worker_remains(run, case, grace_s):
    program = run([case], grace_s=grace_s, max_age=1)
    until(lambda: len(program.pids("spawned", case)) >= 3)
    assert program.noted("blocked") == {case}
    assert program.survivors() == {case}


def test_worker_that_gets_sigterm_is_replaced_while_it_lingers(run):
    program = run(["stop.gil"])
    until(lambda: program.noted("handled"))
    os.kill(*program.pids("first", "stop.gil"), signal.SIGTERM)
    until(lambda: len(program.pids("spawned", "stop.gil")) > 1)
    assert program.survivors() == {"stop.gil"}
