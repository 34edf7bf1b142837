"""Smoke tests of the benchmarks. They check that cases run, never how fast."""

import asyncio
import os
from contextlib import nullcontext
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


def test_baseline_is_compared_with_the_peer_and_with_this_checkout():
    samples = {"a": [60], "a [old]": [20], "b": [30], "b [old]": [5], "peer": [10]}
    table = runner.table(samples, [("a", "peer"), ("a", "b")], [" [old]"])
    assert "| a [old] ÷ peer | 2.00 |" in table
    assert "| a [old] ÷ b [old] | 4.00 |" in table
    assert "| a ÷ a [old] | 3.00 |" in table


def test_peer_is_not_repeated_for_baselines(tmp_path, monkeypatch):
    measured = []

    def measure(_suite, case, checkout, _options, _round_number):
        measured.append((case, checkout))
        return {case: 1}

    monkeypatch.setattr(runner, "measure", measure)
    baselines = [tmp_path / "one", tmp_path / "two"]
    for each in baselines:
        (each / "embedq").mkdir(parents=True)
    options = [f"--baseline={each}" for each in baselines]
    assert runner.main(["clients", "--only=get . ack", "--rounds=1", *options]) == 0
    current = runner.PACKAGE.parents[1]
    assert measured == [
        ("get + ack", current),
        *(("get + ack", each.resolve()) for each in baselines),
        ("Redis get + ack", current),
    ]


def test_baseline_that_is_no_checkout_is_refused(tmp_path, capsys):
    with pytest.raises(SystemExit):
        runner.main(["commits", "--only=^$", f"--baseline={tmp_path}"])
    assert "has no folder embedq" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("suite", "case"),
    [
        ("producers", "put over IPC"),
        ("consumers", "2 worker processes"),
        ("consumers", "one key, batches of 100"),
        ("clients", "aenqueue, 8 tasks"),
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
@pytest.mark.parametrize(
    ("suite", "pattern", "row"),
    [
        ("producer_processes", "^enqueue and run, 1 process$", "enqueue and run, 1 process"),
        ("producer_processes", "^enqueue, 4 processes$", "enqueue, 4 processes"),
        ("clients", "^get . put", "get + put + ack"),
        ("http_api", "in a client", "client's POST /jobs"),
        ("interfaces", "input_rows, 700", "enqueue rows, HTTP, 700, ms"),
        *(
            ("interfaces", f"{subject}, 700", f"{row}, command, 700, ms")
            for subject, row in [
                ("batches", "watch"),
                ("quotas", "quota status"),
                ("workflows", "signal"),
                ("failures", "redrive a batch"),
                ("snoozes", "wake all"),
                ("streams", "list streams"),
            ]
        ),
        ("startup", "jobs list", "embedq jobs list: CPU ms"),
        ("watch", "idle", "idle watchers, % of the host's core"),
        ("watch", "change", "progress to a client's watcher, p50 ms"),
    ],
)
def test_case_with_clients_prints_a_row(suite, pattern, row, tmp_path, capsys):
    options = [f"--only={pattern}", "--rounds=1", "--scale=0.01", f"--dir={tmp_path}"]
    assert runner.main([suite, *options]) == 0
    assert f"| {row} |" in capsys.readouterr().out


def test_completion_rate_includes_the_time_until_the_last_result(tmp_path, monkeypatch):
    polls = []

    def completed():
        """Complete one job per poll. Each poll takes one second of the replaced clock."""
        polls.append(None)
        return len(polls)

    monkeypatch.setattr(producer_processes, "producer_pool", lambda *_: nullcontext([]))
    monkeypatch.setattr(producer_processes, "run_phase", lambda *_: 3)
    monkeypatch.setattr(producer_processes, "perf_counter", lambda: len(polls))
    assert producer_processes.completion_rate(None, 1, Run(tmp_path, scale=1), completed) == 1
    assert len(polls) == 6


@pytest.mark.slow
def test_jobs_that_producers_did_not_store_are_reported(tmp_path):
    run = Run(tmp_path, scale=0.001)
    with Broker(run.path, role="host"), pytest.raises(RuntimeError, match="has 1 jobs; expected"):
        producer_processes.enqueue_rate(producer_processes.embedq_producer, 1, run, lambda: 1)


@pytest.mark.slow
def test_a_failed_producer_is_reported(tmp_path):
    not_a_producer = len
    with pytest.raises(RuntimeError, match="a producer process has failed"):
        producer_processes.enqueue_rate(not_a_producer, 2, Run(tmp_path, scale=0.001), lambda: 0)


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


@pytest.mark.slow
@needs("LD_PRELOAD")
def test_case_can_have_its_own_sync_delay(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("benchmarks.commits.SYNC_DELAYS", {"put": 0.1}, raising=False)
    options = ["--only=^put$", "--rounds=1", "--scale=0.001", f"--dir={tmp_path}"]
    assert runner.main(["commits", *options]) == 0
    assert "| put, syncs per 1,000 |" in capsys.readouterr().out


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
