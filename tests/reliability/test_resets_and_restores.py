"""Recreates and restores the file at random moments, under a producer and workers of each pool."""

import os
import random
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from embedq import Broker, JobNotFound
from tests.ipc.replacing import host, replace
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, kill, line_of, suspend

QUEUES = ["threads", "tasks", "processes"]
JOBS = ["thread_job", "task_job", "process_job"]
SEEDS = range(20 if os.environ.get("EMBEDQ_TEST_LONG") else 2)


def start_worker(stack, folder):
    command = [sys.executable, str(Path(__file__).with_name("replaced_app.py"))]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    worker = subprocess.Popen(command, cwd=folder, text=True, start_new_session=True, **pipes)
    stack.enter_context(worker)
    stack.callback(kill, worker)
    assert line_of(worker) == "ready\n"
    return worker


def signature(value: str, seconds: float) -> str:
    raise AssertionError("the producer runs no jobs")


def produce(rng, queues, jobs, longest_s):
    for queue in rng.sample(queues, len(queues)):
        queue.put_many([queue.name] * rng.randint(1, 200))
    values = {f"{job.name} {rng.random()}": job for job in rng.sample(jobs * 2, 2 * len(jobs))}
    return {x: job.enqueue(x, rng.uniform(0, longest_s)) for x, job in values.items()}


@pytest.mark.reliability
@pytest.mark.parametrize("seed", SEEDS)
def test_no_handler_step_or_handle_gets_a_foreign_value(tmp_path, monkeypatch, seed):
    monkeypatch.setattr("embedq.node.client._HOST_TIMEOUT_S", TIMEOUT_S)
    rng, path, faults = random.Random(seed), tmp_path / "app.db", tmp_path / "faults"
    faults.touch()
    producer = Broker(path, role="client")
    queues = [producer.queue(name) for name in QUEUES]
    jobs = [producer.job(signature, name=name) for name in JOBS]
    backups, handles, lost = [], [], []

    with ExitStack() as stack:
        stack.callback(producer.stop)
        for number, event in enumerate([*rng.sample(["reset", "restore"] * 3, 6), "reset"]):
            names = rng.sample([*QUEUES, *JOBS, "unused"], rng.randint(0, 7))
            with host(path, *names, is_killed=rng.random() < 0.5) as run:
                backups.append(tmp_path / f"backup{number}.db")
                backup, is_early = f"broker.backup({str(backups[-1])!r})", rng.random() < 0.5
                if is_early:
                    run(backup)
                if number == 0:
                    start_worker(stack, tmp_path)
                for value, handle in produce(rng, queues, jobs, 0.05).items():
                    assert handle.result(TIMEOUT_S) == value
                    handles.append(handle)
                for queue in queues:
                    queue.join(TIMEOUT_S)
                for handle in lost:
                    with pytest.raises(JobNotFound):
                        handle.result(0)
                assert faults.read_text() == ""
                handles += produce(rng, queues, jobs, 1.5).values()
                time.sleep(rng.uniform(0, 0.2))
                if not is_early:
                    run(backup)
            if event == "reset":
                replace(path)
                backups, lost = [], handles.copy()
            else:
                replace(path, rng.choice(backups))


@pytest.mark.reliability
@pytest.mark.skipif(sys.platform == "win32", reason="only on POSIX, which has SIGSTOP")
def test_worker_process_that_reconnects_before_its_parent_skips_nothing(tmp_path):
    path, received = tmp_path / "app.db", tmp_path / "faults"
    received.touch()
    with Broker(tmp_path / "next.db") as broker:
        broker.queue("processes").get_many(1, group="other")
        broker.queue("processes").put("new")
    with ExitStack() as stack:
        with host(path, "processes") as run:
            worker = start_worker(stack, tmp_path)
            run("broker.queue('processes').put('old')")
            wait_until(received.read_text)
            suspend(worker)
        replace(path, tmp_path / "next.db")
        with host(path):
            wait_until(lambda: "got new" in received.read_text())
