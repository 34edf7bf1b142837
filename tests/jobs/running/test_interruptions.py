"""What is reported and recorded after SIGKILL of a host that was running jobs."""

import json
import signal
import subprocess
import sys
from contextlib import closing

import pytest

from embedq import Broker, RetryPolicy
from embedq.access.status_reader import StatusReader
from embedq.ipc.client.engine import RemoteEngine
from embedq.message import draft
from tests import processes
from tests.polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.reliability]

APP = """
import asyncio, os, pathlib, sys, time
from embedq import Broker, RetryPolicy, current_job, gather

broker = Broker("q.db", durability="normal")

def block():
    with open(current_job().id, "a") as file:
        file.write("x")
    while not os.path.exists("finish"):
        time.sleep(0.01)

if "client" in sys.argv:
    survivor = broker.job(name="survivor", queue="survivor")(lambda: block())
else:
    @broker.job(name="thread", queue="thread", retry=RetryPolicy(9))
    def thread(): block()

    @broker.job(name="task", queue="task")
    async def task(): await asyncio.to_thread(block)

    @broker.job(name="process", queue="process", pool="process")
    def process(): block()

    @broker.job(name="last", queue="last", retry=RetryPolicy(1))
    def last(): block()

    @broker.job(name="parent", queue="parent")
    def parent(): gather("children", [last.call()])

if __name__ == "__main__":
    broker.run()
"""
POOLS = ("thread", "task", "process")


@pytest.fixture
def start(tmp_path):
    (tmp_path / "app.py").write_text(APP)
    started = []

    def start(*arguments):
        command = [sys.executable, "app.py", *arguments]
        started.append(subprocess.Popen(command, cwd=tmp_path, start_new_session=True))
        return started[-1]

    yield start
    for process in started:
        processes.kill(process)
        process.wait()


def states(reader):
    return {job.name: job.state for job in reader.job_list(None, None, None, None, 50)}


def run_cli(path, *arguments):
    command = [sys.executable, "-m", "embedq", *arguments, "--db", path, "--json"]
    return json.loads(subprocess.check_output(command, timeout=processes.TIMEOUT_S))


def test_killed_host_interrupts_only_its_own_jobs(tmp_path, start):
    path, ids = tmp_path / "q.db", {}
    host = start()
    with closing(RemoteEngine(path)) as producer:
        producer.open(processes.TIMEOUT_S)
        client = start("client")
        for name in (*POOLS, "parent", "survivor"):
            call = draft(json.dumps({"job": name}).encode())
            ids[name] = producer.put_drafts(producer.declare(name, {}), [call])[0].id
    wait_until(lambda: len(list(tmp_path.glob("?" * 32))) == 5)
    reader = StatusReader(path)
    assert states(reader) == dict.fromkeys([*POOLS, "last", "survivor"], "running") | {
        "parent": "suspended"
    }

    # The client is suspended, so that no process takes over.
    processes.suspend(client)
    processes.kill(host)
    host.wait()
    expected = dict.fromkeys([*POOLS, "last"], "retrying")
    expected |= {"parent": "suspended", "survivor": "running"}
    wait_until(lambda: states(reader) == expected)
    assert [job["name"] for job in run_cli(path, "jobs", "list", "--state=running")["jobs"]] == [
        "survivor"
    ]

    # The command is the next host. It records the attempts, but not that of the client.
    run_cli(path, "jobs", "cancel", ids["thread"])
    expected |= {"thread": "cancelled"}
    assert states(reader) == expected

    client.send_signal(signal.SIGCONT)
    (tmp_path / "finish").touch()
    wait_until(lambda: states(reader)["survivor"] == "succeeded")
    with Broker(path) as broker:
        errors = {job.name: [f.error.type for f in job.failures] for job in broker.jobs.list()}
        assert errors == dict.fromkeys(["thread", "task", "last"], ["HostDied"]) | {  # noqa: RUF024
            "process": ["WorkerDied"],
            "parent": [],
            "survivor": [],
        }
        assert {each.name: each.failures for each in broker.jobs.stats()}["last"] == 1
        broker.job(print, name="last", queue="last", retry=RetryPolicy(1))
        (failed,) = wait_until(lambda: broker.jobs.list(name="last", state="failed"))
        assert failed.duration_s is None  # it would include the time without a host
    assert (tmp_path / ids["survivor"]).read_text() == "x"
