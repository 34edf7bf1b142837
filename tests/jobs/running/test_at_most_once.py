"""A call of a job with `at_most_once` never starts again by itself."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import pytest

import embedq
from embedq import Broker, InvalidOption, Retry, RetryPolicy, StaleLease
from embedq.broker.dispositions import NOT_REPEATED
from embedq.broker.jobs.suspension import Opening, WaitRequest
from embedq.broker.settlement.acks import ReleaseTask
from embedq.envelope.lifecycle import Outcome
from embedq.jobs.running import at_most_once
from embedq.storage.read import journal
from embedq.testing import Crash, Sandbox
from tests import processes
from tests.jobs import deploy
from tests.polling import wait_until

ENDLESS = RetryPolicy(max_attempts=None, base="1h", jitter="none")


@pytest.fixture
def app(path):
    return Broker(path)


@pytest.fixture
def box(app, sandbox_storage):
    with Sandbox() as sandbox:
        yield sandbox


def dead_letter(broker):
    (letter,) = wait_until(broker.queue("once").dead.list)
    assert letter.detail.startswith(NOT_REPEATED)
    return letter


def once(broker, **options):
    return broker.job(name="once", at_most_once=True, **options)


def record_start(delivery, run_id=1):
    admin, lease = delivery.backend.admin, delivery.lease
    return admin.job_record_start("once", lease.seq, lease.counter, run_id)


@pytest.mark.parametrize(
    ("error", "reason"),
    [(ValueError, "max_attempts"), (Retry, "max_attempts"), (Crash, "crashed")],
)
def test_failed_call_starts_again_only_after_a_redrive(app, box, error, reason):
    starts, failures = [], []
    app.queue("once", retry=ENDLESS)

    @once(app)
    def job():
        starts.append(1)
        raise error

    @job.on_failure
    def report(status):
        failures.append(status)

    handle = job.using(max_attempts=9).enqueue()
    for count in (1, 2):
        assert "retry" not in [attempt.outcome for attempt in box.run_until_idle()]
        assert dead_letter(app).reason == reason
        assert (len(starts), len(failures)) == (count, count)
        assert handle.status().attempts == 1
        assert not handle.status().steps
        assert app.jobs.redrive([handle.id]) == [handle.id]


def test_waits_step_retries_and_continuations_are_not_repeats(app, box):
    values = iter(["invalid", "1", "2"])

    @once(app)
    def job(total: int):
        retried = embedq.step.using(retry=RetryPolicy(2, base="1m"))
        total += retried("parse", lambda: int(next(values)))
        embedq.sleep("pause", "1m")
        if total == 1:
            embedq.continue_as(job.call(total))
        return total

    handle = job.enqueue(0)
    box.advance("1h")
    assert handle.result(0) == 3


def test_resumed_run_keeps_its_marker_when_it_updates_the_journal(app, box):
    has_started = []

    @once(app)
    async def job():
        await asyncio.gather(embedq.asleep("short", "1s"), embedq.asleep("long", "2s"))
        with suppress(ValueError):
            await embedq.astep("caught", int, "invalid")
        await embedq.astep("next", str, embedq.current_job().attempt)
        has_started.append(app.backend.reader.read(journal.has_start_marker, seq))
        raise Crash

    seq = app.backend.ids.decode(job.enqueue().id)
    box.advance("1h")
    assert has_started == [True]
    assert dead_letter(app).reason == "crashed"


def test_only_a_redrive_of_the_parent_repeats_a_child(app, box):
    starts = []

    @once(app)
    def child():
        starts.append(1)
        raise ValueError

    @app.job
    def parent():
        try:
            embedq.gather("children", [child.call()])
        except embedq.EmbedqError as error:
            raise Retry from error

    handle = parent.enqueue()
    box.advance("1h")
    assert len(starts) == 1
    app.jobs.redrive([handle.id])
    box.advance("1h")
    assert len(starts) == 2


def test_suspended_call_runs_its_cleanup(app, box):
    undone = []

    @once(app)
    def job():
        try:
            embedq.wait_for("approval")
        except embedq.JobCancelled:
            embedq.step("undo", undone.append, 1)
            raise

    handle = job.enqueue()
    box.run_until_idle()
    handle.cancel(cleanup=True)
    box.run_until_idle()
    assert (handle.status().state, undone) == ("cancelled", [1])


def test_crash_before_the_start_keeps_the_call_under_any_attempt_limit(app, box):
    single = RetryPolicy(max_attempts=1)
    app.queue("once", retry=single)
    crashes = [Crash()]

    @app.around_handler
    def crash_once():
        if crashes:
            raise crashes.pop()
        yield

    handle = once(app, retry=single)(lambda: 7).using(max_attempts=1).enqueue()
    assert [attempt.outcome for attempt in box.run_until_idle()] == ["crashed", "acked"]
    assert handle.result(0) == 7


@pytest.mark.parametrize("retry", [RetryPolicy(), RetryPolicy(2), ENDLESS])
def test_conflicting_retry_policy_is_refused(app, retry):
    retried = app.job(lambda: None, name="retried", retry=retry)
    for function, options in [(retried.function, {"retry": retry}), (retried, {})]:
        with pytest.raises(InvalidOption) as raised:
            once(app, **options)(function)
        assert raised.value.details["argument"] == "retry"
        assert "safe to repeat" in raised.value.hint
    assert once(app, retry=None)(retried).options.at_most_once


def test_marker_is_idempotent_and_fenced(idle):
    once(idle)(lambda: None).enqueue()
    released = idle.queue("once").get(0)
    released.release()
    with pytest.raises(StaleLease):
        record_start(released, 3)
    delivery = idle.queue("once").get(0)
    assert [record_start(delivery, run_id) for run_id in (1, 1, 2)] == [True, True, False]


def test_run_withdraws_only_its_own_marker(idle):
    once(idle)(lambda: None).enqueue()
    delivery = idle.queue("once").get(0)
    record_start(delivery, 1)
    for run_id, is_withdrawn in [(2, False), (1, True)]:
        idle.backend.admin.job_withdraw_start("once", delivery.seq, delivery.lease.counter, run_id)
        assert record_start(delivery, 3) is is_withdrawn


def test_wait_deletes_the_marker_only_if_it_suspends_the_run(idle):
    once(idle)(lambda: None).enqueue()
    delivery = idle.queue("once").get(0)
    record_start(delivery)
    backend, lease = idle.backend, delivery.lease
    waits = [Opening(WaitRequest("pause", "sleep", timeout_ms=3_600_000))]

    backend.admin.job_open_waits("once", lease.seq, lease.counter, waits, [], suspends=False)
    assert backend.reader.read(journal.has_start_marker, lease.seq)
    assert not record_start(delivery, run_id=2)

    backend.admin.job_open_waits("once", lease.seq, lease.counter, waits, [], suspends=True)
    assert not backend.reader.read(journal.has_start_marker, lease.seq)


def test_marker_does_not_apply_to_another_group(app, box):
    audited = []

    @app.queue("once").consumer(group="audit")
    def audit(_):
        audited.append(1)
        if len(audited) == 1:
            raise Crash

    once(app)(lambda: None).enqueue()
    record_start(app.queue("once").get(0))
    box.run_until_idle()
    assert [each.outcome for each in box.attempts] == ["crashed", "acked"]


def test_async_call_starts_while_the_default_executor_is_busy(app):
    release = threading.Event()

    @once(app)
    async def job():
        release.set()

    async def main():
        loop = asyncio.get_running_loop()
        loop.set_default_executor(ThreadPoolExecutor(1))
        async with app:
            await job.enqueue().aresult(processes.TIMEOUT_S)  # the first claim uses the executor
            release.clear()
            busy = loop.run_in_executor(None, release.wait, processes.TIMEOUT_S)
            job.enqueue()
            assert await busy

    asyncio.run(main())


def test_expired_lease_becomes_a_dead_letter(idle, clock):
    once(idle)(lambda: None).enqueue()
    record_start(idle.queue("once").get(0))
    clock.advance(3600)
    assert len(dead_letter(idle).attempts) == 1


def test_marker_prevents_a_start_if_the_host_has_released_the_call(app, box):
    starts = []
    once(app)(lambda: starts.append(1)).enqueue()
    delivery = app.queue("once").get(0)
    record_start(delivery)
    app.backend.writer.run(ReleaseTask(app.backend, delivery.lease.group, [delivery.lease]))
    box.run_until_idle()
    assert (dead_letter(app).reason, starts) == ("rejected", [])


# Real pools and processes


def log_start():
    with (deploy.folder() / "starts").open("a") as file:
        print(os.getpid(), file=file)


def started_pids():
    with suppress(FileNotFoundError):
        return [int(pid) for pid in (deploy.folder() / "starts").read_text().split()]
    return []


def run_until_cancelled():
    log_start()
    wait_until(lambda: embedq.current_job().cancelled)


async def arun_until_cancelled():
    log_start()
    await asyncio.Event().wait()


def declare(broker, pool, timeout=None):
    broker.queue("once", retry=ENDLESS)
    if pool == "async":
        return once(broker, timeout=timeout)(arun_until_cancelled)
    return once(broker, timeout=timeout, pool=pool)(run_until_cancelled)


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["process", "thread", "async"])
def test_end_of_grace_fails_only_the_running_call(job_folder, pool):
    broker, job = deploy.deploy(declare, pool, grace=0.05)
    ids = [job.enqueue().id for _ in range(2)]
    with broker:
        wait_until(started_pids)
    with Broker(job_folder / "q.db") as observer:
        assert [observer.jobs.status(id_).state for id_ in ids] == ["failed", "queued"]
        dead_letter(observer)


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["process", "thread", "async"])
def test_timeout_fails_the_call(job_folder, pool):
    broker, job = deploy.deploy(declare, pool, 0.2)
    with broker:
        job.enqueue()
        (attempt,) = dead_letter(broker).attempts
    assert attempt.outcome is Outcome.TIMED_OUT


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["thread", "async"])
def test_shutdown_during_the_commit_of_the_marker_keeps_the_call(job_folder, monkeypatch, pool):
    write, has_written = at_most_once.write_fenced, threading.Event()

    def write_until_shutdown(delivery, *arguments):
        result = write(delivery, *arguments)
        has_written.set()
        wait_until(lambda: delivery.cancelled.requested)
        return result

    broker, job = deploy.deploy(declare, pool, grace=0)
    with monkeypatch.context() as patch, broker:
        patch.setattr(at_most_once, "write_fenced", write_until_shutdown)
        job.enqueue()
        assert has_written.wait(processes.TIMEOUT_S)
    assert started_pids() == []
    with broker:
        wait_until(started_pids)


@pytest.mark.slow
def test_interrupted_step_is_not_resumed_after_a_later_wait(job_folder):
    broker = Broker(job_folder / "q.db", grace=0.05)

    @once(broker)
    async def job():
        with suppress(asyncio.CancelledError):
            await embedq.astep("import", arun_until_cancelled)
        await embedq.asleep("pause", "1h")

    with broker:
        handle = job.enqueue()
        wait_until(started_pids)
    with Broker(job_folder / "q.db") as observer:
        assert observer.jobs.status(handle.id).state == "failed"


@pytest.mark.slow
def test_killed_worker_process_fails_the_call(job_folder):
    broker, job = deploy.deploy(declare, "process")
    with broker:
        job.enqueue()
        (pid,) = wait_until(started_pids)
        os.kill(pid, getattr(signal, "SIGKILL", signal.SIGTERM))
        assert dead_letter(broker).reason == "crashed"
    assert started_pids() == [pid]


@contextmanager
def running(code, env):
    """Run `code` in another process, and kill it at the end of the block."""
    command = [sys.executable, "-c", f"{code}\nprint('ready', flush=True)\ninput()"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, cwd=deploy.folder(), env=env, **pipes) as process:
        try:
            processes.lines_until(process, "ready")
            yield
        finally:
            processes.kill(process)


HOST = "import embedq; broker = embedq.Broker('q.db'); broker.start()"


@pytest.mark.slow
def test_killed_host_fails_its_call_without_another_delivery(job_location):
    broker, _ = deploy.deploy(declare, "thread")
    code = "from tests.jobs import deploy; app, job = deploy.load(); job.enqueue(); app.start()"
    with running(code, os.environ | {"PYTHONPATH": processes.PYTHONPATH}):
        wait_until(started_pids)
    with broker:
        letter = dead_letter(broker)
    assert (letter.reason, len(letter.attempts), len(started_pids())) == ("crashed", 1, 1)


KILLED_CALLS = """
import threading
from embedq import Broker, RetryPolicy

broker, started = Broker(%r), threading.Semaphore(0)
broker.queue("queue_limit", retry=RetryPolicy(max_attempts=1))
broker.queue("crash_limit", max_crashes=1)

def block():
    started.release()
    threading.Event().wait()

def start(name, until="start", **options):
    job = broker.job(block, name=name, **options)
    job.using(unique_key="key", unique_until=until).enqueue()
    started.acquire()

broker.start()
start("once", at_most_once=True)
start("job_limit", retry=RetryPolicy(max_attempts=1))
start("queue_limit")
start("crash_limit")
start("retried", retry=RetryPolicy(max_attempts=2))
start("endless", retry=RetryPolicy(max_attempts=None))
start("until_finish", "finish", at_most_once=True)
"""


@pytest.mark.slow
def test_killed_call_keeps_its_unique_key_only_if_it_runs_again(job_location):
    released = ["once", "job_limit", "queue_limit", "crash_limit"]
    kept = ["retried", "endless", "until_finish"]
    with running(KILLED_CALLS % str(job_location), os.environ):
        pass
    broker, handles = Broker(job_location), {}
    with ExitStack() as stack:
        stack.callback(broker.stop)
        wait_until(lambda: not broker.jobs.list(state="running"))
        for name in released + kept:
            job = broker.job(lambda: 7, name=name).using(unique_key="key", unique_until="start")
            handles[name] = job.enqueue()
        assert [name for name, handle in handles.items() if handle.duplicate] == kept
        broker.start()
        for name in [*released, "retried", "endless"]:
            assert handles[name].result(processes.TIMEOUT_S) == 7


@pytest.mark.slow
def test_call_continues_and_suspends_after_a_failover(job_folder):
    broker, has_failed_over = Broker(job_folder / "q.db"), threading.Event()

    @once(broker)
    def job():
        embedq.step("log", log_start)
        assert has_failed_over.wait(processes.TIMEOUT_S)
        embedq.sleep("pause", 0.01)
        return 7

    with ExitStack() as stack:
        with running(HOST, os.environ):
            stack.enter_context(broker)
            handle = job.enqueue()
            wait_until(started_pids)
        has_failed_over.set()
        assert handle.result(processes.TIMEOUT_S) == 7


WORKER = deploy.declare_in_worker()
