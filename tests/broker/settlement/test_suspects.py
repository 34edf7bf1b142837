"""Suspects of one crash do not share a last chance, and delay nothing forever (P5)."""

from __future__ import annotations

import os
import random

import pytest

from embedq import ErrorInfo, QueuePolicy
from embedq.broker.core import ExclusiveOpsTask
from embedq.broker.host import open_engine
from embedq.broker.jobs.result_waits import report_wait
from embedq.broker.limits.options import parse_limits
from embedq.broker.settlement.retries import MAX_DELAY_S, CrashTask, delaying_leases
from embedq.clock import VirtualClock
from embedq.storage.ops import CloseSession, OpenSession, RemoveSessions
from embedq.storage.read.sessions import parent_or_self
from tests.broker.support import die, seqs, wait

CAUSE = ErrorInfo("SIGKILL", "the worker crashed")


class Host:
    """An engine that can crash, and whose leases do not expire."""

    def __init__(self, location):
        self.location, self.clock = location, VirtualClock()
        self.open()

    def open(self, *survivors):
        self.engine = open_engine(
            self.location, clock=self.clock, maintenance=False, survivors=survivors
        )
        self.engine.maintenance.recount()

    def restart(self, *survivors):
        die(self.engine)
        self.open(*survivors)

    def group(self, name):
        queue, _, group = name.partition("/")
        policy = QueuePolicy(max_attempts=9, max_crashes=3, lease_ms=12 * 3_600_000)
        return self.engine.group(self.engine.queue(queue, policy), group or "default", "beginning")

    def put(self, name):
        return self.engine.put(self.group(name).queue, b"{}")

    def claim(self, name, limit=1, session=None):
        return self.engine.claim(self.group(name), limit, session=session)

    def session(self, token=None, parent=None):
        op = OpenSession("client", self.engine.now_ms(), token, parent=parent)
        self.engine.writer.run(ExclusiveOpsTask([op]))
        return op.id

    def crash(self, *leases):
        for lease in leases:
            self.engine.writer.run(CrashTask(self.engine, lease.group, [lease], CAUSE))

    def crash_twice(self, *names):
        """Bring a new message of each queue to its last chance, in one client."""
        for name in names:
            self.put(name)
        for _ in range(2):
            session = self.session()
            self.crash(*[lease for name in names for lease in self.claim(name, 1, session)])

    def await_job(self, lease, seq):
        report_wait(self.engine, lease.group.queue.name, lease.seq, lease.counter, seq)


@pytest.fixture
def host(location):
    host = Host(location)
    yield host
    host.engine.close()


def test_last_chances_of_one_crash_do_not_overlap(host):
    host.crash_twice("a", "b")
    host.restart()
    (first,) = host.claim("b")  # the older suspect has no consumer yet
    fresh = host.put("a")
    assert seqs(host.claim("a", 9)) == [fresh]
    assert delaying_leases(host.engine, host.group("a"), 1) == [first]
    host.engine.ack(first, *host.group("a").leases.values())
    assert seqs(host.claim("a")) == [1]


def test_maintenance_wakes_a_claim_that_another_queue_has_delayed(host):
    host.crash_twice("a", "b")
    (first,) = host.claim("a")
    waiter = wait(host.engine, host.group("b"))
    host.engine.ack(first)
    host.engine.maintenance.wake_due()
    assert waiter.woken


def test_suspects_of_different_crashes_run_together(host):
    host.crash_twice("a")
    host.crash_twice("b")
    assert seqs(host.claim("a") + host.claim("b")) == [1, 2]


@pytest.mark.parametrize(("second_parent", "claimed"), [(b"one", [1]), (b"other", [1, 2])])
def test_workers_of_one_parent_are_one_crash(host, second_parent, claimed):
    for name, parent in (("a", b"one"), ("b", second_parent)):
        host.session(parent)
        host.put(name)
        for _ in range(2):
            host.crash(*host.claim(name, 1, host.session(parent=parent)))
    host.restart()
    assert seqs(host.claim("a") + host.claim("b")) == claimed


def test_parent_is_kept_only_for_a_crashed_session_with_deliveries(host):
    def linked_after(*ops):
        host.engine.writer.run(ExclusiveOpsTask(ops))
        return host.engine.store.query(
            lambda db: [each for each in workers if parent_or_self(db, each) != each]
        )

    crashed, closed, idle = workers = [host.session(parent=host.engine.session) for _ in range(3)]
    for session in (crashed, closed):
        host.put("a")
        host.engine.ack(*host.claim("a", 1, session))
    crashes = [CloseSession(session, is_crash=True) for session in (crashed, idle)]
    assert linked_after(CloseSession(closed), *crashes) == [crashed]
    assert linked_after(RemoveSessions([crashed])) == []


def test_last_chance_in_a_client_is_isolated_after_a_failover(host):
    host.crash_twice("a", "b")
    token = bytes(range(16))
    assert host.claim("a", 1, host.session(token))
    host.put("a")
    host.restart(token)
    assert host.claim("b") == host.claim("a") == []


@pytest.mark.parametrize("delayed", ["suspect", "message", "last chance"])
def test_lease_that_never_ends_delays_others_for_a_limited_time(host, delayed, caplog):
    if delayed == "suspect":
        host.crash_twice("b", "a")
        assert host.claim("b")
    elif delayed == "message":
        host.crash_twice("a")
        assert host.claim("a")
        host.put("a")
    else:
        host.put("a")
        assert host.claim("a")
        host.crash_twice("a")
    assert host.claim("a") == []
    host.clock.advance(MAX_DELAY_S - 1)
    assert host.claim("a") == []
    host.clock.advance(1)
    assert seqs(host.claim("a")) == [2]
    host.engine.events.flush()
    assert caplog.text.count("has delayed others") == 1


def test_parent_admits_only_the_suspect_that_it_awaits(host):
    host.put("parent"), host.put("child"), host.put("child")
    for limit in (2, 1):
        session = host.session()
        host.crash(*host.claim("parent", 1, session), *host.claim("child", limit, session))
    (parent,) = host.claim("parent")
    host.await_job(parent, host.put("other"))
    assert host.claim("child") == []
    host.await_job(parent, 3)
    (child,) = host.claim("child", 9)
    assert child.seq == 3
    host.engine.ack(child)
    assert host.claim("child") == []


def test_last_chance_can_await_a_new_job_of_its_queue(host):
    host.crash_twice("a")
    (parent,) = host.claim("a")
    child = host.put("a")
    assert host.claim("a") == []
    host.await_job(parent, child)
    assert seqs(host.claim("a")) == [child]


GROUPS = ["a", "a/audit", "b", "limited"]
SEEDS = 200 if os.environ.get("EMBEDQ_TEST_LONG") else 6


class Simulation:
    """Random claims, settlements, waits and crashes, checked against the history of crashes."""

    def __init__(self, host, seed, *, has_waits):
        self.host, self.random, self.has_waits = host, random.Random(seed), has_waits
        #: The process of each lease. Process 0 is the host.
        self.running = {}
        self.sessions = {number: host.session() for number in (1, 2)}
        #: The crashes during which each message was running, by group id and seq.
        self.crashes = {}
        self.awaits = {}
        self.last_chances = 0
        for name in GROUPS:
            host.group(name)
        host.engine.admin.set_limits("limited", "default", parse_limits(concurrency_per_key=2))
        self.jobs = {host.put(name): name for name in GROUPS * 3}

    def history(self, lease):
        return self.crashes.setdefault((lease.group.id, lease.seq), set())

    def is_unfinished(self, seq):
        return self.host.group(self.jobs[seq].partition("/")[0]).id in (
            self.host.engine.store.unsettled(seq)
        )

    def claim(self, name):
        process = self.random.choice([0, 0, 1, 1, 1, 2])
        leases = self.host.claim(name, self.random.choice([1, 1, 3]), self.sessions.get(process))
        for lease in leases:
            self.last_chances += len(self.history(lease)) == 2
            for other in self.running.keys() - self.awaits.keys():
                if 2 in {len(self.history(lease)), len(self.history(other))}:
                    assert lease.group is not other.group
                    assert not self.history(lease) & self.history(other)
            self.running[lease] = process
        return leases

    def finish(self, lease, *, releases=False):
        if releases:
            self.host.engine.release([lease])
        elif lease in self.awaits and self.is_unfinished(self.awaits[lease]):
            return False
        else:
            self.host.engine.ack(lease)
        del self.running[lease]
        return True

    def crash(self, process):
        leases = [lease for lease, owner in self.running.items() if process in {0, owner}]
        for lease in leases:
            self.history(lease).add((self.host.engine.store.epoch, lease.session))
            del self.running[lease]
        if process:
            self.host.crash(*leases)
        else:
            self.host.restart()
        self.sessions |= {
            number: self.host.session() for number in (1, 2) if process in {0, number}
        }

    def await_job(self, lease):
        """Wait for a later job, so that there is no cycle. A limit could cause a deadlock."""
        later = [seq for seq in self.jobs if seq > lease.seq]
        if later and lease.group.name == "default" and lease.group.queue.name != "limited":
            self.host.await_job(lease, self.awaits.setdefault(lease, self.random.choice(later)))

    def step(self):
        action = self.random.random()
        if action < 0.7 or not self.running:
            self.claim(self.random.choice(GROUPS))
        elif action < 0.8:
            self.crash(self.random.choice([0, 1, 1, 2]))
        elif action < 0.9 and self.has_waits:
            self.await_job(self.random.choice(list(self.running)))
        else:
            self.finish(self.random.choice(list(self.running)), releases=action > 0.95)

    def drain(self):
        """Settle every message, while the clock stands still."""
        while True:
            claimed = [lease for name in GROUPS for lease in self.claim(name)]
            finished = [lease for lease in list(self.running) if self.finish(lease)]
            if not (claimed or finished):
                break
        assert not self.running
        assert not any(self.host.group(name).waiting for name in GROUPS)


@pytest.mark.slow
@pytest.mark.parametrize("has_waits", [False, True])
def test_random_crashes(host, has_waits):
    last_chances = 0
    for seed in range(SEEDS):
        simulation = Simulation(host, seed, has_waits=has_waits)
        for _ in range(simulation.random.randrange(30, 120)):
            simulation.step()
        simulation.drain()
        last_chances += simulation.last_chances
    assert last_chances > SEEDS
