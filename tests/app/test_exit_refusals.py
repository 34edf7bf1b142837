"""An exit without `stop()` uses no attempts of the calls that Python's executors refuse."""

import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from embedq import Broker, JobFailed, RetryPolicy
from tests.processes import TIMEOUT_S, run

pytestmark = pytest.mark.skipif(
    (3, 12) <= sys.version_info < (3, 12, 3),
    reason="only on a Python that starts threads during its exit",
)

SHOP = """
import asyncio, atexit, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
import embedq
from embedq import Broker, RetryPolicy, UsageError

broker, once = Broker(sys.argv[1], durability="normal"), RetryPolicy(max_attempts=1)

def send():
    with ThreadPoolExecutor(1) as executor:
        return executor.submit(int, "7").result()

@broker.job(name="thread", retry=once, concurrency=3)
def thread():
    return send()

@broker.job(name="task", retry=once, concurrency=3)
async def task():
    with ThreadPoolExecutor(1) as executor:
        return await asyncio.get_running_loop().run_in_executor(executor, int, "7")

@broker.job(name="wrapped", retry=once)
def wrapped():
    try:
        return send()
    except RuntimeError as error:
        raise OSError("cannot send") from error

@broker.job(name="step", retry=once)
def step():
    return embedq.step("send", send)

@broker.job(name="fallback", retry=once)
def fallback(how: str):
    try:
        return embedq.step.using(retry=once)("send", send) if how == "step" else send()
    except RuntimeError as error:
        if how == "reject":
            raise embedq.Reject("skipped") from error
        return int("seven" if how == "error" else "7")

@broker.job(name="parent")
def parent(child: str):
    return embedq.gather("children", [globals()[child].call()])[0]

@broker.job(name="at_most_once", at_most_once=True, concurrency=1)
def at_most_once():
    return send()

@broker.job(name="faulty", retry=once)
def faulty():
    raise RuntimeError("no address")

@broker.job(name="plain")
def plain():
    return 7

def report(wait):
    try:
        print(wait())
    except Exception as error:
        print(type(error).__name__)

def in_exit_handler(work):
    atexit.register(work)

def in_executor(work, daemon=True):
    def work_during_exit():
        while True:
            try:
                send()
            except RuntimeError:
                return work()
            time.sleep(0.01)
    global executor
    executor = ThreadPoolExecutor(1)
    # The executor's thread inherits `daemon`, like one that a handler starts.
    starter = threading.Thread(target=executor.submit, args=[work_during_exit], daemon=daemon)
    starter.start()
    starter.join()

def in_non_daemon_executor(work):
    in_executor(work, daemon=False)

def in_thread(work):
    threading.Thread(target=lambda: (threading.main_thread().join(), work())).start()

broker.start()
broker.wait_until_served()
"""


def run_shop(location, code):
    command = [sys.executable, "-c", SHOP + code, str(location)]
    done = run(command, capture_output=True, text=True, timeout=2 * TIMEOUT_S)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


def states(location, name):
    broker = Broker(location)
    try:
        return Counter((each.state, each.attempts) for each in broker.jobs.list(name=name))
    finally:
        broker.stop()


@pytest.mark.slow
@pytest.mark.parametrize("phase", ["in_executor", "in_exit_handler"])
@pytest.mark.parametrize("job", ["task", "thread", "wrapped", "step"])
def test_refused_calls_remain_queued(location, phase, job):
    code = f"""
def work():
    handles = broker.jobs.enqueue_many([{job}.call() for _ in range(10)])
    for wait in (broker.join, lambda: broker.join(600), handles[-1].result):
        report(wait)
    report(plain.enqueue().result)
    report(faulty.enqueue().result)
{phase}(work)
"""
    assert run_shop(location, code) == [*["UsageError"] * 3, "7", "JobFailed"]
    assert states(location, job) == {("queued", 0): 10}
    code = f"for each in broker.jobs.list(name={job!r}): report(broker.get_job(each.id).result)"
    assert run_shop(location, code) == ["7"] * 10


@pytest.mark.slow
def test_result_of_a_parent_raises_if_the_consumer_of_its_child_has_halted(path):
    code = "in_exit_handler(lambda: report(parent.enqueue('thread').result))"
    assert run_shop(path, code) == ["UsageError"]
    assert states(path, "thread") == {("queued", 0): 1}


@pytest.mark.slow
def test_waits_for_other_queues_finish(path):
    code = """
done = []

@broker.job(name="slow", concurrency=1)
def slow():
    time.sleep(0.5)
    done.append(True)
    return 7

def work():
    report(thread.enqueue().result)
    report(parent.enqueue("slow").result)
    broker.jobs.enqueue_many([slow.call() for _ in range(6)])
    report(broker.join)
    print(len(done))
in_exit_handler(work)
"""
    assert run_shop(path, code) == ["UsageError", "7", "UsageError", "7"]


@pytest.mark.slow
def test_job_that_handles_the_refusal_keeps_its_outcome(path):
    code = """
def work():
    for how in ("reject", "error", "step", "serial"):
        report(fallback.enqueue(how).result)
in_exit_handler(work)
"""
    assert run_shop(path, code) == ["JobFailed", "JobFailed", "7", "7"]


@pytest.mark.slow
def test_put_into_a_bounded_queue_does_not_wait_for_a_halted_consumer(path):
    code = """
events = broker.queue("events", retry=once, max_length=2)
events.consumer(lambda body: body != "a" or send())
in_exit_handler(lambda: ([events.put(each) for each in "abcdef"], report(events.join)))
"""
    assert run_shop(path, code) == ["None"]


@pytest.mark.slow
def test_at_most_once_job_that_has_started_is_not_repeated(path):
    code = """
def work():
    broker.jobs.enqueue_many([at_most_once.call() for _ in range(3)])
    report(broker.join)
in_exit_handler(work)
"""
    assert run_shop(path, code) == ["UsageError"]
    assert states(path, "at_most_once") == {("failed", 1): 1, ("queued", 0): 2}
    with Broker(path) as broker:
        assert broker.jobs.list(state="failed")[0].error.type == "RuntimeError"


@pytest.mark.slow
def test_batch_is_released(path):
    code = """
events = broker.queue("events", retry=once)
events.consumer(batch=5)(lambda bodies: send())
in_exit_handler(lambda: (events.put_many(list("abcdefg")), report(events.join)))
"""
    assert run_shop(path, code) == ["UsageError"]
    with Broker(path) as broker:
        assert [each.attempt for each in broker.queue("events").get_many(10, 0)] == [1] * 7


@pytest.mark.slow
def test_result_waits_for_another_process_that_consumes_the_queue(path):
    with Broker(path) as other:
        other.wait_until_served()
        other.job(lambda: 7, name="thread", concurrency=1)
        code = """
def work():
    handles = broker.jobs.enqueue_many([thread.call() for _ in range(50)])
    report(lambda: sum(handle.result() for handle in handles))
in_exit_handler(work)
"""
        assert run_shop(path, code) == ["350"]


@pytest.mark.slow
@pytest.mark.parametrize("phase", ["in_thread", "in_non_daemon_executor"])
def test_consumer_continues_in_an_application_that_runs_in_a_non_daemon_thread(path, phase):
    code = f"{phase}(lambda: [report(thread.enqueue().result) for _ in range(2)])"
    assert run_shop(path, code) == ["JobFailed"] * 2


def test_executor_that_the_application_has_shut_down_uses_attempts(broker):
    executor = ThreadPoolExecutor(1)
    executor.shutdown()
    job = broker.job(lambda: executor.submit(int), name="job", retry=RetryPolicy(max_attempts=1))
    for _ in range(2):
        with pytest.raises(JobFailed, match="new futures after shutdown"):
            job.enqueue().result(TIMEOUT_S)
