"""A seeded model of quotas on the engine, with a virtual clock.

The model keeps its own record of starts. Its workers claim only when the engine wakes them.
"""

import dataclasses
import random
from collections import Counter
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from embedq.broker.claims.claim import ClaimRequest, deliverable_leases
from embedq.broker.claims.refill import recover_leases, refill_index
from embedq.broker.core import StoreOnlyTask
from embedq.broker.dispositions import ACK, UNSTARTED
from embedq.broker.host import open_engine
from embedq.broker.limits.options import COST_HEADER, JOB_HEADER, KEY_HEADER, parse_limits
from embedq.broker.limits.quota_status import QuotaQuery
from embedq.broker.recovery.lease_recovery import expect_sessions
from embedq.broker.state import Waiter
from embedq.clock import VirtualClock
from embedq.errors import StorageError
from embedq.limits import LIMITS
from embedq.message import draft
from embedq.policy import QueuePolicy
from embedq.storage.ops import OpenSession
from tests.broker.support import Progress, die

#: The period of every rate, in seconds.
PERIOD = 4
LEASE_S = 1e6
KEYS = ("", "a", "b")
#: The queue and the name of each group.
GROUPS = (("q1", "default"), ("q1", "audit"), ("q2", "default"), ("q3", "default"))
JOBS = ("x", "y")
ACTIONS = {
    "put": 6,
    "finish": 8,
    "advance": 4,
    "cancel": 1,
    "set_value": 0.7,
    "hold": 0.7,
    "prefetch": 2,
    "toggle_worker": 1,
    "toggle_pause": 0.5,
    "redeclare": 0.3,
    "fail_commit": 0.7,
    "check_status": 2,
    "purge": 0.1,
    "interrupt": 0.2,
    "kill": 0.3,
}


@dataclass(frozen=True)
class Call:
    group: tuple[str, str]
    seq: int
    job: str
    key: str
    cost: int
    priority: int


@dataclass
class Worker:
    group: tuple[str, str]
    waiter: Waiter | None = None  # None if the worker is stopped
    lease: object = None

    @property
    def is_idle(self):
        return self.waiter is not None and self.lease is None


class Model:
    """Checks each start against the limits, and each idle worker against the waiting calls.

    A limit's owner is the name of a quota, or the group and the job that declare it.
    """

    def __init__(self, location, seed):
        self.location, self.random, self.clock = location, random.Random(seed), VirtualClock()
        self.values, self.overrides, self.holds, self.quotas_of = {}, {}, {}, {}
        self.waiting, self.running, self.paused = set(), {}, set()
        self.starts, self.counts = [], Counter()
        self.workers = [Worker(group, Waiter()) for group in GROUPS * 2]
        self.computes = seed % 3 == 2
        self.open()
        for name in ("u", "v"):
            self.values[name] = self.random_values()
            self.engine.admin.quota_declare(name, encoded(self.values[name]))
        for group in GROUPS:
            for job in JOBS:
                rarely = [None] * 4
                self.values[group, job] = {
                    "rate": self.random.choice([*rarely, 6]),
                    "concurrency_per_key": self.random.choice([*rarely, 1]),
                }
            self.declare(group)

    def random_values(self):
        choice = self.random.choice
        return {
            "rate": choice((None, 6, 9)),
            "concurrency": choice((None, 1, 3)),
            "rate_per_key": choice((None, None, 5)),
            "concurrency_per_key": choice((None, None, 1, 2)),
        }

    def declare(self, group):
        limits = []
        for job in JOBS:
            without = [""] * 2 if self.values[group, job]["rate"] else []
            quotas = self.random.choice(("u", "u", "v", "uv", *without))
            self.quotas_of[group, job] = quotas
            limits += parse_limits(
                **encoded(self.values[group, job]),
                scope=(JOB_HEADER, job),
                quotas=quotas,
                cost=len,
                computed_key=True,
                fair=self.random.random() < 0.2,
            )
        self.engine.admin.set_limits(*group, limits)

    def open(self, *, expects_client=False):
        small = dataclasses.replace(
            LIMITS, head_max=8, load_chunk=4, ballast_bytes=0, disk_watermark_bytes=0
        )
        engine = self.engine = open_engine(
            self.location, durability="normal", clock=self.clock, limits=small, maintenance=False
        )
        policy = QueuePolicy(max_attempts=0, max_crashes=0)
        self.groups = {
            each: engine.group(engine.queue(each[0], policy), each[1]) for each in GROUPS
        }
        if expects_client:
            expect_sessions(engine, [self.token])
        else:
            self.token = self.random.randbytes(16)
            session = OpenSession("client", engine.now_ms(), self.token)
            engine.writer.run(StoreOnlyTask(session))
            self.session = session.id

    def close(self):
        self.engine.close()

    def run(self, steps):
        for action in self.random.choices(list(ACTIONS), list(ACTIONS.values()), k=steps):
            getattr(self, action)()
            self.run_workers()
            self.check_idle_workers()
        self.drain()

    # The rules

    def accounts(self, call):
        """Yield the owner, the key, the rate and the concurrency of each limit of a call."""
        for owner in (*self.quotas_of[call.group, call.job], (call.group, call.job)):
            whole = self.values[owner] | self.overrides.get((owner, None), {})
            yield owner, None, whole["rate"], whole.get("concurrency")
            own = self.overrides.get((owner, call.key), {})
            rate = own.get("rate", whole.get("rate_per_key"))
            yield owner, call.key, rate, own.get("concurrency", whole["concurrency_per_key"])

    def owners(self, call):
        return {owner for owner, *_ in self.accounts(call)}

    def used(self, account):
        since = self.clock.monotonic() - PERIOD
        return sum(cost for at, each, cost in self.starts if each == account and at > since)

    def violation(self, call):
        """Return the limit that a start of the call would exceed now, or None."""
        now = self.clock.monotonic()
        for owner, key, rate, slots in self.accounts(call):
            running = sum(
                owner in self.owners(each) and key in (None, each.key)
                for each in self.running.values()
            )
            if self.holds.get((owner, key), now) > now:
                return f"the hold of {owner, key}"
            if rate and call.cost and self.used((owner, key)) + call.cost > rate:
                return f"the rate of {owner, key}"
            if slots and running >= slots:
                return f"the concurrency of {owner, key}"
        return None

    def start(self, worker, lease):
        (call,) = [c for c in self.waiting if (c.group, c.seq) == (worker.group, lease.seq)]
        assert (limit := self.violation(call)) is None, f"{call} exceeds {limit}"
        assert call.group[0] not in self.paused
        self.waiting.remove(call)
        self.running[lease], worker.lease = call, lease
        for owner, key, rate, _ in self.accounts(call):
            if rate:
                self.starts.append((self.clock.monotonic(), (owner, key), call.cost))
        self.counts["starts"] += 1

    def check_idle_workers(self):
        """Check that a call with an idle worker waits only for a limit, or behind such a call."""
        idle = {each.group for each in self.workers if each.is_idle}
        active = idle | {each.group for each in self.running.values()}
        calls = {c for c in self.waiting if c.group in active and c.group[0] not in self.paused}
        free = {c for c in calls if c.group in idle and self.violation(c) is None}
        isolating = {n for n, g in self.groups.items() if g.index.suspects or g.leased_suspects}
        free = {call for call in free if call.group not in isolating}
        for _ in range(3):
            contested = {owner for call in calls - free for owner in self.owners(call)}
            free = {call for call in free if contested.isdisjoint(self.owners(call))}
        assert not free, f"a worker is idle, although nothing delays {free}"
        if self.random.random() < 0.5:  # further claims could hide the loss of a later wake-up
            for worker in self.workers:
                if worker.is_idle:
                    self.groups[worker.group].waiters.remove(worker.waiter)
                    self.claim(worker)
                    assert worker.lease is None, f"{worker.group} was not woken"

    def check_status(self):
        """Compare the reported usage with the record."""
        for status in self.engine.admin.quota_list(QuotaQuery()):
            running = sum(status.name in self.owners(each) for each in self.running.values())
            recorded = self.used((status.name, None)), running
            assert (status.used, status.running) == recorded, f"the status is wrong: {status}"
            assert status.waiting >= 0

    def drain(self):
        """Check that every call starts, once all workers are running."""
        for name in list(self.paused):
            self.toggle_pause(name)
        for worker in self.workers:
            worker.waiter = worker.waiter or Waiter()
        for _ in range(20 + 2 * PERIOD * len(self.waiting)):
            self.run_workers()
            while self.running:
                self.finish()
                self.run_workers()
            if not self.waiting:
                return
            self.advance(1)
        raise AssertionError(f"these calls never start: {self.waiting}")

    # The workers

    def claim(self, worker, pairs=(), *, prefetch=0):
        """Claim like `run_claim`, but return when the waiter is enqueued."""
        engine, group = self.engine, self.groups[worker.group]
        request = ClaimRequest(engine, group, pairs, prefetch or 1, LEASE_S, self.session)
        if prefetch:
            request.prefetch = Progress()
        else:
            worker.waiter.reset()
            request.allow_wait(worker.waiter, None)
        for _ in range(1000):
            engine.writer.run(request.next_task())
            request.committed()
            claim = request.claim
            if leases := deliverable_leases(engine, claim):
                self.start(worker, leases[0])
                worker.waiter.woken = False
                return leases
            if claim.enqueued or request.exhausted:
                return []
            if claim.needs_refill is not None:
                refill_index(engine, group, claim.needs_refill, claim.refill_limit)
        raise AssertionError("a claim does not end")

    def run_workers(self):
        for _ in range(1000):
            woken = [w for w in self.workers if w.is_idle and not w.waiter.is_enqueued]
            if woken:
                self.claim(self.random.choice(woken))
            elif not self.compute_keys():
                return
        raise AssertionError("the workers wake each other endlessly")

    def compute_keys(self):
        needing = [name for name, group in self.groups.items() if group.index.limiter.needs_keys]
        for name in needing:
            bodies = self.engine.admin.limit_keys_exchange(*name, {})
            keys = {
                seq: (body[1:].decode(), int(body[:1] or 1)) for seq, (_, body) in bodies.items()
            }
            self.engine.admin.limit_keys_exchange(*name, keys)
        return bool(needing)

    # The actions

    def put(self):
        choice = self.random.choice
        if len(self.waiting) > 12:
            return
        name, job, key = choice(GROUPS)[0], choice(JOBS), choice(KEYS)
        cost, priority = choice((0, 1, 1, 1, 2, 5)), choice((0, 0, 0, 5))
        headers = {JOB_HEADER: job, KEY_HEADER: key, COST_HEADER: str(cost)}
        if self.computes:
            for header in choice(((), (KEY_HEADER,), (COST_HEADER,), (KEY_HEADER, COST_HEADER))):
                del headers[header]
        message = draft(f"{cost}{key}".encode(), 0, headers, priority=priority)
        queue = self.engine.existing_queue(name)
        for put in self.engine.put_drafts(queue, [message] * choice((1, 1, 3))):
            groups = (group for group in GROUPS if group[0] == name)
            self.waiting.update(Call(each, put.seq, job, key, cost, priority) for each in groups)

    def end_call(self, worker):
        """Return a worker's call and its lease, which a new host has to recover first."""
        call, worker.lease = self.running.pop(worker.lease), None
        recover_leases(self.engine, group := self.groups[call.group])
        return call, group.leases[call.seq]

    def finish(self):
        if not (busy := [each for each in self.workers if each.lease is not None]):
            return
        worker = self.random.choice(busy)
        (call, lease), ending = self.end_call(worker), self.random.choice("aaaccccfr")
        if ending == "c" and worker.waiter is not None:
            self.claim(worker, [(lease, ACK)])
        elif ending in "ac":
            self.engine.ack(lease)
        else:
            self.waiting.add(call)
            if ending == "f":
                self.engine.fail(lease, delay_s=0)
            else:
                self.engine.release([lease])

    def advance(self, seconds=None):
        self.clock.advance(seconds or self.random.choice((0.25, 1, 2)))
        self.engine.maintenance._wake_groups()  # only those that have asked for it

    def cancel(self):
        if self.waiting:
            call = self.random.choice(sorted(self.waiting, key=dataclasses.astuple))
            removed = self.engine.cancel(self.groups[call.group].queue, call.seq)
            self.waiting = {each for each in self.waiting if each.seq not in removed}

    def purge(self):
        name = self.random.choice(GROUPS)[0]
        self.engine.admin.purge(name)
        self.waiting = {each for each in self.waiting if each.group[0] != name}
        for worker in self.workers:
            if worker.group[0] == name and worker.lease is not None:
                del self.running[worker.lease]
                worker.lease = None

    def set_value(self):
        """Change a value. A rate never begins or ends, because only rates record usage."""
        name, key = self.random.choice("uv"), self.random.choice((None, *KEYS))
        if self.random.random() < 0.3:
            self.engine.admin.quota_reset(name, key, [])
            self.overrides.pop((name, key), None)
            return
        values = {"concurrency": self.random.choice((None, 1, 2, 4))}
        if self.values[name]["rate" if key is None else "rate_per_key"]:
            values["rate"] = self.random.choice((5, 7, 20))
        self.engine.admin.quota_set(name, key, encoded(values))
        self.overrides[name, key] = values

    def hold(self):
        account = self.random.choice("uv"), self.random.choice((None, *KEYS))
        seconds = self.random.choice((0, 1, 3, 7))
        self.engine.admin.quota_hold(*account, seconds)
        earlier = self.holds.get(account, 0) if seconds else 0
        self.holds[account] = max(earlier, self.clock.monotonic() + seconds)

    def prefetch(self):
        """Let a worker that has finished prefetch several calls, and return some or all."""
        if not (busy := [each for each in self.workers if each.lease and each.waiter]):
            return
        worker = self.random.choice(busy)
        self.engine.ack(self.end_call(worker)[1])
        recorded = len(self.starts)
        leases = self.claim(worker, prefetch=3)
        if leases and self.random.random() < 0.5:
            self.waiting.add(self.running.pop(worker.lease))
            del self.starts[recorded:]
            worker.lease = None
        self.engine.settle([(each, UNSTARTED) for each in leases if each is not worker.lease])

    def toggle_worker(self):
        worker = self.random.choice(self.workers)
        if worker.waiter is None:
            worker.waiter = Waiter()
        else:
            self.engine.cancel_wait(worker.waiter)
            worker.waiter = None

    def toggle_pause(self, name=None):
        name = name or self.random.choice([GROUPS[0][0], GROUPS[2][0], *sorted(self.paused)])
        self.paused ^= {name}
        self.engine.pause(self.engine.existing_queue(name), paused=name in self.paused)

    def redeclare(self):
        self.declare(self.random.choice(GROUPS))

    def fail_commit(self):
        """Let the commits of the claims that follow an event fail."""
        self.random.choice((self.put, self.advance, self.finish))()
        for worker in self.workers:
            if worker.is_idle and not worker.waiter.is_enqueued:
                with failing_commits(self.engine), suppress(StorageError):
                    self.claim(worker)

    def interrupt(self):
        self.engine.interrupted()

    def kill(self):
        """Kill the host. The running calls either die with it or continue in a client."""
        survives = self.random.random() < 0.5
        die(self.engine)
        self.open(expects_client=survives)
        for worker in self.workers:
            worker.waiter = worker.waiter and Waiter()
            if worker.lease is not None and not survives:
                self.waiting.add(self.running.pop(worker.lease))
                worker.lease = None


def encoded(values):
    return {k: f"{v}/{PERIOD}s" if v and "rate" in k else v for k, v in values.items()}


@contextmanager
def failing_commits(engine):
    def commit(_ops):
        engine.store.refused += 1
        raise StorageError("simulated")

    engine.store.commit = commit
    try:
        yield
    finally:
        del engine.store.commit
