"""Process pools fit into the limit of open files, which is raised only as needed."""

import os
import sys
from contextlib import nullcontext
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from embedq import Broker
from embedq.errors import StoreFailed
from embedq.storage.disk import descriptors
from embedq.workers.consumer.options import ParsedPoolOptions
from embedq.workers.pools import open_files
from tests.platforms import needs
from tests.processes import PYTHONPATH, run

PROGRAM = """
import os, resource, sys
from embedq import Broker, StoreFailed
from embedq.workers.pools.process_pool import _pools
from tests.polling import wait_until

broker = Broker("jobs.db", grace="1s", role=os.environ["ROLE"], durability="normal")

@broker.job(pool="process", concurrency=int(os.environ["WORKERS"]))
def add(a: int, b: int) -> int:
    return a + b

def run():
    with broker:
        (pool,) = [each for each in _pools if not each.ended]
        ready = lambda: sum(each.was_ready for each in list(pool._workers))
        wait_until(lambda: ready() == pool.size)
        print(add.enqueue(2, 3).result(timeout=60), ready(), pool.spec.pool_options.concurrency)
    print(resource.getrlimit(resource.RLIMIT_NOFILE)[0])

if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (int(sys.argv[1]), int(sys.argv[2])))
    try:
        run()
    except StoreFailed as error:
        sys.exit(str(error))
"""


@dataclass(frozen=True, eq=False)
class Spec:
    pool_options: ParsedPoolOptions
    uses_processes: bool = True
    name: str = "job"


@pytest.fixture
def process(monkeypatch):
    """The simulated limits and open files of this process."""
    found = SimpleNamespace(soft=256, hard=1 << 20, used=20, others=[], is_served=True)

    def set_limit(soft):
        assert soft <= found.hard
        found.soft = soft
        return True

    def required_limit(count):
        return found.used + count if found.used + count <= found.soft else None

    monkeypatch.setattr(descriptors, "_change", descriptors._Change())
    monkeypatch.setattr(descriptors, "open_file_limits", lambda: (found.soft, found.hard))
    monkeypatch.setattr(descriptors, "set_open_file_limit", set_limit)
    monkeypatch.setattr(descriptors, "_required_limit", required_limit)
    monkeypatch.setattr(
        descriptors, "open_descriptors", lambda: [*range(found.used), *found.others]
    )
    monkeypatch.setattr(open_files, "_is_served", lambda _: found.is_served)
    monkeypatch.setattr(open_files, "_unstarted_workers", lambda: 0)
    return found


def fit(sizes, *, is_host=True, uses_processes=True, wait_until_served=lambda: None):
    specs = [Spec(ParsedPoolOptions(concurrency=each), uses_processes) for each in sizes]
    backend = SimpleNamespace(local_engine=is_host or None)
    fitted = open_files.fit_process_pools(specs, backend, wait_until_served)
    return [fitted.get(each, each.pool_options.concurrency) for each in specs]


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
def test_under_a_low_hard_limit_each_pool_gets_a_worker(process, is_host, caplog):
    sizes, totals = [16, 1, 16], []
    for process.hard in range(32, 340):
        process.soft = 32
        caplog.clear()
        fitted = fit(sizes, is_host=is_host)
        assert min(fitted) == 1
        assert abs(fitted[0] - fitted[2]) <= 1
        assert sum(fitted) == 3 or 56 + (7 if is_host else 5) * sum(fitted) <= process.soft
        assert ("fewer workers" in caplog.text) == (fitted != sizes)
        totals.append(sum(fitted))
    assert totals == sorted(totals)
    assert set(totals) == set(range(3, 34))


def test_a_server_that_starts_during_the_check_is_counted(process):
    def start_server():
        process.used += 13

    process.soft = process.hard = 78
    assert fit([4], wait_until_served=start_server) == [2]


@pytest.mark.parametrize(
    ("is_host", "free", "is_served", "spawned", "is_refused"),
    [
        (True, 12, True, [True, False], False),
        (True, 11, True, [True], True),
        (True, 20, False, [True], True),
        (False, 0, False, [False, True], False),
        (False, 3, False, [False, False], True),
    ],
)
def test_the_start_is_refused_only_if_no_worker_can_run(
    process, is_host, free, is_served, spawned, is_refused
):
    process.soft, process.is_served = process.used + free, is_served
    process.others = [process.soft + 1]  # It does not count against the limit.
    spec = Spec(ParsedPoolOptions())
    pools = [SimpleNamespace(spec=spec, lacks_descriptors=lambda e=e: not e) for e in spawned]
    with pytest.raises(StoreFailed, match="ulimit -Hn") if is_refused else nullcontext():
        open_files.check_pools_can_run(pools, SimpleNamespace(local_engine=is_host or None))


@pytest.mark.parametrize(
    ("event", "expected"),
    [("none", 256), ("descriptor", 1891), ("set", 3000), ("set between", 900), ("broker", 1891)],
)
def test_the_limit_is_restored_unless_something_relies_on_it(process, event, expected):
    with Broker(":memory:") if event == "broker" else nullcontext():
        with Broker(":memory:"):
            fit([100])
            if event == "set between":
                process.soft = 900
            fit([252])
            if event == "set":
                process.soft = 3000
            process.others = [256 if event == "descriptor" else 255]
        assert process.soft == expected
    assert event != "broker" or process.soft == 256


def test_the_workers_that_earlier_pools_will_start_are_counted(process, monkeypatch):
    monkeypatch.setattr(open_files, "_unstarted_workers", lambda: 100)
    fit([1])
    assert process.soft > 707


@pytest.mark.parametrize(
    ("soft", "used", "expected"),
    [(256, 100, 256), (256, 200, 340), (256, 250, 384), (960, 950, 1024), (1024, 1010, 1024)],
)
def test_a_host_with_many_clients_raises_the_limit_up_to_that_of_select(
    process, monkeypatch, soft, used, expected
):
    process.soft, process.used = soft, used
    monkeypatch.setattr(descriptors, "open_descriptors", lambda: pytest.fail("listed them"))
    assert descriptors.are_free(12)
    assert process.soft == expected


@pytest.mark.slow
@needs("resource limits")
@pytest.mark.parametrize(
    ("role", "soft", "hard", "workers"),
    [
        ("host", 40, 256, 2),
        ("host", 53, 53, 2),
        ("host", 40, 72, 9),
        ("client", 48, 256, 6),
        ("client", 48, 72, 12),
    ],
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
    result, started, concurrency, final_soft = map(int, done.stdout.split())
    assert (result, concurrency, final_soft) == (5, workers, soft)
    assert (started < workers) == ("fewer workers" in done.stderr) == (hard < 256)
