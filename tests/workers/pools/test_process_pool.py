"""Worker crashes, timeouts, recycling and events."""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
import os
import signal
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from embedq import Broker
from embedq.envelope.lifecycle import Outcome
from embedq.errors import UsageError
from embedq.ipc.host.recovery import SessionCleanup
from embedq.ipc.progress.table import ProgressTable
from embedq.telemetry.events import Notice
from embedq.workers.pools.worker_handle import State, WorkerHandle
from tests.platforms import WINDOWS, needs
from tests.workers.crash_codes import SEGFAULT_TEXT
from tests.workers.process_app import App, until

pytestmark = pytest.mark.slow

CRASHING = """
jobs = broker.queue("jobs", retry=AT_ONCE)

@jobs.consumer(pool="process", concurrency=2)
def work(n: int) -> None:
    note("start", n, os.getpid())
    if n == 13:
        os.kill(os.getpid(), signal.SIGKILL)
    if n == 17:
        ctypes.c_int.from_address(8).value
    note("end", n, os.getpid())
"""


@pytest.mark.essential
def test_poison_message_is_dead_lettered_after_three_worker_crashes(tmp_path: Path) -> None:
    with App(tmp_path, CRASHING) as app:
        app.put("jobs", *range(40))
        app.wait("jobs")
        until(lambda: len(app.events("worker_died")) == 6)
        starts = Counter(int(words[1]) for words in app.records() if words[0] == "start")
        ends = Counter(int(words[1]) for words in app.records() if words[0] == "end")
        assert starts.pop(13) == starts.pop(17) == 3
        assert starts == ends == dict.fromkeys(set(range(40)) - {13, 17}, 1)
        dead_letters = {dead_letter.body: dead_letter for dead_letter in app.dead_letters("jobs")}
        deaths = app.events("worker_died")
        # Each crash is reported for the process that handled the message.
        assert {death["pid"] for death in deaths} == {
            int(words[2])
            for words in app.records()
            if words[:2] in (["start", "13"], ["start", "17"])
        }
        for death in deaths:
            assert (death["started"], len(death["messages"])) == (1, 1)
            assert death["worker"].startswith("embedq-worker-work-")
        until(lambda: len(app.pids) == 2)
    killed, crashed = dead_letters[b"13"], dead_letters[b"17"]
    assert [attempt.error.type for attempt in killed.attempts] == ["SIGKILL"] * 3
    assert [attempt.error.type for attempt in crashed.attempts] == ["SIGSEGV"] * 3
    assert "in work" in crashed.attempts[-1].error.traceback  # From faulthandler.
    by_message = {death["messages"][0]: death for death in deaths}
    assert "SIGKILL" in by_message[killed.id]["cause"]
    if sys.platform in ("linux", "win32"):
        assert any(death["rss"] > 0 for death in deaths)
    assert SEGFAULT_TEXT in by_message[crashed.id]["cause"]


QUICK = """
if is_worker():  # Claim 1, 4 and 16 messages, regardless of machine speed.
    from embedq.workers.claiming import prefetch
    prefetch.WARMUP_CALLS, prefetch.PREFETCH_S, prefetch.HOLD_S = 1, 1e6, 1e6

jobs = broker.queue("jobs", retry=AT_ONCE)

@jobs.consumer(pool="process")
def work(n: int, delivery: Delivery) -> None:
    note("start", n, delivery.attempt, os.getpid())
    if n == 6 and delivery.attempt == 1:
        time.sleep(60)
"""
NO_PROGRESS_RECORD = (
    "from embedq.ipc.progress.table import ProgressTable as T\nT.end = T.ack = lambda *_: None\n"
)


def starts_after_a_kill(app: App) -> dict[int, int]:
    """Kill a worker during a prefetched chunk and return the start count of each message."""
    app.put("jobs", *range(21))
    until(lambda: any(words[1] == "6" for words in app.records()))
    os.kill(int(app.records()[-1][3]), signal.SIGKILL)
    app.wait("jobs")
    return Counter(int(words[1]) for words in app.records())


@pytest.mark.essential
def test_messages_finished_before_a_kill_are_not_redelivered(tmp_path: Path) -> None:
    with App(tmp_path, QUICK) as app:
        starts = starts_after_a_kill(app)
        assert starts == dict.fromkeys(range(21), 1) | {6: 2}
        (crash,) = app.events("crashed_delivery")
        assert crash["seq"] == 7
        assert [fields["started"] for fields in app.events("worker_died")] == [1]


def test_planted_missing_progress_record_is_detected(tmp_path: Path) -> None:
    with App(tmp_path, QUICK, NO_PROGRESS_RECORD) as app:
        starts = starts_after_a_kill(app)
    assert ProgressTable.end.__name__ == "end", "the fault is in this process, too"
    assert starts[5] == 2


TIMEOUTS = """
jobs = broker.queue("jobs", max_attempts=1)
calm = broker.queue("calm")

@jobs.consumer(pool="process", concurrency=3, timeout="0.4s")
def work(how: str) -> None:
    note("start", how)
    if how == "sleep":
        time.sleep(600)
    elif how == "spin":
        while True:
            pass
    elif how == "socket":
        socket.create_server(("127.0.0.1", 0)).accept()
    elif how == "swallow":
        while True:
            try:
                time.sleep(600)
            except TimeoutError:
                note("swallowed", how)
    elif how == "suppress":
        while True:
            try:
                time.sleep(600)
            except BaseException:
                note("swallowed", how)
    elif how == "regex":
        re.match("(a+)+b", "a" * 60)
    elif how == "gil":
        sum(range(10**13))

@calm.consumer(pool="process", timeout="60s")
def be_calm(n: int) -> None:
    note("calm", n, os.getpid())

waits = broker.queue("waits", max_attempts=1)

@waits.consumer(pool="process", timeout="0.4s")
async def wait(how: str) -> None:
    note("start", how, time.monotonic())
    try:
        await asyncio.sleep(600)
    finally:
        note("cancelled", how)
"""


@pytest.mark.essential
def test_timeout_stops_any_handler(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def reap_late(worker: WorkerHandle, reap: Any = WorkerHandle.reap) -> object:
        """Like a supervisor on a loaded machine, reap only after the host has handled the exit."""
        if worker.state is State.KILLED:
            until(lambda: any(each["pid"] == worker.pid for each in app.events("worker_died")))
        return reap(worker)

    monkeypatch.setattr(WorkerHandle, "reap", reap_late)
    kinds = ["sleep", "spin", "socket", "swallow", "suppress", "regex", "gil"]
    with App(tmp_path, TIMEOUTS) as app:
        app.put("calm", 0)
        app.wait("calm")
        app.put("jobs", *kinds)
        app.put("waits", "await")
        app.wait("jobs", "waits")
        app.put("calm", 1)
        app.wait("calm")
        until(lambda: len(app.events("worker_died")) >= (4 if WINDOWS else 2))
        dead_letters = {
            dead_letter.body.decode(): dead_letter for dead_letter in app.dead_letters("jobs")
        }
        dead_letters |= {
            dead_letter.body.decode(): dead_letter for dead_letter in app.dead_letters("waits")
        }
        deaths = app.events("worker_died")
    assert len({words[2] for words in app.records() if words[0] == "calm"}) == 1
    assert ["cancelled", "await"] in app.records()
    assert ["swallowed", "swallow"] in app.records()
    assert ["swallowed", "suppress"] in app.records()
    for kind in [*kinds, "await"]:
        (attempt,) = dead_letters[kind].attempts
        assert attempt.error.type == "Timeout", kind
        assert "0.4" in attempt.error.message, kind
        assert attempt.outcome == Outcome.TIMED_OUT, kind
    # Nothing but SIGKILL ends these. Windows cannot interrupt C code or a wait for a socket.
    blocked = ["suppress", "gil", *(["socket", "regex"] if WINDOWS else [])]
    killed = {death["messages"][0]: death for death in deaths}
    assert set(killed) == {dead_letters[kind].id for kind in blocked}
    assert all("Timeout" in death["cause"] for death in deaths)
    assert not app.events("suspect")


ENDED_BY_SIGKILL = """
broker = Broker(FOLDER / "app.db", role="{role}")
jobs = broker.queue("jobs", max_attempts=1, lease="0.3s")

@jobs.consumer(pool="process", timeout={timeout})
def work(n: int) -> None:
    {statement}
"""


@pytest.mark.parametrize(
    ("role", "timeout", "statement", "expected"),
    [
        ("host", 0.05, "sum(range(10**13))", "Timeout"),
        ("client", None, "os.kill(os.getpid(), signal.SIGKILL)", "SIGKILL"),
    ],
    ids=["timeout in the host", "crash in a client"],
)
def test_late_exit_report_is_stored_with_the_attempt(
    tmp_path, monkeypatch, *, role, timeout, statement, expected
):
    def report_late(worker, *arguments, report=WorkerHandle._exit_report):
        """Block the supervisor beyond the lease, and the host's wait for an absent supervisor."""
        monkeypatch.setattr(WorkerHandle, "_exit_report", report)
        settled.wait(1.0)
        return report(worker, *arguments)

    async def settle_late(*arguments, settle=SessionCleanup._settle):
        await asyncio.to_thread(settled.wait, 1.0)
        return await settle(*arguments)

    settled = threading.Event()
    monkeypatch.setattr(WorkerHandle, "_exit_report", report_late)
    monkeypatch.setattr(SessionCleanup, "_settle", settle_late)
    source = ENDED_BY_SIGKILL.format(role=role, timeout=timeout, statement=statement)
    with (
        Broker(tmp_path / "app.db") if role == "client" else nullcontext(),
        App(tmp_path, source) as app,
    ):
        app.put("jobs", 1)
        app.wait("jobs")
        settled.set()
        (dead_letter,) = app.dead_letters("jobs")
    assert [attempt.error.type for attempt in dead_letter.attempts] == [expected]


FAILING = """
jobs = broker.queue("jobs", max_attempts=1)

@jobs.consumer(pool="process")
def work(n: int) -> None:
    print("the handler prints", n, flush=True)
    raise ValueError("no %d" % n)
"""


def test_worker_events_reach_the_application_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, capfd: pytest.CaptureFixture[str]
) -> None:
    source = FAILING + 'broker.on("handler_failed", lambda notice: note("heard", os.getpid()))\n'
    with caplog.at_level(logging.INFO, "embedq"), App(tmp_path, source) as app:
        app.put("jobs", 1, 2)
        app.wait("jobs")
        until(lambda: len(app.events("handler_failed")) == 2)
        stats = app.broker.queue("jobs").stats()
        assert stats.events["handler_failed"] == 2
    fields = app.events("handler_failed")[0]
    assert (fields["queue"], fields["consumer"], fields["seq"]) == ("jobs", "work", 1)
    assert fields["error"] == "ValueError: no 1"
    assert sum("attempt 1: ValueError: no 1" in each.getMessage() for each in caplog.records) == 1
    assert app.records() == [["heard", str(os.getpid())]] * 2
    out, err = capfd.readouterr()
    assert f"the handler prints 1{os.linesep}the handler prints 2{os.linesep}" in out
    assert "ValueError" not in err


RECYCLED = """
jobs = broker.queue("jobs")
large = broker.queue("large")
idle = broker.queue("idle")
kept = []

@jobs.consumer(pool="process", concurrency=2, max_messages=5)
def work(n: int) -> None:
    note("work", n, os.getpid())
    time.sleep(0.02)

@large.consumer(pool="process", max_rss="120MB")
def grow(n: int) -> None:
    note("grow", n, os.getpid())
    kept.append(b"x" * (150 << 20))

@idle.consumer(pool="process", max_age="1s")
def wait(n: int) -> None:
    note("wait", n, os.getpid())
"""


@pytest.mark.skipif(sys.platform == "darwin", reason="only on systems that report current memory")
def test_recycled_worker_exits_after_its_successor_is_ready(tmp_path: Path) -> None:
    with App(tmp_path, RECYCLED) as app:
        jobs, large, idle = app.pools
        until(lambda: len(app.events("consumer_registered")) == 3)
        app.put("jobs", 0, 1)
        app.wait("jobs")
        first_of_idle = idle.pids
        app.put("large", 0)
        fewest, last = 9, 1

        def recycled(name: str) -> int:
            return sum(fields["consumer"] == name for fields in app.events("worker_recycled"))

        def put_and_check() -> bool:
            nonlocal fewest, last
            fewest = min(fewest, len(jobs.pids))
            app.pids  # noqa: B018 - records the pids for the leak check
            app.put("jobs", last := last + 1)
            app.wait("jobs")
            return bool(recycled("work") > 2 and recycled("grow") and recycled("wait"))

        until(put_and_check)
        app.wait("jobs", "large")
        assert fewest >= 2, "capacity was lost"
        until(lambda: idle.pids != first_of_idle and first_of_idle[0] not in idle.pids)
        until(lambda: len(large.pids) == 1)
        reasons = {
            fields["consumer"]: fields["reason"] for fields in app.events("worker_recycled")
        }
    done = Counter(words[1] for words in app.records() if words[0] == "work")
    assert done == {str(n): 1 for n in range(last + 1)}
    assert len({words[2] for words in app.records() if words[0] == "work"}) > 2
    assert reasons["work"].endswith(" messages")
    assert reasons["grow"].endswith(" MB of memory")
    assert reasons["wait"].endswith(" seconds")
    assert not app.events("worker_died")


BROKEN = """
jobs = broker.queue("jobs")
if is_worker():
    note("import", time.monotonic())
    if not (FOLDER / "fixed").exists():
        {what}

@jobs.consumer(pool="process")
def work(n: int) -> None:
    note("work", n)
"""


@pytest.mark.parametrize(
    ("what", "expected"),
    [
        ('raise ValueError("the table is missing")', "ValueError: the table is missing"),
        ("broker = Broker(FOLDER / 'other.db'); jobs = broker.queue('others')", "no consumer"),
        ("os._exit(3)", "exit code 3 before it was ready"),
        ("sys.exit(4)", "SystemExit: 4"),
    ],
    ids=["raises", "registers another one", "exits", "asks to exit"],
)
def test_startup_failure_is_reported_and_retried(tmp_path: Path, what: str, expected: str) -> None:
    with App(tmp_path, BROKEN.format(what=what)) as app:
        app.put("jobs", 1)
        until(lambda: len(app.events("worker_refused")) >= 2)
        (tmp_path / "fixed").touch()
        app.wait("jobs")
        assert app.records()[-1] == ["work", "1"]
        refusals = app.events("worker_refused")
        assert expected in refusals[0]["error"]
        assert refusals[0]["number"] == 1
        assert refusals[0]["consumer"] == "work"
        assert app.pools[0]._slots[0].failures >= 2, "the restart backoff did not grow"
        assert not app.events("crashed_delivery")


#: Queued notifications are never sent, as if the worker always died before its sender thread ran.
STALLED_SENDER = """
from embedq.workers.pools.worker_status import NotificationSender
NotificationSender.send = lambda *_: None
"""


def test_crash_in_the_first_handler_is_not_a_startup_failure(tmp_path: Path) -> None:
    source = CRASHING.replace("concurrency=2", "concurrency=1")
    with App(tmp_path, source, STALLED_SENDER) as app:
        app.put("jobs", 13)
        until(lambda: app.pools[0].runner.metrics.restarts)
    assert app.records()[0][:2] == ["start", "13"]
    assert app.events("worker_refused") == []


def test_startup_error_is_sent_before_the_worker_exits(tmp_path: Path) -> None:
    source = BROKEN.format(what='raise ValueError("the table is missing")')
    with App(tmp_path, source, STALLED_SENDER) as app:
        until(lambda: app.events("worker_refused"))
    assert "ValueError: the table is missing" in app.events("worker_refused")[0]["error"]


@pytest.fixture
def without_sigchld() -> Iterator[None]:
    before = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    yield
    signal.signal(signal.SIGCHLD, before)


@needs("SIGCHLD")
@pytest.mark.parametrize("pidfds", [True, False])
@pytest.mark.usefixtures("without_sigchld")
def test_pool_works_when_sigchld_is_ignored(tmp_path, monkeypatch, pidfds):
    if not pidfds:
        monkeypatch.delattr(os, "pidfd_open", raising=False)
    with App(tmp_path, CRASHING) as app:
        app.put("jobs", 1, 13, 2)
        app.wait("jobs")
        (dead_letter,) = app.dead_letters("jobs")
        until(lambda: len(app.pids) == 2)
    assert not multiprocessing.active_children()
    assert str(dead_letter.reason) == "crashed"
    assert {words[1] for words in app.records() if words[0] == "end"} == {"1", "2"}


def test_a_broker_in_memory_has_no_worker_processes() -> None:
    broker = Broker(":memory:")
    broker.queue("jobs").consumer(pool="process")(_handle)
    with pytest.raises(UsageError, match="in memory"):
        broker.start()
    broker.stop()


def _handle(body: int) -> None:
    """Do nothing."""


STOPPED = """
jobs = broker.queue("jobs", retry=AT_ONCE)

@jobs.consumer(pool="process", concurrency=2)
def work(n: int, delivery: Delivery) -> None:
    note("start", n, delivery.attempt, os.getpid())
    if (n, delivery.attempt) == (0, 1):
        os.kill(os.getpid(), signal.SIGSTOP)
    time.sleep(0.02)
    note("end", n, delivery.attempt, os.getpid())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only on Linux is a heartbeat this quick")
def test_suspended_worker_loses_its_lease_and_resumes_later(tmp_path, monkeypatch):
    monkeypatch.setattr("embedq.ipc.host.router._HEARTBEAT_MS", 200)
    monkeypatch.setattr("embedq.ipc.host.router._HEARTBEAT_TIMEOUT_MS", 1000)
    with App(tmp_path, STOPPED) as app:
        app.put("jobs", 0)
        until(app.records)
        stopped = int(app.records()[0][3])
        try:
            app.wait("jobs")  # The other worker handles it.
        finally:
            os.kill(stopped, signal.SIGCONT)
        until(lambda: ["end", "0", "1", str(stopped)] in app.records())
        (lost,) = app.events("client_lost")
        assert (lost["pid"], lost["started"]) == (stopped, 1)
        again = next(words for words in app.records() if words[:3] == ["end", "0", "2"])
        assert int(again[3]) != stopped

        def both_work() -> bool:
            app.put("jobs", 1, 1)
            app.wait("jobs")
            return len({words[3] for words in app.records() if words[1] == "1"}) == 2

        until(both_work)
        app.wait("jobs")
        assert not app.dead_letters("jobs")


GIL = """
jobs = broker.queue("jobs", lease="1s", retry=AT_ONCE)

@jobs.consumer(pool="process")
def work(how: str, delivery: Delivery) -> None:
    note("start", how, delivery.attempt)
    if how == "gil":
        began, most = time.monotonic(), 10**6
        while time.monotonic() - began < 1.5:  # in few and long calls that keep the GIL
            sum(range(most))
            most = min(2 * most, 10**8)
    else:
        time.sleep(1.5)
    note("end", how)
"""


def test_lease_is_renewed_while_the_handler_runs(
    tmp_path: Path,
) -> None:
    with App(tmp_path, GIL) as app:
        app.put("jobs", "gil", "sleep")
        app.wait("jobs")
        assert app.records() == [
            ["start", "gil", "1"],
            ["end", "gil"],
            ["start", "sleep", "1"],
            ["end", "sleep"],
        ]
        assert not app.events("lease_expired")


def test_pool_runs_in_a_client_process(tmp_path: Path) -> None:
    client = 'broker = Broker(FOLDER / "app.db", grace="20s", role="client")\n'
    with Broker(tmp_path / "app.db") as host:
        host.wait_until_served()
        deaths: list[Notice] = []
        host.on("worker_died", deaths.append)
        with App(tmp_path, client + CRASHING) as app:
            app.put("jobs", *range(10), 13)
            app.wait("jobs")
            (dead_letter,) = app.dead_letters("jobs")
            until(lambda: len(deaths) == 3)
            until(lambda: len(app.events("worker_died")) == 3)
        # The client has reported the exit codes to the host.
        assert [attempt.error.type for attempt in dead_letter.attempts if attempt.error] == (
            ["SIGKILL"] * 3
        )
        starts = Counter(int(words[1]) for words in app.records() if words[0] == "start")
        assert starts == dict.fromkeys(range(10), 1) | {13: 3}


def test_recycled_worker_has_the_grace_period_of_its_broker(tmp_path: Path) -> None:
    with App(tmp_path, 'broker = Broker(FOLDER / "app.db", grace="5m")\n' + FAILING) as app:
        assert app.pools[0]._exit_grace_s == 300


DELETED = """
jobs = broker.queue("jobs")

@jobs.consumer(pool="process", concurrency=2)
def work(n: int) -> None:
    note("end", n)
"""


@pytest.mark.parametrize("when", ["serving", "starting"])
@pytest.mark.parametrize("deleted", ["queue", "group"])
def test_pool_stops_when_its_queue_or_group_is_deleted(
    tmp_path: Path, deleted: str, when: str
) -> None:
    gate = 'while not (FOLDER / "open").exists(): time.sleep(0.01)'
    with App(tmp_path, DELETED, gate) as app:
        queue, admin = app.module.jobs, app.broker.backend.admin
        if when == "serving":
            (tmp_path / "open").touch()
            queue.put(1)
            queue.join(60)
        (queue.delete if deleted == "queue" else queue.group("default").remove)()
        (tmp_path / "open").touch()
        until(lambda: app.pools[0].ended, timeout=15)
        assert "GroupNotFound" in app.events("consumer_error")[0]["error"]
        if deleted == "queue":
            assert "jobs" not in admin.queues()
        else:
            assert not admin.info("jobs").groups
        app.broker.backend.events.flush()
        app.notices[:] = [each for each in app.notices if each.name != "purged"]
