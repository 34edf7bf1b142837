"""Random and scripted engine workloads that record a call history."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator, Sequence
from itertools import count

from embedq.broker.claims.claim import ClaimTask
from embedq.broker.engine import Engine
from embedq.broker.state import GroupState, Lease, QueueState, Waiter
from embedq.errors import EmbedqError
from embedq.message import ErrorInfo, draft
from embedq.policy import QueuePolicy
from tests.reliability.harness.events import (
    Call,
    Delivered,
    Event,
    Failure,
    Opened,
    Put,
    Result,
    body,
    digest,
    tag_of,
)
from tests.reliability.harness.snapshot import Snapshot, counts

Log = Callable[[Event], object]

_ERROR = ErrorInfo("ValueError", "simulated failure")


class RecordedCalls:
    """Calls an engine and records each call. Tags and call IDs start at `first`."""

    def __init__(self, engine: Engine, log: Log, first: int = 1) -> None:
        self.engine = engine
        self.log = log
        self._tags = count(first)
        self._ids = count(first)
        log(Opened(engine.store.epoch))

    def _make(self, call: Call, act: Callable[[], Result]) -> Result | None:
        """Run a call and record its outcome. Returns None if it raised an embedq error."""
        self.log(call)
        try:
            result = act()
        except EmbedqError as error:
            self.log(Failure(call.id, error.code))
            return None
        except BaseException as error:
            self.log(Failure(call.id, type(error).__name__))
            raise
        self.log(result)
        return result

    def _new(self, size: int, **more: object) -> Put:
        return Put(next(self._tags), size, **more)

    def put(self, queue: QueueState, size: int) -> Result | None:
        put = self._new(size)
        call = Call(next(self._ids), "put", queue.name, puts=(put,))

        def act() -> Result:
            return Result(call.id, (self.engine.put(queue, body(put.tag, size)),))

        return self._make(call, act)

    def put_many(self, queue: QueueState, number: int, size: int) -> Result | None:
        puts = tuple(self._new(size) for _ in range(number))
        call = Call(next(self._ids), "put", queue.name, puts=puts)

        def act() -> Result:
            seqs = self.engine.put_many(queue, [body(put.tag, size) for put in puts])
            return Result(call.id, tuple(seqs))

        return self._make(call, act)

    def put_drafts(
        self, queue: QueueState, wanted: Sequence[tuple[Put, int, int]]
    ) -> Result | None:
        """Put messages given as (template, priority, delay in ms)."""
        now = self.engine.now_ms()
        puts = []
        drafts = []
        for pattern, priority, delay in wanted:
            put = Put(next(self._tags), *_rest(pattern))
            puts.append(put)
            drafts.append(
                draft(
                    body(put.tag, put.size),
                    headers={"of": str(put.tag)},
                    priority=priority,
                    available_at_ms=now + delay if delay else None,
                    dedup_key=put.dedup,
                    ordering_key=put.key,
                    max_attempts=put.max_attempts,
                )
            )
        call = Call(next(self._ids), "put", queue.name, puts=tuple(puts))

        def act() -> Result:
            receipts = self.engine.put_drafts(queue, drafts)
            seqs = tuple(receipt.seq for receipt in receipts)
            copies = tuple(at for at, receipt in enumerate(receipts) if receipt.duplicate)
            return Result(call.id, seqs, copies)

        return self._make(call, act)

    def claim(self, group: GroupState, limit: int) -> list[Lease]:
        """Claim messages. Returns an empty list after an error."""
        leases: list[Lease] = []
        call = Call(next(self._ids), "claim", group.queue.name, group.name, limit=limit)

        def act() -> Result:
            leases.extend(self.engine.claim(group, limit))
            return Result(call.id, deliveries=tuple(map(_delivered, leases)))

        self._make(call, act)
        return leases

    def put_to_waiting(self, group: GroupState, number: int, size: int) -> list[Lease]:
        """Put messages while a claim is waiting, and return the directly handed leases."""
        engine, waiter = self.engine, Waiter()
        task = ClaimTask(engine, group, number, 30.0, None, waiter=waiter)
        call = Call(next(self._ids), "claim", group.queue.name, group.name, limit=number)
        self.log(call)
        engine.writer.run(task)
        if self.put_many(group.queue, number, size) is None:
            self.log(Failure(call.id, "store_failed"))  # the outcome is unknown
            return []
        leases = waiter.handed_leases()
        assert len(leases) == number, "no direct handoff"
        self.log(Result(call.id, deliveries=tuple(map(_delivered, leases))))
        return leases

    def ack(self, leases: Sequence[Lease]) -> Result | None:
        return self._settle("ack", leases, lambda: self.engine.ack(*leases))

    def release(self, leases: Sequence[Lease]) -> Result | None:
        return self._settle("release", leases, lambda: self.engine.release(leases))

    def fail(self, lease: Lease, delay_s: float = 0.0) -> Result | None:
        return self._settle(
            "fail", [lease], lambda: self.engine.fail(lease, _ERROR, delay_s=delay_s)
        )

    def reject(self, lease: Lease) -> Result | None:
        return self._settle("reject", [lease], lambda: self.engine.reject(lease, "rejected"))

    def _settle(
        self, name: str, leases: Sequence[Lease], act: Callable[[], object]
    ) -> Result | None:
        group = leases[0].group
        seqs = tuple(lease.seq for lease in leases)
        call = Call(next(self._ids), name, group.queue.name, group.name, seqs)

        def acted() -> Result:
            act()
            return Result(call.id)

        return self._make(call, acted)

    def cancel(
        self, queue: QueueState, seqs: Sequence[int], tags: Sequence[int] = ()
    ) -> Result | None:
        call = Call(next(self._ids), "cancel", queue.name, seqs=tuple(seqs), tags=tuple(tags))
        return self._make(call, lambda: Result(call.id, tuple(self.engine.cancel(queue, *seqs))))

    def cancel_waiting(self, queue: QueueState, number: int, after: int) -> None:
        """Cancel the first waiting messages after a seq, whose puts may still be in progress."""
        if waiting := self.engine.peek(queue, number, after=after):
            tags = [tag_of(message.body) for message in waiting]
            self.cancel(queue, [message.seq for message in waiting], tags)

    def drain(self, group: GroupState, limit: int = 20) -> int:
        """Claim and ack until nothing is ready; return how many there were."""
        found = 0
        while leases := self.claim(group, limit):
            found += len(leases)
            self.ack(leases)
        return found


def _rest(put: Put) -> tuple[int, str | None, str | None, int | None]:
    return (put.size, put.dedup, put.key, put.max_attempts)


def _delivered(lease: Lease) -> Delivered:
    found = lease.message.body
    return Delivered(lease.seq, lease.attempt, lease.counter, tag_of(found), digest(found))


def count_problems(engine: Engine, snapshot: Snapshot) -> Iterator[str]:
    """Compare the engine's counters with the database."""
    for name, found in counts(snapshot).items():
        queue = engine.queues[name]
        counted = (queue.stored, queue.dead, {group.name: group.settled for group in queue.groups})
        if counted != tuple(found):
            yield f"queue {name}: the engine counts {counted}, the file holds {tuple(found)}"
        for group in queue.groups:
            waiting = found.stored - found.settled[group.name] - len(group.leases)
            if group.waiting != waiting:
                yield f"group {name}/{group.name}: {group.waiting} wait, not {waiting}"


#: Threads stop putting above this queue length or this number of held leases.
_MANY = 300
_HELD = 30

KeepRunning = Callable[[], bool]

#: Queue limits that differ from the default, for the checkers.
MAX_ATTEMPTS = {"pair": 3}


def queues_of(calls: RecordedCalls) -> list[tuple[QueueState, list[GroupState]]]:
    """Declare queues with one group, with two groups, and with two groups and retention."""
    found = []
    for name, groups, policy in (
        ("sole", ("default",), QueuePolicy()),
        ("pair", ("left", "right"), QueuePolicy(max_attempts=MAX_ATTEMPTS["pair"])),
        ("kept", ("left", "right"), QueuePolicy(retain_ms=3_600_000)),
    ):
        queue = calls.engine.queue(name, policy)
        found.append((queue, [calls.engine.group(queue, group) for group in groups]))
    return found


class Mix:
    """The random calls of one thread."""

    def __init__(self, calls: RecordedCalls, seed: str) -> None:
        self._calls = calls
        self._random = random.Random(seed)
        self._queues = queues_of(calls)
        self._held: list[Lease] = []

    def step(self) -> None:
        rng = self._random
        queue, groups = rng.choices(self._queues, (6, 3, 1))[0]
        group = rng.choice(groups)
        full = queue.stored > _MANY or len(self._held) > _HELD
        put, claim, settle, cancel = (0 if full else 5), 3, 4 if self._held else 0, 0.2
        kind = rng.choices(("put", "claim", "settle", "cancel"), (put, claim, settle, cancel))[0]
        if kind == "put":
            self._put(queue)
        elif kind == "claim":
            self._held += self._calls.claim(group, rng.choice((1, 1, 5, 20)))
        elif kind == "settle":
            self._settle()
        else:
            self._calls.cancel_waiting(queue, 3, rng.randrange(1000))

    def _put(self, queue: QueueState) -> None:
        rng = self._random
        size = rng.choice((0, 40, 200, 200, 5000))
        kind = rng.randrange(10)
        if kind < 5:
            self._calls.put(queue, size)
        elif kind < 8:
            self._calls.put_many(queue, rng.choice((2, 7, 40)), size % 1000)
        else:
            self._calls.put_drafts(queue, [self._draft() for _ in range(rng.choice((1, 3)))])

    def _draft(self) -> tuple[Put, int, int]:
        rng = self._random
        pattern = Put(
            0,
            rng.choice((20, 300)),
            rng.choice((None, None, f"d{rng.randrange(10_000)}", f"d{rng.randrange(10)}")),
            rng.choice((None, None, f"k{rng.randrange(5)}")),
            rng.choice((None, None, 0, 2)),
        )
        return pattern, rng.choice((0, 0, 5)), rng.choice((0, 0, 20))

    def _settle(self) -> None:
        rng = self._random
        rng.shuffle(self._held)
        lease = self._held.pop()
        match rng.randrange(8):
            case 0:
                self._calls.fail(lease, rng.choice((0.0, 0.01)))
            case 1:
                self._calls.reject(lease)
            case 2 | 3:
                self._calls.release(self._same_group(lease))
            case _:
                self._calls.ack(self._same_group(lease))

    def _same_group(self, lease: Lease) -> list[Lease]:
        """Remove and return some other held leases of the same group, along with `lease`."""
        same = [held for held in self._held if held.group is lease.group]
        taken = same[: self._random.choice((0, 1, 9))]
        self._held = [held for held in self._held if held not in taken]
        return [lease, *taken]


def mix(calls: RecordedCalls, seed: str, threads: int, keep_running: KeepRunning) -> None:
    """Make random calls in threads while `going()` is true, and re-raise their first error."""
    failures: list[BaseException] = []

    def run(number: int) -> None:
        try:
            mine = Mix(calls, f"{seed}/{number}")
            while keep_running() and not failures:
                mine.step()
        except BaseException as error:  # noqa: BLE001 - raised again below
            failures.append(error)

    workers = [threading.Thread(target=run, args=(n,)) for n in range(threads)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    if failures:
        raise failures[0]


def script(calls: RecordedCalls) -> None:
    """Make a fixed sequence of calls of every kind, for faults at a specific system call."""
    (sole, (default,)), (pair, (left, right)), _ = queues_of(calls)
    for size in (10, 3000, 10):
        calls.put(sole, size)
    calls.put_many(sole, 12, 60)
    calls.put_drafts(sole, [(Put(0, 30, "once", "key"), 5, 0), (Put(0, 30, None, "key"), 0, 0)])
    first, second, third, *rest = calls.claim(default, 8)
    calls.ack([first])
    calls.fail(second, 0.0)
    calls.reject(third)
    calls.release(rest[:2])
    calls.ack(rest[2:])
    calls.put_many(pair, 4, 100)
    for group in (left, right):
        one, two, three, four = calls.claim(group, 4)
        calls.ack([one, two])
        calls.fail(three)
        calls.reject(four)
    with calls.engine.writer.lock:
        calls.engine.store.compact(100)  # a checkpoint
    calls.cancel_waiting(sole, 2, 12)
    calls.put(sole, 500)
    calls.ack(calls.claim(default, 2))
    idle = calls.engine.group(calls.engine.queue("idle"))
    calls.claim(idle, 1)  # marks the group as empty, which enables direct handoff
    for number in (1, 5):
        handed = calls.put_to_waiting(idle, number, 100)
        calls.ack(handed[:1])
        if handed[1:]:  # the checker does not see releases at close
            calls.ack(handed[1:])
    calls.engine.maintenance.run_once()
