"""The job monitor, with fake jobs."""

import threading
from types import SimpleNamespace

import pytest

from embedq.spark.consumers import monitor


@pytest.mark.parametrize(
    ("busy_s", "expected_s"), [(0, 0.2), (0.7, 0.9), (99, monitor.STOP_TIMEOUT_S)]
)
def test_waits_for_tasks_and_a_quiet_period_up_to_a_limit(clock, monkeypatch, busy_s, expected_s):
    start = clock.monotonic()
    job = SimpleNamespace(
        may_be_running=lambda: True,
        interrupt=lambda: None,
        kill_timeout=lambda: 0,
        is_busy=lambda: clock.monotonic() - start < busy_s + 0.01,
    )
    monkeypatch.setattr(monitor, "sleep", clock.advance)
    monitor.JobMonitor(clock).wait_until_stopped(job)
    assert clock.monotonic() - start == pytest.approx(expected_s, abs=0.11)


@pytest.mark.parametrize("error", [MemoryError, SystemExit])
def test_monitor_logs_an_unexpected_error_and_keeps_cancelling(monkeypatch, caplog, error):
    monkeypatch.setattr(monitor, "_CANCEL_INTERVAL_S", 0.001)
    monkeypatch.setattr(monitor, "is_alive", lambda _: True)
    errors, interrupted = [error], threading.Event()

    def interrupt():
        if errors:
            raise errors.pop()
        job.finished = True
        interrupted.set()

    job = SimpleNamespace(
        id="1",
        session=None,
        cancelled="timeout",
        finished=False,
        error_logged=False,
        interrupt=interrupt,
    )
    jobs = monitor.JobMonitor()
    jobs.add(job)
    assert interrupted.wait(60)
    jobs.remove(job)
    assert [record.exc_info[0] for record in caplog.records] == [error]
