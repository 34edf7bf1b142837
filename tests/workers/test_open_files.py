"""Process pools fit into the limit of open files, which is raised only as needed."""

import os
import sys
from types import SimpleNamespace

import pytest

from embedq import Broker
from embedq.errors import StoreFailed
from embedq.storage.disk import descriptors
from embedq.workers import open_files
from tests.platforms import needs
from tests.processes import PYTHONPATH, run

PROGRAM = """
import os, resource, sys
from embedq import Broker
from embedq.workers.process_pool import _pools
from tests.polling import wait_until

broker = Broker("jobs.db", grace="1s", role=os.environ["ROLE"], durability="normal")

@broker.job(pool="process", concurrency=int(os.environ["WORKERS"]))
def add(a: int, b: int) -> int:
    return a + b

if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (int(sys.argv[1]), int(sys.argv[2])))
    with broker:
        (pool,) = _pools
        ready = lambda: sum(each.was_ready for each in list(pool._workers))
        wait_until(lambda: ready() == pool.spec.concurrency)
        print(add.enqueue(2, 3).result(timeout=60), ready())
"""


@pytest.fixture
def process(monkeypatch):
    """The simulated limits and open files of this process."""
    found = SimpleNamespace(soft=256, hard=1 << 20, used=20)

    def set_limit(soft):
        assert found.soft < soft <= found.hard
        found.soft = soft
        return True

    monkeypatch.setattr(descriptors, "open_file_limits", lambda: (found.soft, found.hard))
    monkeypatch.setattr(descriptors, "set_open_file_limit", set_limit)
    for module in (descriptors, open_files):
        monkeypatch.setattr(module, "count_open_files", lambda: found.used)
    monkeypatch.setattr(open_files, "_is_served", lambda _: False)
    monkeypatch.setattr(open_files, "_unstarted_workers", lambda: 0)
    return found


def fit(sizes, *, is_host=True, uses_processes=True):
    specs = [
        SimpleNamespace(name="job", uses_processes=uses_processes, concurrency=each)
        for each in sizes
    ]
    open_files.fit_process_pools(specs, SimpleNamespace(local_engine=is_host or None))
    return [each.concurrency for each in specs]


@pytest.mark.parametrize("is_host", [True, False])
@pytest.mark.parametrize("soft", [256, 1024])
def test_the_soft_limit_is_raised_only_as_needed(process, is_host, soft):
    for workers in range(1, 257):
        process.soft = soft
        assert fit([workers], is_host=is_host) == [workers]
        needed = 50 + (13 + 7 * workers if is_host else 5 * workers)
        assert needed <= process.soft <= (soft if needed <= soft else needed + 64)
        assert (process.soft > 1024) == (needed > 1024)


def test_thread_pools_leave_the_limit_unchanged(process):
    assert fit([1000], uses_processes=False) == [1000]
    assert process.soft == 256


@pytest.mark.parametrize("is_host", [True, False])
def test_under_a_low_hard_limit_each_pool_gets_a_worker_or_the_start_is_refused(
    process, is_host, caplog
):
    sizes, totals = [16, 1, 16], []
    for process.hard in range(32, 340):
        process.soft = 32
        caplog.clear()
        try:
            fitted = fit(sizes, is_host=is_host)
        except StoreFailed:
            totals.append(0)
            continue
        assert min(fitted) == 1
        assert abs(fitted[0] - fitted[2]) <= 1
        assert 36 + (25 + 7 * sum(fitted) if is_host else 5 * sum(fitted)) <= process.soft
        assert ("fewer workers" in caplog.text) == (fitted != sizes)
        totals.append(sum(fitted))
    assert totals == sorted(totals)
    assert set(totals) == {0, *range(3, 34)}


def test_a_server_that_starts_during_the_check_is_counted(process, monkeypatch):
    def start_server(_backend):
        process.used += 13
        return True

    process.soft = process.hard = 61
    monkeypatch.setattr(open_files, "_is_served", start_server)
    with pytest.raises(StoreFailed, match="ulimit -Hn"):
        fit([1])


def test_the_workers_that_earlier_pools_will_start_are_counted(process, monkeypatch):
    monkeypatch.setattr(open_files, "_unstarted_workers", lambda: 100)
    fit([1])
    assert process.soft > 707


@pytest.mark.parametrize(
    ("soft", "used", "expected"),
    [(256, 100, 256), (256, 200, 340), (960, 950, 1024), (1024, 1020, 1024)],
)
def test_a_host_with_many_clients_raises_the_limit_up_to_that_of_select(
    process, soft, used, expected
):
    process.soft, process.used = soft, used
    assert descriptors.are_free(12)
    assert process.soft == expected


@pytest.mark.slow
@needs("resource limits")
@pytest.mark.parametrize(
    ("role", "soft", "hard", "workers"),
    [("host", 40, 256, 2), ("host", 40, 72, 9), ("client", 48, 256, 6), ("client", 48, 72, 12)],
)
def test_jobs_run_although_the_pool_exceeds_the_limit(tmp_path, role, soft, hard, workers):
    (tmp_path / "program.py").write_text(PROGRAM)
    env = {**os.environ, "PYTHONPATH": PYTHONPATH, "ROLE": role, "WORKERS": str(workers)}
    host = Broker(tmp_path / "jobs.db")
    try:
        if role == "client":
            host.start()
        command = [sys.executable, "program.py", str(soft), str(hard)]
        done = run(command, cwd=tmp_path, env=env, capture_output=True, text=True)
    finally:
        host.stop()
    assert done.returncode == 0, done.stderr
    result, started = map(int, done.stdout.split())
    assert result == 5
    assert (started < workers) == ("fewer workers" in done.stderr) == (hard < 256)
