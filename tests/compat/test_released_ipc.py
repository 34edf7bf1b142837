"""Processes of each release and of this tree share a database, in every role."""

import signal

import pytest

from embedq import Broker
from embedq.broker.host import open_engine
from embedq.errors import LimitExceeded
from embedq.limits import MIB, Limits
from tests.compat.mixed_versions import (
    BOTH_WAYS,
    CHARGE,
    await_refused_takeover,
    check_debounce_logs_and_failure_handlers,
    check_job_state,
    check_jobs,
    check_killed_client,
    check_messages,
    check_refused_takeover,
    check_takeover,
    check_workflow,
)
from tests.compat.stores import WITH_OLDER_FORMAT, with_current_format
from tests.polling import wait_until
from tests.released import since

pytestmark = pytest.mark.slow

WITH_JOBS = pytest.mark.parametrize("start", since("0.2.0"), indirect=True)
WITH_WORKFLOWS = pytest.mark.parametrize("start", since("0.3.0"), indirect=True)


@BOTH_WAYS
def test_client_works_with_a_host_of_the_other_version(start, first, second):
    check_messages(start, first, second)


@pytest.mark.parametrize(
    ("start", "error"),
    [
        *((release, "but the host accepts") for release in since("0.5.0")),
        ("0.4.0", "but the host closed"),  # it does not state its limit
    ],
    indirect=["start"],
)
def test_only_the_limit_of_a_released_host_applies_to_a_request(start, error, tmp_path):
    def put(path, size, limits):
        with Broker(tmp_path / path, role="client", limits=limits) as client:
            try:
                client.queue("scans", bytes).put(bytes(size))
            finally:
                client.queue("scans", bytes).put(b"small")

    host, low = start("old", "host"), {"body_bytes": 8 * MIB, "batch_bytes": MIB}
    host(f"(other := embedq.Broker('low.db', limits=embedq.Limits(**{low}))).stats().epoch")
    put("q.db", 6 * MIB, Limits(**low))
    with pytest.raises(LimitExceeded, match=rf"has 6,291,\d+ bytes, {error}"):
        put("low.db", 6 * MIB, Limits())
    assert host("[each.queue('scans').stats().stored for each in (broker, other)]") == [2, 1]


@pytest.mark.parametrize("path", ["q.db", "d" * 110 + "/q.db"], ids=["short path", "long path"])
def test_leases_survive_a_failover_that_migrates_the_file(start, path):
    host = start("old", "host", path)
    clients = [start("old", "client", path), start("new", "auto", path)]
    host("jobs.put_many(['acked', 'held'] * 2)")
    for client in clients:
        client("jobs.get(20).ack(), (d := jobs.get(20)).body")
    host.kill()
    for client in clients:
        client("jobs.put('after')")
        assert client("(other := jobs.get(20)).body, other.ack()") == ["after", None]
    for client in clients:
        client("d.ack()")
    assert clients[0]("broker.stats().epoch, jobs.stats().stored") == [2, 0]


@BOTH_WAYS
def test_host_redelivers_after_a_client_of_the_other_version_is_killed(start, first, second):
    check_killed_client(start, first, second)


@BOTH_WAYS
@WITH_JOBS
def test_jobs_limits_and_schedules_work_with_a_host_of_the_other_version(start, first, second):
    check_jobs(start, first, second)


@WITH_JOBS
def test_job_state_survives_a_failover_that_migrates_the_file(start):
    check_job_state(start)


@BOTH_WAYS
@WITH_WORKFLOWS
def test_workflow_runs_with_a_host_of_the_other_version(start, first, second):
    check_workflow(start, first, second)


@BOTH_WAYS
@pytest.mark.parametrize("start", since("0.5.0"), indirect=True)
def test_debounce_logs_and_failure_handlers_work_with_a_host_of_the_other_version(
    start, first, second
):
    check_debounce_logs_and_failure_handlers(start, first, second)


@BOTH_WAYS
@pytest.mark.parametrize("start", since("0.5.0"), indirect=True)
def test_running_worker_keeps_its_failure_handler(start, first, second):
    host, worker, earlier = start(first, "host"), start(second, "client"), start(first, "client")
    worker(f"exec({CHARGE!r}), broker.start()")
    without_handler = CHARGE.replace("@charge.on_failure", "")
    earlier(f"exec({without_handler!r}), broker.start(), broker.stop()")

    def is_handled():
        worker("charge.enqueue(1).signal('decline')")
        return host("[each.id for each in broker.jobs.list(name='mark_unpaid')]")

    wait_until(is_handled)


@pytest.mark.parametrize("start", with_current_format(), indirect=True)
def test_release_with_the_current_format_takes_over(start):
    check_takeover(start)


@pytest.mark.parametrize("start", WITH_OLDER_FORMAT, indirect=True)
def test_refused_takeover_keeps_leases_and_messages(start):
    check_refused_takeover(start)


@pytest.mark.parametrize(
    ("start", "keeps_boot_id"),
    [(release, release in since("0.3.0")) for release in WITH_OLDER_FORMAT],
    indirect=["start"],
)
def test_refused_takeover_hides_neither_the_crash_nor_a_reboot(start, keeps_boot_id, tmp_path):
    host, old = start("new", "host"), start("old", "auto")
    host("exec('from resource import *; setrlimit(RLIMIT_CORE, (0, 0))')")
    host("broker.backend.store.record_crashes()")
    await_refused_takeover(old, host, signal.SIGABRT)
    old.kill()
    old.wait()
    with open_engine(tmp_path / "q.db", maintenance=False) as engine:
        assert "Aborted" in engine.store.deaths[1].fatal
        # If the attempt replaced the boot id in the lock file, a power loss cannot be ruled out.
        assert (engine.maintenance.verifier is None) == keeps_boot_id
        assert engine.store.previous.pid == (host.pid if keeps_boot_id else None)


@BOTH_WAYS
@pytest.mark.parametrize(
    ("start", "has_limit"),
    [(release, release not in since("0.5.0")) for release in since("0.4.0")],
    indirect=["start"],
)
def test_result_above_the_limit_of_a_released_client(start, has_limit, first, second):
    host, client = start(first, "host"), start(second, "client")
    host("[broker.queue('scans', bytes).put(bytes(15_000_000)) for _ in range(5)]")
    client("(pool := __import__('concurrent.futures').futures.ThreadPoolExecutor())")
    client("(call := pool.submit(broker.queue('scans', bytes).peek))")
    if second == "new" or not has_limit:
        assert client("len(call.result())") == 5
    else:
        assert "has 75,000," in client("call.exception()")
