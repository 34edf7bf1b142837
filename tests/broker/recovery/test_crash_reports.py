"""Crash reports in attempt history, dead letters and events."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from embedq import QueuePolicy
from embedq.broker.dead_letters import DeadLetterReader
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.recovery.crash_reports import crash_summary, describe_crash
from embedq.broker.state import GroupState
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.errors import StoreFailed
from embedq.limits import LIMITS
from embedq.message import DeadLetter, ErrorInfo
from embedq.storage.disk.crashlog import (
    RECORDING,
    UNAVAILABLE,
    USED_BY_APPLICATION,
    USED_BY_OTHER_STORE,
)
from embedq.storage.rows import CrashReport
from embedq.telemetry.events import Notice
from tests.storage.crash_files import CRASH, FRAMES, simulate_kill

DAY = 86_400_000


class Hosts:
    """Successive hosts of one database."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.policy = QueuePolicy(max_attempts=9, max_crashes=2, retain_ms=DAY)
        self.reported: list[Notice] = []
        self.open()

    def open(self) -> None:
        self.engine: Engine = open_engine(self.path, maintenance=False)
        self.engine.events.on("*", self.reported.append)
        self.engine.announce()
        self.group: GroupState = self.engine.group(self.engine.queue("q", self.policy))

    def die(self, **left: str) -> None:
        """Crash the host and open the next one."""
        self.engine.events.close()
        self.engine.writer.close()
        self.engine.store.close(clean=False)
        simulate_kill(self.path, **left)
        self.open()

    def put(self, count: int) -> None:
        self.engine.put_many(self.group.queue, [b"%d" % n for n in range(count)])

    def claim(self, limit: int = 10) -> list[int]:
        return [lease.seq for lease in self.engine.claim(self.group, limit)]

    def errors(self, seq: int) -> list[ErrorInfo | None]:
        rows = self.engine.store.deliveries(seq)
        return [None if row.error is None else ErrorInfo.decode(row.error) for row in rows]

    def types(self, seq: int) -> list[str | None]:
        return [None if error is None else error.type for error in self.errors(seq)]

    def letter(self, seq: int) -> DeadLetter:
        letters = DeadLetterReader(
            self.group.queue, self.engine.store, self.engine.ids, self.engine.now_ms
        )
        return letters.show(self.engine.ids.encode(seq))

    def events(self, name: str) -> list[Notice]:
        self.engine.events.flush()
        return [notice for notice in self.reported if notice.name == name]


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    one = Hosts(tmp_path / "q.db")
    yield one
    one.engine.close()


def test_history_records_the_signal_and_traceback(hosts: Hosts) -> None:
    hosts.put(1)
    hosts.claim()
    hosts.die(crash=CRASH)
    hosts.claim()
    first, second = hosts.errors(1)
    assert first is not None
    assert (first.type, first.traceback, second) == ("SIGSEGV", FRAMES, None)
    assert "crashed: Segmentation fault" in first.message
    (row, _) = hosts.engine.store.deliveries(1)
    assert row.outcome == Outcome.CRASHED


def test_dead_letter_records_every_crash_and_summarizes_the_last(
    hosts: Hosts,
) -> None:
    hosts.put(1)
    hosts.claim()
    hosts.die()
    hosts.claim()
    hosts.die(crash=CRASH)
    assert hosts.claim() == []
    letter = hosts.letter(1)
    assert letter.reason == Reason.CRASHED
    assert "SIGSEGV" in letter.detail
    assert [attempt.error and attempt.error.type for attempt in letter.attempts] == [
        "HostDied",
        "SIGSEGV",
    ]
    assert [attempt.outcome for attempt in letter.attempts] == [Outcome.CRASHED] * 2


def test_each_attempt_reports_its_own_host(hosts: Hosts) -> None:
    hosts.put(3)
    hosts.claim()
    hosts.die(crash=CRASH)
    assert hosts.claim() == [1]  # suspects run one at a time, so 2 and 3 stay open
    hosts.die()
    hosts.die(boot="of another day")  # nothing was claimed
    while leases := hosts.engine.claim(hosts.group, 1):
        hosts.engine.ack(*leases)
    died = [attempt.error and attempt.error.type for attempt in hosts.letter(1).attempts]
    assert died == ["SIGSEGV", "HostDied"]
    assert hosts.types(2) == ["SIGSEGV", None]
    assert hosts.types(3) == ["SIGSEGV", None]


def test_report_says_that_another_message_may_be_the_cause(hosts: Hosts) -> None:
    hosts.put(2)
    hosts.claim()
    hosts.die(crash=CRASH)
    hosts.claim()
    for seq in (1, 2):
        hosts.engine.settle_by_id(hosts.group, seq)
        error = hosts.errors(seq)[0]
        assert error is not None
        assert "any message" in error.message


def test_completed_attempt_keeps_its_own_error(hosts: Hosts) -> None:
    hosts.put(1)
    (lease,) = hosts.engine.claim(hosts.group)
    hosts.engine.fail(lease, ErrorInfo("ValueError", "its own"))
    hosts.die(crash=CRASH)
    hosts.claim()
    assert hosts.types(1) == ["ValueError", None]


def test_released_suspect_keeps_its_crash_report(hosts: Hosts) -> None:
    hosts.put(1)
    hosts.claim()
    hosts.die(crash=CRASH)
    for _ in range(2):
        (lease,) = hosts.engine.claim(hosts.group)
        hosts.engine.release([lease])
    hosts.claim()
    assert hosts.types(1) == ["SIGSEGV", None]


def test_secrets_are_hidden_before_the_cause_is_stored(hosts: Hosts) -> None:
    hosts.put(1)
    hosts.claim()
    hosts.die(crash=CRASH)
    hosts.engine.redact = lambda text: text.replace("token_4711", "***")
    hosts.claim()
    (error, _) = hosts.errors(1)
    assert error is not None
    assert "token_4711" not in error.traceback
    assert "in ***" in error.traceback


def test_events_name_the_cause(hosts: Hosts) -> None:
    hosts.put(1)
    hosts.claim()
    hosts.die(crash=CRASH)
    hosts.claim()
    start, crash = hosts.events("unclean_start")[-1], hosts.events("crashed_delivery")[-1]
    for notice in (start, crash):
        assert str(notice.fields["cause"]).startswith("SIGSEGV: the host (process ")
        assert "crashed: Segmentation fault" in notice.text
    assert "any message" not in notice.text  # the event has only the summary


def test_stopped_store_is_distinguished_from_a_crash(hosts: Hosts) -> None:
    hosts.put(1)
    hosts.claim()
    hosts.engine.store.stop(StoreFailed("the disk is gone"))
    hosts.engine.close()
    hosts.open()
    hosts.claim()
    (error, _) = hosts.errors(1)
    assert error is not None
    assert error.type == "Stopped"
    assert "stopped serving (store_failed)" in error.message


SAME_BOOT = CrashReport(pid=7, same_boot=True, record=RECORDING)


@pytest.mark.parametrize(
    ("report", "kind", "expected"),
    [
        (SAME_BOOT._replace(fatal="Segmentation fault"), "SIGSEGV", "crashed: Segmentation fault"),
        (SAME_BOOT._replace(fatal="Bus error"), "SIGBUS", "crashed: Bus error"),
        (
            SAME_BOOT._replace(fatal="Illegal instruction"),
            "SIGILL",
            "crashed: Illegal instruction",
        ),
        (
            SAME_BOOT._replace(fatal="Floating point exception"),
            "SIGFPE",
            "crashed: Floating point",
        ),
        (
            SAME_BOOT._replace(fatal="Floating-point exception"),
            "SIGFPE",
            "crashed: Floating-point",
        ),
        (SAME_BOOT._replace(fatal="Aborted"), "SIGABRT", "crashed: Aborted"),
        (SAME_BOOT._replace(fatal="something new"), "FatalError", "crashed: something new"),
        # A crash log takes precedence over a later reboot.
        (SAME_BOOT._replace(fatal="Aborted", same_boot=False), "SIGABRT", "crashed: Aborted"),
        (SAME_BOOT, "HostDied", "SIGKILL"),
        (SAME_BOOT._replace(same_boot=None), "HostDied", "restarted"),
        (
            SAME_BOOT._replace(same_boot=False),
            "MachineRestarted",
            "the machine restarted while the",
        ),
        (
            SAME_BOOT._replace(record=USED_BY_APPLICATION),
            "HostDied",
            "faulthandler",
        ),
        (SAME_BOOT._replace(record=USED_BY_OTHER_STORE), "HostDied", "another database"),
        (
            SAME_BOOT._replace(record=UNAVAILABLE),
            "HostDied",
            "could not be created",
        ),
        (SAME_BOOT._replace(record=""), "HostDied", "it ran no consumers"),
        (SAME_BOOT._replace(record="of a later version"), "HostDied", "without a crash log"),
        (SAME_BOOT._replace(stopped="store_failed"), "Stopped", "stopped serving (store_failed)"),
        (CrashReport(), "HostDied", "unknown cause"),
    ],
)
def test_host_crash_description(report: CrashReport, kind: str, expected: str) -> None:
    error = describe_crash(report)
    assert error.type == kind
    assert expected in error.message
    assert ("(process 7)" in error.message) is (report.pid == 7)


@pytest.mark.parametrize(
    ("report", "kind", "expected"),
    [
        (
            CrashReport(pid=8, code=-9),
            "SIGKILL",
            "out-of-memory",
        ),
        (CrashReport(pid=8, code=-15), "SIGTERM", "SIGTERM"),
        (
            CrashReport(pid=8, code=-11, fatal="Segmentation fault"),
            "SIGSEGV",
            "crashed: Segmentation",
        ),
        (CrashReport(pid=8, code=-11), "SIGSEGV", "SIGSEGV"),
        (CrashReport(pid=8, code=-77), "signal 77", "signal 77"),
        (CrashReport(pid=8, code=3), "Exited", "code 3"),
        (CrashReport(pid=8, code=0), "Exited", "code 0"),
        (
            CrashReport(pid=8, record=RECORDING, same_boot=True),
            "WorkerDied",
            "the worker (process 8)",
        ),
    ],
)
def test_worker_exit_code_description(report: CrashReport, kind: str, expected: str) -> None:
    error = describe_crash(report, "worker")
    assert error.type == kind
    assert expected in error.message


def test_traceback_is_included_and_truncated() -> None:
    report = SAME_BOOT._replace(fatal="Segmentation fault", frames=FRAMES)
    assert describe_crash(report).traceback == FRAMES
    huge = describe_crash(report._replace(frames=FRAMES * 1_000))
    assert len(huge.encode()) <= LIMITS.error_bytes
    assert huge.traceback.endswith(FRAMES)  # the newest are kept


@pytest.mark.parametrize(
    ("report", "text"),
    [
        (
            SAME_BOOT._replace(fatal="Segmentation fault"),
            "SIGSEGV: the host (process 7) crashed: Segmentation fault",
        ),
        (
            SAME_BOOT,
            (
                "HostDied: the host (process 7) died without a crash log, probably from SIGKILL "
                "(for example by the out-of-memory killer) or os._exit"
            ),
        ),
    ],
)
def test_a_summary_is_one_short_line(report: CrashReport, text: str) -> None:
    assert crash_summary(describe_crash(report)) == text
