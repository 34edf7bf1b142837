"""Runs generated programs, sends their signals, cancels them, and checks the invariants."""

import random
import time
from collections import defaultdict
from pathlib import Path

import pytest

import embedq
from embedq.testing import Sandbox
from tests.jobs.deploy import deploy
from tests.jobs.workflows.model.concurrency import invariants, jobs
from tests.jobs.workflows.model.concurrency.generator import generate
from tests.jobs.workflows.model.concurrency.log import read_logs
from tests.jobs.workflows.model.concurrency.statements import SECRET_PATTERN
from tests.processes import TIMEOUT_S

#: The rounds between the first blocked job and the cancellation, so that others can block too.
BLOCKED_ROUNDS = 8
#: A workflow in the sandbox has stopped if it logs nothing in this many rounds.
IDLE_ROUNDS = 40
POLL_S = 0.01


class Workflow:
    """One enqueued program, and the client that operates it."""

    def __init__(self, broker, program, directory):
        self.broker, self.program, self.directory = broker, program, directory
        self.rng = random.Random(program.seed)
        self.logs, self.sent = {}, set()
        self.blocked_rounds = 0
        self.must_cancel = program.is_cancelled
        if not directory.exists():  # otherwise an earlier release has started it
            directory.mkdir(parents=True)
            jobs.save(directory, program.jobs)
            root = program.jobs[0]
            handle = jobs.declared[root.is_concurrent].enqueue(str(directory), root.name)
            (directory / "id").write_text(handle.id)
        self.root = broker.get_job((directory / "id").read_text())

    def events(self, kind):
        return [(job, e.name) for job, log in self.logs.items() for e in log if e.kind == kind]

    def operate(self):
        """Send some signals, and cancel the job if that is due. Return whether a log has grown."""
        earlier, self.logs = self.logs, read_logs(self.directory)
        self.blocked_rounds += bool(self.events("blocked"))
        limit = self.program.cancel_after
        is_early = limit is not None and len(self.events("effect")) >= limit
        if self.must_cancel and (is_early or self.blocked_rounds > BLOCKED_ROUNDS):
            self.must_cancel = False
            self.root.cancel(cleanup=True)
        unsent = sorted(set(self.events("awaits")) - self.sent)
        for job, name in self.rng.sample(unsent, min(len(unsent), self.rng.choice((1, 1, 2)))):
            self.sent.add((job, name))
            self.broker.get_job(self.logs[job][0].value).signal(name, name)
        return self.logs != earlier


def start(broker, programs, directory):
    return [Workflow(broker, each, directory / f"seed{each.seed}") for each in programs]


def run(broker, programs, directory, pause, has_stopped):
    """Run programs together until all jobs have ended, or until `has_stopped(is_active)`."""
    workflows = start(broker, programs, directory)
    while True:
        pause()
        is_active = sum(each.operate() for each in workflows) > 0
        if has_stopped(is_active) or (not is_active and have_ended(broker, workflows)):
            break
    statuses = defaultdict(dict)
    for status in all_jobs(broker):
        statuses[status.args[0]][status.args[1]] = status
    for each in workflows:
        found, logs = statuses[str(each.directory)], read_logs(each.directory)
        assert {each.program.jobs[0].name, *logs} <= found.keys()
        invariants.check(each.program, logs, found)


def all_jobs(broker):
    return broker.jobs.list(limit=1_000)


def have_ended(broker, workflows):
    if not all(each.root.status().finished for each in workflows):
        return False
    # A list is not a snapshot, so it can omit the child of a job that it shows as finished.
    first, second = ({each.id: each.finished for each in all_jobs(broker)} for _ in range(2))
    return first == second and all(first.values())


def check_in_sandbox(program, directory):
    rng, idle_rounds = random.Random(program.seed), 0

    def has_stopped(is_active):
        nonlocal idle_rounds
        idle_rounds = 0 if is_active else idle_rounds + 1
        return idle_rounds > IDLE_ROUNDS

    with pytest.MonkeyPatch.context() as monkeypatch, Sandbox() as sandbox:
        jobs.shorten_waits(monkeypatch)
        broker = embedq.Broker("model.db", redact=[SECRET_PATTERN])
        jobs.declare(broker, "sandbox")
        run(
            *(broker, [program], directory),
            pause=lambda: sandbox.advance(rng.choice((0, 0.005, 0.02, 0.05))),
            has_stopped=has_stopped,
        )


def check_on_pool(pool, programs, directory):
    """Run programs on a real pool. It needs the `job_location` fixture."""
    last_activity = time.monotonic()

    def has_stopped(is_active):
        nonlocal last_activity
        last_activity = time.monotonic() if is_active else last_activity
        return time.monotonic() - last_activity > TIMEOUT_S

    broker, _ = deploy(jobs.declare, pool, redact=[SECRET_PATTERN])
    with broker:
        run(broker, programs, directory, lambda: time.sleep(POLL_S), has_stopped)


def suspend(release, seeds, directory):
    """Run programs until they wait for their later signals. A process of `release` calls it."""
    broker, _ = deploy(jobs.declare, "async")
    with broker:
        workflows = start(broker, [generate(seed, release) for seed in seeds], Path(directory))
        broker.join(TIMEOUT_S)
        for each in workflows[::2]:
            each.operate()
        broker.join(TIMEOUT_S)
        return sum(each.root.status().state == "suspended" for each in workflows)
