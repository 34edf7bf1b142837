"""Processes of each release and of this tree share a database, in every role."""

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from embedq import Broker
from embedq.broker.host import open_engine
from embedq.errors import LimitExceeded
from embedq.limits import MIB, Limits
from embedq.storage.schema import VERSION
from tests.compat.stores import WITH_OLDER_FORMAT, with_current_format
from tests.polling import wait_until
from tests.processes import PYTHONPATH, line_of
from tests.released import VERSIONS, since

pytestmark = pytest.mark.slow

#: Evaluates one expression per input line and prints the result as JSON.
PROGRAM = """
import json, queue, sys, embedq
broker = embedq.Broker(sys.argv[1], role=sys.argv[2])
jobs, events = broker.queue("jobs"), queue.Queue()
broker.on("dead", events.put)
jobs.stats()
for line in sys.stdin:
    print(json.dumps(eval(line), default=str), flush=True)
"""
BOTH_WAYS = pytest.mark.parametrize(("first", "second"), [("old", "new"), ("new", "old")])
WITH_JOBS = pytest.mark.parametrize("start", since("0.2.0"), indirect=True)
WITH_WORKFLOWS = pytest.mark.parametrize("start", since("0.3.0"), indirect=True)


class Process(subprocess.Popen):
    def __call__(self, expression):
        print(expression, file=self.stdin, flush=True)
        return json.loads(line_of(self))


@pytest.fixture(params=VERSIONS)
def start(tmp_path, release_envs, request):
    released_env = release_envs[request.param]
    environments = {"old": released_env, "new": {**os.environ, "PYTHONPATH": PYTHONPATH}}
    with ExitStack() as stack:

        def start_process(version, role, path="q.db", **variables):
            env, pipe = environments[version] | variables, subprocess.PIPE
            command = [sys.executable, "-c", PROGRAM, path, role]
            process = Process(command, cwd=tmp_path, env=env, stdin=pipe, stdout=pipe, text=True)
            stack.enter_context(process)
            stack.callback(process.kill)
            assert process("embedq.__file__").startswith(env["PYTHONPATH"].split(os.pathsep)[0])
            return process

        yield start_process


@BOTH_WAYS
def test_client_works_with_a_host_of_the_other_version(start, first, second):
    host, client = start(first, "host"), start(second, "client")
    client("jobs.put_many(['a', 'b']), jobs.put('c', priority=5, headers={'k': 'v'})")
    assert client("len(jobs.peek(10)), jobs.stats().stored") == [3, 3]
    assert client("(d := jobs.get(20)).body, dict(d.headers)") == ["c", {"k": "v"}]
    client("d.extend('5m'), d.nack(delay=0)")
    assert client("(d := jobs.get(20)).body, d.attempt") == ["c", 2]
    client("d.reject('invalid')")
    assert client("events.get(timeout=20).queue, len(jobs.dead.list())") == ["jobs", 1]
    client("jobs.get(20).release(), jobs.get(20).ack(), jobs.dead.redrive()")
    client("jobs.pause(), jobs.resume(), broker.stats(), jobs.cancel(jobs.put('d').id)")
    assert host("[each.body.decode() for each in jobs.peek(10)]") == ["b", "c"]
    assert client("jobs.purge()") == 2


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
    host, client = start(first, "host"), start(second, "client")
    client("jobs.put('x'), (d := jobs.get(20)).body")
    client.kill()
    assert host("jobs.get(20).attempt") == 2


#: Declares jobs. The process that runs this also consumes them.
JOBS = """
import os

@broker.job(name="double", rate="100/h")
def double(n: int) -> int:
    embedq.current_job().progress(1, 2)
    return embedq.step("multiply", lambda: 2 * n)

@broker.schedule(every="100ms", name="often", overlap="skip")
@broker.job(name="tick")
def tick() -> int:
    return os.getpid()

@broker.job(name="limited", rate_per_key="1/h", limit_key=lambda key: key)
def limited(key: str) -> str:
    return key
"""


@BOTH_WAYS
@WITH_JOBS
def test_jobs_limits_and_schedules_work_with_a_host_of_the_other_version(start, first, second):
    host, client = start(first, "host"), start(second, "client")
    client(f"exec({JOBS!r}), broker.start()")
    id_ = client("(h := double.enqueue(21)).id")
    assert client("h.result(60)") == host(f"broker.get_job({id_!r}).result(60)") == 42
    assert host(f"[each.name for each in broker.get_job({id_!r}).status().steps]") == ["multiply"]

    client("(later := double.using(unique_key='k', delay='1h'))")
    assert client("(h := later.enqueue(1)).duplicate, later.enqueue(2).id == h.id") == [0, 1]
    assert client("h.cancel(), later.enqueue(3).duplicate") == [True, False]

    client("(handles := [limited.enqueue(key) for key in 'aab'])")
    assert client("handles[2].result(60), handles[1].status().state") == ["b", "queued"]
    assert host("broker.queue('limited').get_many(1)") == []

    wait_until(lambda: host("len(broker.jobs.list(name='tick', state='succeeded'))") >= 2)
    client("broker.jobs.pause_schedule('often')")
    assert host("[each.paused for each in broker.jobs.schedules()]") == [True]
    assert host("broker.jobs.run_schedule('often').result(60)") == client.pid
    assert client("jobs.put('x'), jobs.delete()")[1] == 1


@WITH_JOBS
def test_job_state_survives_a_failover_that_migrates_the_file(start):
    host, old, new = start("old", "host"), start("old", "client"), start("new", "auto")
    old(f"exec({JOBS!r}), broker.start()")
    new(f"exec({JOBS!r})")
    enqueue = "double.using(unique_key='k', delay='1h').enqueue(1).id"
    held, finished = old(enqueue), old("(h := limited.enqueue('a')).id")
    old("h.result(60)")
    host.kill()
    assert old(enqueue) == new(enqueue) == held
    assert new(f"broker.get_job({finished!r}).result(60)") == "a"
    old("(handles := [limited.enqueue(key) for key in 'ab'])")
    assert old("handles[1].result(60), handles[0].status().state") == ["b", "queued"]
    ticks = "len(broker.jobs.list(name='tick', limit=1000))"
    before = new(ticks)
    wait_until(lambda: new(ticks) > before)


WORKFLOW = """
child = broker.job(lambda n: 2 * n, name="child")

@broker.job(name="parent")
def parent() -> list[int]:
    return [*embedq.gather("children", map(child.call, (1, 2))), embedq.wait_for("last")]
"""


@BOTH_WAYS
@WITH_WORKFLOWS
def test_workflow_runs_with_a_host_of_the_other_version(start, first, second):
    host, client = start(first, "host"), start(second, "client")
    client(f"exec({WORKFLOW!r}), broker.start()")
    id_ = client("(h := parent.enqueue()).id")
    host(f"(h := broker.get_job({id_!r})).id")
    wait_until(lambda: host("getattr(h.status().waiting_for, 'name', None)") == "last")
    host("h.signal('last', 5)")
    assert client("h.result(60)") == host("h.result(60)") == [2, 4, 5]


#: Declares jobs with the features of 0.5.0.
CHARGE = """
import logging

@broker.job(name="charge", job_logs="info")
def charge(order: int) -> None:
    logging.getLogger("shop").info("charging order %d", order)
    raise embedq.Reject(embedq.first("answer", signals=["accept", "decline"])[0])

@charge.on_failure
@broker.job(name="mark_unpaid")
def mark_unpaid(job: embedq.JobStatus) -> list[object]:
    return [job.id, job.args]
"""


@BOTH_WAYS
@pytest.mark.parametrize("start", since("0.5.0"), indirect=True)
def test_debounce_logs_and_failure_handlers_work_with_a_host_of_the_other_version(
    start, first, second
):
    host, client = start(first, "host"), start(second, "client")
    client(f"exec({CHARGE!r}), broker.start()")
    id_ = client("(h := charge.using(unique_key='k', debounce='1h').enqueue(1)).id")
    assert client("charge.using(unique_key='k', debounce=0).enqueue(2).id") == id_
    host(f"(h := broker.get_job({id_!r})).id")
    wait_until(lambda: host("getattr(h.status().waiting_for, 'name', None)") == "answer")
    host("h.signal('decline')")
    (handler,) = wait_until(lambda: host("[j.id for j in broker.jobs.list(name='mark_unpaid')]"))
    for process in (host, client):
        assert process(f"broker.get_job({handler!r}).result(60)") == [id_, [2]]
        assert process("[each.message for each in h.logs()]") == ["charging order 2"]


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


def await_refused_takeover(process, host, number=signal.SIGKILL):
    """Kill the host, and wait until the released process has tried to replace it."""
    process("broker.on('not_hosted', events.put)")
    host.send_signal(number)
    assert f"schema version {VERSION}" in process("events.get(timeout=60).fields['detail']")


@pytest.mark.parametrize("start", with_current_format(), indirect=True)
def test_release_with_the_current_format_takes_over(start):
    host, old, new = start("new", "host"), start("old", "auto"), start("new", "client")
    new(f"exec({WORKFLOW!r}), broker.start()")
    new("(h := parent.enqueue()).id")
    wait_until(lambda: new("getattr(h.status().waiting_for, 'name', None)") == "last")
    host("jobs.put_many(['a', 'b'])")
    for client in (old, new):
        client("(d := jobs.get(20)).body")
    host.kill()
    for client in (old, new):
        client("d.ack(), jobs.put('after')")
    assert new("broker.stats().epoch, jobs.stats().stored") == [2, 2]
    new("h.signal('last', 5)")
    assert new("h.result(60)") == [2, 4, 5]


@pytest.mark.parametrize("start", WITH_OLDER_FORMAT, indirect=True)
def test_refused_takeover_keeps_leases_and_messages(start):
    host, old = start("new", "host"), start("old", "auto")
    host("jobs.put_many(['held', 'waiting'])")
    old("(d := jobs.get(20)).body")
    await_refused_takeover(old, host)
    new = start("new", "auto")
    assert new("(d := jobs.get(20)).body, d.attempt, d.ack()") == ["waiting", 1, None]
    old("d.ack()")
    assert old("broker.stats().epoch, jobs.stats().stored") == [2, 0]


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
