"""Which process's declaration of a schedule is in effect."""

import random
import subprocess
import sys
from contextlib import ExitStack

import pytest

from embedq import Broker
from tests import processes
from tests.polling import wait_until

HOUR = 3600

PROGRAM = """
import sys
from embedq import Broker
broker, name = Broker("q.db"), sys.argv[1]
broker.schedule(every=0.1, name="s")(broker.job(lambda: None, name=name))
with broker:
    print("ready", flush=True)
    sys.stdin.read()
"""


def declare(broker, job, every="1h", **options):
    broker.schedule(every=every, name="s", **options)(broker.job(lambda: None, name=job))
    broker.jobs.scheduler.run_due()
    return broker


@pytest.fixture
def brokers(path, clock):
    with ExitStack() as stack:

        def create():
            broker = Broker(path, clock=clock, durability="normal")
            stack.callback(broker.stop)
            return broker

        clock.advance(-clock.time() % (24 * HOUR))
        yield create


@pytest.mark.parametrize("seed", range(4))
def test_latest_declaration_of_a_running_process_is_in_effect(brokers, clock, seed):
    rng, running = random.Random(seed), []

    def in_effect():
        for _, broker in rng.sample(running, len(running)):
            broker.jobs.scheduler.run_due()
        return running[0][1].jobs.get_schedule("s").job

    for step in range(9):
        clock.advance(1)
        if len(running) < 2 or rng.random() < 0.5:
            running.append((f"job{step}", declare(brokers(), f"job{step}")))
        else:
            running.pop(rng.choice([0, -1, rng.randrange(len(running))]))[1].stop()
        wait_until(lambda: in_effect() == running[-1][0])
        clock.advance(HOUR)
        assert in_effect() == running[-1][0]
        jobs = running[0][1].jobs.list()
        assert (len(jobs), jobs[0].name) == (step + 1, running[-1][0])


def test_earlier_timing_returns_with_its_due_tick(brokers, clock):
    stable, start = declare(brokers(), "stable"), clock.time()
    withdrawn = declare(brokers(), "withdrawn", every="1d")
    assert stable.jobs.get_schedule("s").next_run.timestamp() == start + 24 * HOUR
    clock.advance(HOUR)
    withdrawn.stop()
    assert stable.jobs.scheduler.run_due() == 1
    status = stable.jobs.get_schedule("s")
    assert (status.expression, status.next_run.timestamp()) == ("every 1h", start + 2 * HOUR)


def test_waiting_call_of_a_withdrawn_job_is_not_an_overlap(brokers, clock):
    stable = declare(brokers(), "stable", overlap="skip")
    withdrawn = declare(brokers(), "withdrawn", overlap="skip")
    for _ in range(3):
        clock.advance(HOUR)
        stable.jobs.scheduler.run_due()
        withdrawn.stop()
    assert [job.name for job in stable.jobs.list()] == ["stable", "withdrawn"]


def test_declaration_ends_when_the_drain_begins(brokers):
    stable, withdrawn = declare(brokers(), "stable"), declare(brokers(), "withdrawn")
    seen = []

    @withdrawn.job
    def observe():
        seen.append(stable.jobs.get_schedule("s").job)
        wait_until(lambda: stable.jobs.get_schedule("s").job == "stable")
        seen.append("stable")

    withdrawn.start()
    observe.enqueue()
    wait_until(lambda: seen)
    withdrawn.stop()
    assert seen == ["withdrawn", "stable"]


@pytest.mark.parametrize("change", ["set", "remove"])
def test_withdrawal_keeps_a_change_made_at_run_time(brokers, clock, change):
    stable, withdrawn = declare(brokers(), "stable"), declare(brokers(), "withdrawn")
    if change == "set":
        withdrawn.jobs.set_schedule("s", withdrawn.job(lambda: None, name="other"), "@daily")
    else:
        withdrawn.jobs.remove_schedule("s")
    withdrawn.stop()
    clock.advance(HOUR)
    assert stable.jobs.scheduler.run_due() == 0
    assert [each.job for each in stable.jobs.schedules()] == ["other"] * (change == "set")


@pytest.fixture
def start(path):
    with ExitStack() as stack:

        def run(job):
            process = subprocess.Popen(
                [sys.executable, "-c", PROGRAM, job],
                cwd=path.parent,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            stack.enter_context(process)
            stack.callback(processes.kill, process)
            processes.lines_until(process, "ready")
            return process

        yield run


def end(process, how):
    process.kill() if how == "kill" else process.stdin.close()
    process.wait(processes.TIMEOUT_S)


def wait_for_tick(broker, job):
    seen = {each.id for each in broker.jobs.list(limit=1)}
    wait_until(
        lambda: [j for j in broker.jobs.list(limit=1) if j.name == job and j.id not in seen]
    )


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "stop"])
@pytest.mark.parametrize("host", ["stable", "observer", "withdrawn"])
def test_ticks_return_to_the_stable_process(start, path, host, how):
    observer = Broker(path, role="host" if host == "observer" else "client")
    if host == "observer":
        observer.queue("other").stats()
    if host == "withdrawn":
        process = start("withdrawn")
    start("stable")
    if host == "withdrawn":  # its successor declares last, and stops first
        end(start("withdrawn"), how)
    else:
        process = start("withdrawn")
    try:
        if host != "withdrawn":
            wait_for_tick(observer, "withdrawn")
        end(process, how)
        wait_for_tick(observer, "stable")
    finally:
        observer.stop()
