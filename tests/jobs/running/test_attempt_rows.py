"""The rows that a message with unlimited attempts keeps."""

import pytest

import embedq
from embedq import Broker, JobFailed, Limits, Reject, RetryPolicy, current_job
from embedq.broker.host import open_engine
from embedq.broker.settlement.retries import CrashTask
from embedq.message import ErrorInfo
from embedq.storage.read import scan
from embedq.testing import Sandbox
from tests.processes import TIMEOUT_S

ENDLESS = RetryPolicy(max_attempts=None, base=0, jitter="none")
ATTEMPTS = 12


def query(broker, statement):
    return broker.holder.backend.reader.read(lambda db: db.execute(statement).fetchall())


def fail():
    raise OSError(f"attempt {current_job().attempt}")


@pytest.mark.parametrize("kept", [1, 3])
def test_latest_attempts_are_kept_and_reach_the_dead_letter(sandbox_storage, kept):
    with Sandbox():
        broker, seen = Broker("app.db", limits=Limits(attempts_kept=kept)), []

        @broker.job(name="job", retry=ENDLESS)
        def job():
            if current_job().attempt < ATTEMPTS:
                fail()
            seen.append(query(broker, "SELECT attempt FROM delivery ORDER BY 1"))
            seen.append(broker.jobs.get(current_job().id).status())
            raise Reject("enough")

        with pytest.raises(JobFailed):
            job.enqueue().result(TIMEOUT_S)
        rows, status = seen
        assert rows == [(n,) for n in range(ATTEMPTS - kept, ATTEMPTS + 1)]
        assert (status.attempts, status.error.message) == (ATTEMPTS, f"attempt {ATTEMPTS - 1}")
        assert [each.attempt for each in status.failures] == list(range(1, ATTEMPTS))
        [letter] = broker.queue("job").dead.list()
        assert [each.attempt for each in letter.attempts] == [n for (n,) in rows[1:]]


@pytest.mark.slow
def test_attempt_and_crash_counts_outlast_their_rows_a_release_and_a_restart(path):
    limits = Limits(attempts_kept=1)
    with Broker(path, sidecar=False, limits=limits) as broker:
        broker.queue("q", max_attempts=None, max_crashes=2).put(b"x")
    for is_last in (False, True):
        with open_engine(path, limits=limits, maintenance=False) as engine:
            group = engine.group(engine.existing_queue("q"))
            [lease] = engine.claim(group, 1)
            assert lease.attempt == (7 if is_last else 1)
            engine.writer.run(CrashTask(engine, group, [lease], ErrorInfo("crashed", "")))
            assert group.queue.dead == is_last
        if not is_last:
            with Broker(path, sidecar=False, limits=limits) as broker:
                for _ in range(5):
                    broker.queue("q").get(timeout=TIMEOUT_S).nack(delay=0)
                broker.queue("q").get(timeout=TIMEOUT_S).release()
                assert query(broker, "SELECT attempt,crashes FROM delivery") == [(6, 1)]


def test_history_has_every_attempt_of_its_retention_period_and_marks_the_rest(sandbox_storage):
    with Sandbox() as sandbox:
        broker = Broker("app.db", limits=Limits(attempts_kept=1))
        hourly = RetryPolicy(max_attempts=None, base="1h", cap="1h", jitter="none")
        broker.job(lambda: embedq.step("s", fail), name="j", retry=hourly, retain="5h").enqueue()
        read = broker.holder.backend.reader.read

        def history():
            info = read(scan.scan_info, "history")
            request = scan.ScanRequest("history", (*info.groups,), 0, 1 << 62, ("attempt",))
            numbers = read(scan.read, request).numbers
            rows = zip(numbers["attempt"].split(), numbers["position"].split(), strict=True)
            return {int(attempt): int(at) for attempt, at in rows}, list(info.deleted.values())

        sandbox.advance("5h")
        positions, marks = history()
        assert (list(positions), marks) == ([1, 2, 3, 4, 5, 6], [])
        sandbox.advance("3h")
        later, marks = history()
        assert (list(later), marks) == ([4, 5, 6, 7, 8, 9], [positions[3]])
        assert query(broker, "SELECT attempt FROM step_run ORDER BY 1") == [(n,) for n in later]


def test_runs_of_a_retrying_step_are_limited_after_the_retention_period(sandbox_storage):
    with Sandbox() as sandbox:
        broker = Broker("app.db", limits=Limits(attempts_kept=1))
        hourly = RetryPolicy(max_attempts=None, base="1h", cap="1h", jitter="none")

        @broker.job(retain="3h")
        def job():
            embedq.step("first", int)
            embedq.step.using(retry=hourly)("s", fail)

        job.enqueue()
        sandbox.advance("8h")
        runs = query(broker, "SELECT name,count(*) FROM step_run GROUP BY 1 ORDER BY 1")
        assert runs == [("first", 1), ("s", 4)]


@pytest.mark.parametrize("retain", [None, "1d"])
def test_cost_of_an_attempt_does_not_grow(retain):
    with Sandbox():
        broker = Broker("app.db", limits=Limits(attempts_kept=2))
        queue, steps = broker.queue("q", max_attempts=None, retain=retain), []
        queue.put(b"x")
        connection = broker.holder.backend.store.connection

        def count():
            steps[-1] += 1

        for _ in range(60):
            steps.append(0)
            connection.set_progress_handler(count, 1)
            delivery = queue.get(timeout=TIMEOUT_S)
            connection.set_progress_handler(None, 1)
            delivery.nack(delay=0)
        assert 0 < min(steps[50:]) <= min(steps[10:20])


def test_errors_of_a_step_that_fails_each_attempt_are_limited(sandbox_storage):
    with Sandbox():
        broker = Broker("app.db", limits=Limits(attempts_kept=2))

        @broker.job(retry=RetryPolicy(ATTEMPTS, base=1))
        def job():
            try:
                embedq.step("call", calls.append, None)
                embedq.step("fail", fail)
            except OSError:
                embedq.sleep("pause", 1)
                raise

        calls = []
        handle = job.enqueue()
        with pytest.raises(JobFailed):
            handle.result()
        assert (handle.status().attempts, len(calls)) == (ATTEMPTS, 1)
        numbers = query(broker, "SELECT number FROM job_step_error ORDER BY 1")
        assert numbers == [(ATTEMPTS - 1,), (ATTEMPTS,)]
