"""A Hypothesis state machine that compares jobs, limits and schedules with a model."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass, field

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from embedq.broker.dead_letters import DeadLetterFilter
from embedq.broker.dispositions import AckWithResult, Disposition, Nack, Rejected
from embedq.broker.limits.options import parse_limits
from embedq.broker.state import Lease
from embedq.clock import VirtualClock
from embedq.errors import StaleLease
from embedq.message import Draft
from embedq.policy import QueuePolicy
from embedq.storage.read.jobs import ScheduleDefinition
from tests.broker.support import die, open_test_engine
from tests.storages import SQLITE, Sqlite

QUEUE = "jobs"
RATE, PERIOD_S, CONCURRENCY = 4, 10, 3
RESULT_TTL_S = 30
#: Longer than any run, so that no lease expires.
LEASE_S = 36_000

picks = st.integers(0, 30)
keys = st.sampled_from((None, "a", "a", "b"))


@dataclass
class Job:
    """The model of a job. `state` is waiting, running, succeeded, failed or cancelled."""

    key: str | None = None
    state: str = "waiting"
    steps: list[str] = field(default_factory=list)
    lease: Lease | None = None
    #: It was running when a host crashed, so it is not delivered together with other such jobs.
    crashed: bool = False
    expires: float = float("inf")


class JobMachine(RuleBasedStateMachine):
    """One job queue without attempt limits, beside a queue that must never be affected."""

    def __init__(self, storage: Sqlite = SQLITE) -> None:
        super().__init__()
        self.databases = ExitStack()
        self.location = self.databases.enter_context(storage.database())
        self.clock = VirtualClock()
        self.jobs: dict[int, Job] = {}
        self.leases: list[Lease] = []  # of this host, including stale ones
        #: The times of the deliveries since the limits were set. None: there are no limits.
        self.usage: list[float] | None = None
        self.others: list[int] = []
        self.open()
        self.last_tick = self.engine.now_ms()
        definition = ScheduleDefinition(
            "job", QUEUE, "@daily", "UTC", "all", "allow", Draft(b"{}")
        )
        self.engine.admin.schedule_declare("daily", definition, self.last_tick, None)

    def open(self) -> None:
        self.engine = open_test_engine(self.location, self.clock)
        self.engine.maintenance.recount()
        self.declare()

    def declare(self) -> None:
        self.queue = self.engine.queue(QUEUE, QueuePolicy(max_attempts=0, max_crashes=0))
        self.engine.admin.job_register(QUEUE)
        self.group = self.engine.group(self.queue)

    def teardown(self) -> None:
        die(self.engine)
        self.databases.close()

    def having(self, *states: str) -> list[int]:
        return [seq for seq, job in self.jobs.items() if job.state in states]

    def holders(self, key: str | None) -> list[int]:
        unfinished = self.having("waiting", "running")
        return [seq for seq in unfinished if key and self.jobs[seq].key == key]

    def running(self, lease: Lease) -> Job | None:
        job = self.jobs.get(lease.seq)
        return job if job is not None and job.lease is lease else None

    @rule(keys=st.lists(keys, min_size=1, max_size=3))
    def enqueue(self, keys: list[str | None]) -> None:
        receipts = self.engine.put_drafts(self.queue, [Draft(b"{}", unique_key=k) for k in keys])
        for key, receipt in zip(keys, receipts, strict=True):
            holders = self.holders(key)
            assert holders == ([receipt.seq] if receipt.duplicate else [])
            if not holders:
                self.add(receipt.seq, Job(key))
        self.others.append(self.engine.put(self.engine.queue("other"), b"x"))

    def add(self, seq: int, job: Job) -> None:
        assert seq not in self.jobs
        self.jobs[seq] = job

    @rule()
    def tick(self) -> None:
        now = self.engine.now_ms()
        is_new = now > self.last_tick
        assert self.engine.admin.schedule_tick("daily", now, None, skip=False) == is_new
        if is_new:
            self.last_tick = now
            self.add(self.engine.admin.schedule_list()[0].last_seq, Job())

    @precondition(lambda self: self.usage is None)
    @rule()
    def set_limits(self) -> None:
        limits = parse_limits(rate=f"{RATE}/{PERIOD_S}s", concurrency_per_key=CONCURRENCY)
        self.engine.admin.set_limits(QUEUE, "default", list(limits))
        self.usage = []

    @rule(limit=st.sampled_from((1, 2, 9)))
    def claim(self, limit: int) -> None:
        waiting, running, now = self.having("waiting"), self.having("running"), self.clock.time()
        allowed = min(limit, len(waiting))
        if self.usage is not None:
            used = sum(now < at + PERIOD_S for at in self.usage)
            allowed = max(0, min(allowed, RATE - used, CONCURRENCY - len(running)))
        leases = self.engine.claim(self.group, limit, LEASE_S)
        seqs = [lease.seq for lease in leases]
        if any(self.jobs[seq].crashed for seq in waiting):
            assert set(seqs) <= set(waiting)
            assert bool(allowed and not running) <= len(seqs) <= allowed
        else:
            assert seqs == sorted(waiting)[:allowed]
        for lease in leases:
            self.jobs[lease.seq].state, self.jobs[lease.seq].lease = "running", lease
        self.leases += leases
        if self.usage is not None:
            self.usage += [now] * len(leases)

    @precondition(lambda self: self.leases)
    @rule(number=picks, name=st.sampled_from(("first", "second")))
    def save_step(self, number: int, name: str) -> None:
        lease = self.leases[-1 - number % len(self.leases)]
        job = self.running(lease)
        try:
            self.engine.admin.job_save_step(QUEUE, lease.seq, lease.counter, name, b"1")
        except StaleLease:
            assert job is None
        else:
            assert job is not None
            job.steps += [name] * (name not in job.steps)

    @precondition(lambda self: self.leases)
    @rule(number=picks, state=st.sampled_from(("succeeded", "waiting", "failed")))
    def settle(self, number: int, state: str) -> None:
        lease = self.leases[-1 - number % len(self.leases)]
        job = self.running(lease)
        success = AckWithResult(("job", b"%d" % lease.seq, 0, 1000 * RESULT_TTL_S))
        how: Disposition = {"succeeded": success, "waiting": Nack(), "failed": Rejected()}[state]
        assert self.engine.settle([(lease, how)]) == ([] if job else [lease])
        if job is not None:
            job.state, job.lease, job.crashed = state, None, False
            if state == "succeeded":
                job.expires = self.clock.time() + RESULT_TTL_S

    @precondition(lambda self: self.jobs)
    @rule(number=picks, force=st.booleans())
    def cancel(self, number: int, *, force: bool) -> None:
        seq = list(self.jobs)[number % len(self.jobs)]
        job = self.jobs[seq]
        if job.crashed and not force:
            return  # it is listed as running until a claim loads it
        self.engine.admin.job_cancel(seq, force=force)
        if job.state == "waiting" or (force and job.state == "running"):
            job.state, job.lease = "cancelled", None

    @precondition(lambda self: self.having("failed"))
    @rule()
    def redrive(self) -> None:
        old = sorted(letter.seq for letter in self.engine.store.dead(self.queue.id, 0, 999))
        new = self.engine.admin.redrive(QUEUE, DeadLetterFilter(), "test")
        for before in old:
            if not self.holders(self.jobs[before].key):
                job, after = self.jobs.pop(before), new.pop(0)
                self.add(after, Job(job.key, steps=job.steps))
                assert self.engine.admin.job_get(before).seq == after
        assert new == []

    @rule(seconds=st.sampled_from((1, 4, PERIOD_S, 61)))
    def maintain(self, seconds: int) -> None:
        self.clock.advance(seconds)
        self.engine.maintenance.run_once()
        assert self.engine.maintenance.last_error is None
        for seq in [seq for seq, job in self.jobs.items() if job.expires <= self.clock.time()]:
            del self.jobs[seq]

    @rule(crash=st.booleans())
    def reopen(self, *, crash: bool) -> None:
        die(self.engine) if crash else self.engine.close()
        for seq in self.having("running"):
            job = self.jobs[seq]
            job.state, job.lease, job.crashed = "waiting", None, job.crashed or crash
        self.leases.clear()
        self.open()

    @precondition(lambda self: len(self.jobs) > 3)
    @rule()
    def delete_queue(self) -> None:
        assert self.engine.admin.delete_queue(QUEUE) == len(self.having("waiting", "running"))
        self.jobs, self.usage = {}, None
        self.declare()

    @invariant()
    def jobs_match(self) -> None:
        admin = self.engine.admin
        listed = admin.job_list(None, None, None, None, 999)
        assert [record.seq for record in listed] == sorted(self.jobs, reverse=True)
        for seq, job in self.jobs.items():
            record = admin.job_get(seq)
            waiting = {"queued", "retrying", *["running"] * job.crashed}
            assert record.state in (waiting if job.state == "waiting" else {job.state})
            assert record.result == (b"%d" % seq if job.state == "succeeded" else None)
            assert [name for name, _ in record.steps] == job.steps
        assert bool(admin.limits(QUEUE, "default")) == (self.usage is not None)
        others = self.engine.peek(self.engine.queue("other"), 999)
        assert [message.seq for message in others] == self.others
