"""Startup, signals and kills of programs that have worker processes."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from embedq import Broker
from tests.workers.process_app import HEAD, TIMEOUT_S, App, is_running, records, until
from tests.workers.process_group import Program

pytestmark = pytest.mark.slow

SLOW = """
jobs = broker.queue("jobs", retry=AT_ONCE)

@jobs.consumer(pool="process", concurrency=2)
def work(how: str, delivery: Delivery) -> None:
    note("start", how, delivery.attempt, os.getpid())
    if how == "stubborn":
        while True:
            try:
                time.sleep(600)
            except BaseException:
                note("interrupted", how)
    if how.startswith("until-stop"):
        executor = signal.getsignal(signal.SIGTERM).__self__._executor
        while not (executor.closed and (FOLDER / "finish").exists()):
            time.sleep(0.01)
    else:
        time.sleep(float(how))
    note("end", how)
"""
SHORT_ORPHAN_GRACE = "import embedq.workers.child.worker_process as w\nw.ORPHAN_GRACE_S = 1.5\n"
LOGGED = """
    import logging
    logging.basicConfig(level=logging.INFO, format="%(message).300s")
"""
RUN = '\nif __name__ == "__main__":' + LOGGED
GUARDED = RUN + "    broker.run()\n    note('stopped')\n"


Start = Callable[..., Program]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    programs: list[Program] = []

    def begin(source: str, *bodies: str) -> Program:
        (tmp_path / "app.py").write_text(HEAD + source)
        if bodies:
            with Broker(tmp_path / "app.db") as broker:
                broker.queue("jobs").put_many(list(bodies))
        programs.append(Program(tmp_path, "app.py"))
        return programs[-1]

    yield begin
    for program in programs:
        program.kill()


def remaining_attempts(folder: Path) -> dict[str, int]:
    """Return the next attempt number of each remaining message."""
    found = {}
    with Broker(folder / "app.db") as broker:
        jobs = broker.queue("jobs", str)
        while jobs.stats().stored:
            for each in jobs.get_many(10, 60):
                found[each.body] = each.attempt
                each.ack()
    return found


linux = pytest.mark.skipif(sys.platform != "linux", reason="only on Linux: requires /proc")


@linux
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_to_the_process_group_drains(
    start: Start, tmp_path: Path, number: signal.Signals
) -> None:
    program = start(SLOW + GUARDED, "until-stop-1", "until-stop-2", "0.1")
    program.wait_for_starts(2)
    os.killpg(program.process.pid, number)  # Like Ctrl-C or systemd.
    until(lambda: "draining" in program.text)
    (tmp_path / "finish").touch()
    assert program.wait() == 0
    ended = {words[1] for words in records(tmp_path) if words[0] == "end"}
    assert ended == {"until-stop-1", "until-stop-2"}
    assert records(tmp_path)[-1] == ["stopped"]
    assert "Traceback" not in program.text
    assert f"draining ({number.name}): 2 handlers" in program.text
    assert "2 finished, 0 released, 0 stuck" in program.text
    assert remaining_attempts(tmp_path) == {"0.1": 1}


@linux
def test_a_ctrl_c_while_workers_start_leaves_no_traceback(start: Start) -> None:
    program = start(SLOW + GUARDED, "0.1")
    until(lambda: "started work" in program.text)
    for _ in range(3):
        with suppress(ProcessLookupError):
            os.killpg(program.process.pid, signal.SIGINT)
    assert program.wait() == 0
    assert "Traceback" not in program.text
    assert "KeyboardInterrupt" not in program.text


@linux
def test_workers_start_with_sigint_blocked(start: Start, tmp_path: Path) -> None:
    mask = "signal.pthread_sigmask(signal.SIG_BLOCK, [])"
    probe = f'if is_worker():\n    note("held", signal.SIGINT in {mask})\n'
    program = start(probe + SLOW + GUARDED)
    until(lambda: len(records(tmp_path)) >= 2)
    program.process.terminate()
    assert program.wait() == 0
    assert records(tmp_path)[:2] == [["held", "True"]] * 2


@linux
def test_unfinished_messages_are_released_without_an_attempt(start: Start, tmp_path: Path) -> None:
    program = start(SLOW + RUN + "    broker.run(grace='200ms')\n", "600", "stubborn")
    program.wait_for_starts(2)
    program.process.send_signal(signal.SIGTERM)
    assert program.wait() == 0
    assert "Traceback" not in program.text
    assert ["interrupted", "stubborn"] in records(tmp_path)
    assert remaining_attempts(tmp_path) == {"600": 1, "stubborn": 1}


@linux
def test_a_second_signal_ends_the_grace(start: Start, tmp_path: Path) -> None:
    program = start(SLOW + GUARDED, "600")
    program.wait_for_starts(1)
    program.process.send_signal(signal.SIGTERM)
    until(lambda: "draining" in program.text)
    program.process.send_signal(signal.SIGTERM)
    assert program.wait() == 0
    assert remaining_attempts(tmp_path) == {"600": 1}


@linux
def test_orphaned_workers_exit(start: Start, tmp_path: Path) -> None:
    program = start(SHORT_ORPHAN_GRACE + SLOW + GUARDED, "until-stop", "600")
    program.wait_for_starts(2)
    (tmp_path / "finish").touch()
    workers = program.workers
    program.process.kill()
    program.process.wait()
    until(lambda: not any(map(is_running, workers)), "orphans leave")
    until(lambda: not program.group(), "its group has ended")
    assert ["end", "until-stop"] in records(tmp_path)
    remaining = remaining_attempts(tmp_path)
    assert remaining.pop("600") == 2  # it had started
    assert set(remaining) <= {"until-stop"}  # Finished, but no host received the ack.


@linux
def test_workers_of_an_application_that_was_killed_report_to_the_next_host(
    start: Start, tmp_path: Path
) -> None:
    program = start(SLOW + GUARDED, "until-stop")
    program.wait_for_starts(1)
    notices: list[str] = []
    with Broker(tmp_path / "app.db") as broker:  # A client that will take over.
        broker.on("*", lambda notice: notices.append(notice.name))
        assert broker.queue("jobs").stats().length == 1
        program.process.kill()
        program.process.wait()
        (tmp_path / "finish").touch()
        until(lambda: not broker.queue("jobs").stats().length, "the worker has reported")
        assert ["end", "until-stop"] in records(tmp_path)
        until(lambda: not program.group(), "its group has ended")
    assert sum(words[0] == "start" for words in records(tmp_path)) == 1
    assert "crashed_delivery" not in notices


@linux
def test_missing_main_guard_is_reported_once(start: Start, tmp_path: Path) -> None:
    program = start(SLOW + LOGGED.replace("    ", "") + "broker.run()\n", "0.1")
    until(lambda: "__main__" in program.text)
    until(lambda: not program.group() - {program.process.pid} - tracker(program))
    assert program.text.count("__main__") == 1
    assert program.text.count("cannot start") == 1
    assert "Traceback" not in program.text
    assert not program.group() - {program.process.pid} - tracker(program)
    program.process.send_signal(signal.SIGTERM)
    assert program.wait() == 0
    assert records(tmp_path) == []
    assert remaining_attempts(tmp_path) == {"0.1": 1}


def tracker(program: Program) -> set[int]:
    """Return the pid of multiprocessing's resource tracker."""
    found = set()
    for pid in program.group():
        with suppress(OSError):
            if b"resource_tracker" in Path(f"/proc/{pid}/cmdline").read_bytes():
                found.add(pid)
    return found


@linux
def test_a_program_that_never_stops_its_broker_leaves_no_worker(
    start: Start, tmp_path: Path
) -> None:
    source = SLOW + RUN + "    broker.override(grace=0)\n    broker.start()\n    jobs.put('600')\n"
    source += "    while not (FOLDER / 'out').exists(): time.sleep(0.01)\n"
    program = start(source)
    assert program.wait() == 0
    assert "Traceback" not in program.text
    assert remaining_attempts(tmp_path) == {"600": 1}


@linux
def test_handlers_of_a_module_that_runs_as_a_program(tmp_path: Path) -> None:
    package = tmp_path / "shop"
    package.mkdir()
    (package / "__init__.py").touch()
    source = HEAD.replace(".parent", ".parent.parent")
    (package / "app.py").write_text(source + SLOW + "from shop import more\n" + GUARDED)
    more = "@broker.queue('more').consumer(pool='process')\ndef work(n: int) -> None:\n"
    (package / "more.py").write_text(source + more + "    note('more', __name__, n)\n")
    with Broker(tmp_path / "app.db") as broker:
        broker.queue("jobs").put("0.1")
    program = Program(tmp_path, "-m", "shop.app")
    try:
        until(lambda: ["end", "0.1"] in records(tmp_path))
        program.process.send_signal(signal.SIGTERM)
        assert program.wait() == 0
        assert "cannot start" not in program.text
    finally:
        program.kill()


SUPPRESSING = """
import embedq

def crawl():
    try:
        note("start")
        time.sleep(60)
    except BaseException:  # as Twisted's reactor does
        return "partial"

@broker.queue("pages").consumer(pool="process")
def consume(body):
    crawl()

@broker.job(name="crawl", pool="process")
def job():
    return embedq.step("crawl", crawl)
"""


@pytest.mark.skipif(sys.platform == "win32", reason="only on systems that interrupt a sleep")
def test_handler_that_suppresses_the_interrupt_is_released(tmp_path):
    with App(tmp_path, SUPPRESSING) as app:
        handle = app.module.job.enqueue()
        app.broker.queue("pages").put("home")
        until(lambda: len(app.records()) == 2)
        report = app.broker.stop(0)
        status = handle.status()
        assert (status.state, status.steps) == ("queued", [])
        assert (report.finished, report.released + report.unconfirmed) == (0, 2)
    with Broker(tmp_path / "app.db") as reader:
        assert reader.queue("pages").get(timeout=TIMEOUT_S).attempt == 1


REPLACING = """
@broker.job(name="crawl", pool="process", max_messages=1)
def job(replaces):
    if replaces:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
"""


def test_handler_that_replaces_that_of_sigterm_is_reported(tmp_path, capfd):
    with App(tmp_path, REPLACING) as app:
        for replaces in (False, True):
            app.module.job.enqueue(replaces).result(TIMEOUT_S)
    assert capfd.readouterr().err.count("crawl has replaced the SIGTERM handler") == 1
