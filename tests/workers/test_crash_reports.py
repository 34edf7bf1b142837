"""The error recorded for an attempt whose host process died."""

import os
import signal
import sys
from pathlib import Path

import pytest

from embedq.broker.host import open_engine
from embedq.message import ErrorInfo
from tests import processes
from tests.platforms import WINDOWS, needs
from tests.processes import PYTHONPATH
from tests.workers.crash_codes import ABORTED, SEGFAULT, SEGFAULT_TEXT

PROGRAM = Path(__file__).with_name("crash_report_program.py")
pytestmark = pytest.mark.reliability

SILENT = "SIGKILL"
OVERFLOW = "SIGSEGV for a stack overflow"


def killed_by(name):
    """Return the exit code for a signal whose number differs on macOS, and that Windows lacks."""
    return None if WINDOWS else -signal.Signals[name]


def posix(feature, *values):
    return pytest.param(*values, marks=needs(feature))


class Scenario:
    """A database with messages and a host program that crashes on them."""

    def __init__(self, folder: Path, *bodies: str) -> None:
        self.path = folder / "orders.db"
        self.crash_log = folder / "orders.db.fatal"
        with open_engine(self.path, maintenance=False) as engine:
            queue = engine.queue("orders")
            engine.group(queue)
            engine.put_many(queue, [body.encode() for body in bodies], 1)

    def run(self, how: str, kind: str = "thread", variant: str = "") -> tuple[int, str]:
        """Run the program and return its exit code and standard error."""
        ended = processes.run(
            [sys.executable, str(PROGRAM), str(self.path), kind, how, variant],
            env={**os.environ, "PYTHONPATH": PYTHONPATH},
            timeout=60,
            check=False,
            capture_output=True,
            text=True,
        )
        return ended.returncode, ended.stderr

    def causes(self) -> dict[str, ErrorInfo | None]:
        """Return the first attempt's error for each interrupted message."""
        with open_engine(self.path, maintenance=False) as engine:
            queue = engine.existing_queue("orders")
            (group,) = queue.groups
            found: dict[str, ErrorInfo | None] = {}
            for _ in engine.peek(queue, 100):
                lease = next((le for le in engine.claim(group) if le.attempt > 1), None)
                if lease is not None:
                    (row, *_) = engine.store.deliveries(lease.seq)
                    error = None if row.error is None else ErrorInfo.decode(row.error)
                    found[lease.message.body.decode()] = error
                    engine.ack(lease)
            return found

    def cause(self) -> ErrorInfo:
        (error,) = self.causes().values()
        assert error is not None
        return error


CRASHES = [
    ("thread", "null pointer", SEGFAULT, "SIGSEGV", f"crashed: {SEGFAULT_TEXT}"),
    ("thread", "abort", ABORTED, "SIGABRT", "crashed: Aborted"),
    posix("libstdc++", "thread", "terminate", -6, "SIGABRT", "crashed: Aborted"),
    ("thread", "SIGFPE", ABORTED if WINDOWS else -8, "SIGFPE", "crashed: Floating"),
    posix("SIGBUS", "thread", "SIGBUS", killed_by("SIGBUS"), "SIGBUS", "crashed: Bus error"),
    ("thread", "SIGILL", ABORTED if WINDOWS else -4, "SIGILL", "crashed: Illegal instruction"),
    ("async", "null pointer", SEGFAULT, "SIGSEGV", f"crashed: {SEGFAULT_TEXT}"),
    posix(OVERFLOW, "async", "stack overflow", -11, "SIGSEGV", "crashed: Segmentation fault"),
]


@pytest.mark.parametrize(("kind", "how", "code", "name", "text"), CRASHES)
def test_crash_records_the_signal_and_traceback(tmp_path, kind, how, code, name, text):
    scenario = Scenario(tmp_path, "k")
    assert scenario.run(how, kind)[0] == code
    cause = scenario.cause()
    assert cause.type == name
    assert text in cause.message
    assert "crash_now" in cause.traceback or "deeper" in cause.traceback
    assert not scenario.crash_log.exists()


@pytest.mark.parametrize(
    ("how", "code"),
    [
        ("SIGKILL", -9),
        ("exit", 7),
        ("SIGTERM", -15),
        posix("SIGUSR1", "unhandled", killed_by("SIGUSR1")),
        pytest.param(
            "stack overflow",
            -11,
            marks=[
                needs(OVERFLOW),
                pytest.mark.skipif(
                    sys.version_info >= (3, 14),
                    reason="only on Python before 3.14, which lets a thread overflow its stack",
                ),
            ],
        ),
        ("fatal error", ABORTED),
    ],
)
def test_exit_without_a_crash_log_is_reported_as_host_died(tmp_path, how, code):
    scenario = Scenario(tmp_path, "k")
    assert scenario.run(how)[0] == code
    cause = scenario.cause()
    assert cause.type == "HostDied"
    assert SILENT in cause.message
    assert "stack overflow" in cause.message
    assert cause.traceback == ""


def test_planted_missing_crash_log_is_detected(tmp_path):
    scenario = Scenario(tmp_path, "k")
    assert scenario.run("null pointer", variant="planted")[0] == SEGFAULT
    assert scenario.cause().type != "SIGSEGV"


def test_concurrent_messages_record_the_same_crash(tmp_path):
    scenario = Scenario(tmp_path, "n0", "k", "n1")
    assert scenario.run("null pointer", variant="concurrent")[0] == SEGFAULT
    causes = scenario.causes()
    assert set(causes) == {"n0", "k", "n1"}
    for cause in causes.values():
        assert cause is not None
        assert cause.type == "SIGSEGV"
        assert "crash_now" in cause.traceback


def test_crash_log_does_not_read_the_stacks_of_other_threads(tmp_path):
    # Reading a running thread's stack can cause a second crash, which truncates the log.
    scenario = Scenario(tmp_path, "n0", "k", "n1")
    assert scenario.run("abort", variant="concurrent")[0] == ABORTED
    assert scenario.crash_log.read_text().count(" in handle\n") == 1


def test_application_faulthandler_is_preserved(tmp_path):
    scenario = Scenario(tmp_path, "k")
    code, errors = scenario.run("null pointer", variant="faulthandler")
    assert code == SEGFAULT
    assert f": {SEGFAULT_TEXT}" in errors
    assert not scenario.crash_log.exists()
    cause = scenario.cause()
    assert cause.type == "HostDied"
    assert "faulthandler" in cause.message


def test_second_broker_refers_to_the_crash_log_of_the_first(tmp_path):
    scenario = Scenario(tmp_path, "k")
    assert scenario.run("null pointer", variant="two")[0] == SEGFAULT
    assert SEGFAULT_TEXT in (tmp_path / "orders.db.first.db.fatal").read_text()
    cause = scenario.cause()
    assert cause.type == "HostDied"
    assert "another database" in cause.message


@needs("fork")
def test_crash_of_a_forked_child_is_not_attributed_to_the_host(tmp_path):
    scenario = Scenario(tmp_path, "k")
    assert scenario.run("", variant="forks")[0] == -9
    assert scenario.crash_log.read_text().count("\n") == 1
    assert SILENT in scenario.cause().message


def test_a_program_without_consumers_keeps_no_record(tmp_path):
    scenario = Scenario(tmp_path, "k")
    assert scenario.run("null pointer", variant="no consumers")[0] == SEGFAULT
    assert not scenario.crash_log.exists()
    assert "no consumers" in scenario.cause().message


@pytest.mark.parametrize("kind", ["thread", "async"])
def test_clean_exit_removes_the_crash_log(tmp_path, kind):
    scenario = Scenario(tmp_path, "well")
    assert scenario.run("SIGKILL", kind) == (0, "")
    assert not scenario.crash_log.exists()
    assert scenario.causes() == {}
