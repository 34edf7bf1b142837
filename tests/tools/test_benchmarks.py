"""Smoke tests of the benchmarks. They check that cases run, never how fast."""

import asyncio
import os
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from benchmarks import producer_processes, runner, slow_sync
from benchmarks.measure import Run
from benchmarks.postgres_libraries import UncommittedJobs
from embedq import Broker
from tests.platforms import needs


def test_ratios_are_computed_within_each_round():
    table = runner.table({"a": [10, 40, 90], "b": [10, 10, 30]}, [("a", "b"), ("a", "missing")])
    assert "| a ÷ b | 3.00 | 1.00–4.00 |" in table
    assert "missing" not in table


@pytest.mark.slow
@pytest.mark.parametrize(
    ("suite", "case"),
    [
        ("producers", "put over IPC"),
        ("consumers", "2 worker processes"),
        ("consumers", "one key, batches of 100"),
        ("scaling", "stats ms, 300 queues"),
        ("listeners", "TMQ"),
        ("job_limits", "jobs beside an exhausted rate"),
        ("job_features", "3 records, stored"),
        ("outbox", "relay from SQLite"),
        ("growth", "SQLite, deletion"),
        ("migration", "migration with unique keys ms"),
    ],
)
def test_case_prints_a_row(suite, case, tmp_path, capsys):
    options = [f"--only={case}", "--rounds=1", "--scale=0.01", f"--dir={tmp_path}"]
    assert runner.main([suite, *options]) == 0
    assert f"| {case}" in capsys.readouterr().out


@pytest.mark.slow
def test_cases_inherit_the_python_path_after_the_checkout(tmp_path, monkeypatch):
    (tmp_path / "embedq.py").write_text("raise ImportError('expected the checkout')")
    (tmp_path / "sitecustomize.py").write_text("open(__file__ + '.imported', 'w').close()")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    options = ["--only=^put$", "--rounds=1", "--scale=0.001", f"--dir={tmp_path}"]
    assert runner.main(["producers", *options]) == 0
    assert (tmp_path / "sitecustomize.py.imported").exists()


@pytest.mark.slow
def test_producer_processes_print_a_row(tmp_path, capsys):
    options = ["--only=^enqueue, 4", "--rounds=1", "--scale=0.01", f"--dir={tmp_path}"]
    assert runner.main(["producer_processes", *options]) == 0
    assert "| enqueue, 4 processes" in capsys.readouterr().out


@pytest.mark.slow
def test_jobs_that_producers_did_not_store_are_reported(tmp_path):
    run = Run(tmp_path, scale=0.001)
    with Broker(run.path, role="host"), pytest.raises(RuntimeError, match="7 jobs; expected 8"):
        producer_processes.total_rate(producer_processes.embedq_producer, 1, run, lambda: 7)


@pytest.mark.slow
def test_a_failed_producer_is_reported(tmp_path):
    not_a_producer = len
    with pytest.raises(RuntimeError, match="a producer process has failed"):
        producer_processes.total_rate(not_a_producer, 2, Run(tmp_path, scale=0.001), lambda: 0)


def test_a_job_of_pgqueuer_counts_until_its_outcome_is_committed():
    batch = [object()] * 4

    async def claim_during_the_commit(_outcomes):
        await queries.dequeue(batch_size=4)

    async def work():
        await queries.dequeue(batch_size=4)
        await queries.log_jobs(batch)

    queries = SimpleNamespace(
        dequeue=AsyncMock(return_value=batch), log_jobs=claim_during_the_commit
    )
    uncommitted = UncommittedJobs(queries)
    with pytest.raises(RuntimeError, match="up to 0 uncommitted"):
        uncommitted.require_at_most(8)
    asyncio.run(work())
    assert (uncommitted.current, uncommitted.peak) == (4, 8)
    uncommitted.require_at_most(8)
    with pytest.raises(RuntimeError, match="up to 8 uncommitted"):
        uncommitted.require_at_most(7)


@pytest.mark.slow
@needs("LD_PRELOAD")
def test_sync_delay_reaches_the_syncs_of_sqlite(tmp_path, capsys):
    options = ["--only=^put$", "--rounds=1", "--scale=0.001", f"--dir={tmp_path}"]
    assert runner.main(["commits", "--sync-delay=0.1", *options]) == 0
    assert "| put, syncs per 1,000 | 1,0" in capsys.readouterr().out


def test_library_that_was_not_preloaded_is_reported(monkeypatch):
    monkeypatch.setenv("LD_PRELOAD", f"a folder/{slow_sync.LIBRARY}")
    monkeypatch.setattr("ctypes.CDLL", lambda _: object())
    with pytest.raises(RuntimeError, match="was not preloaded"):
        slow_sync.calls()


def test_negative_sync_delay_is_refused(capsys):
    with pytest.raises(SystemExit):
        runner.main(["commits", "--sync-delay=-1"])
    assert "--sync-delay must not be negative" in capsys.readouterr().err


@pytest.mark.usefixtures("postgres")
@pytest.mark.parametrize(
    ("suite", "case", "row"),
    [
        ("postgres", "1 ms", "jobs, 32 threads, 1 ms"),
        ("postgres_route", "16 MiB, database", "get of 16 MiB s, database"),
        ("postgres_workers", "prefetch=100, socket", "prefetch=100, socket"),
        ("postgres_workers", "computing worker", "enqueue ms, computing worker"),
    ],
)
def test_postgres_case_prints_its_rows(suite, case, row, tmp_path, capsys):
    options = [f"--only={case}", "--rounds=1", "--scale=0.01", f"--dir={tmp_path}"]
    assert runner.main([suite, *options]) == 0
    assert f"| {row}" in capsys.readouterr().out
