"""A complete broker with every kind of consumer and producer, run by the fork server.

The seed determines the puts and the handler outcomes, but not the thread interleaving.
"""

from __future__ import annotations

import asyncio
import logging
import os
import select
import sqlite3
import threading
from collections.abc import Callable, Sequence
from contextlib import closing
from itertools import count
from pathlib import Path

from embedq import Broker, Queue, RetryPolicy
from embedq.app.options import QueueOptions
from embedq.broker import settling
from embedq.broker.engine import Engine
from embedq.storage.ops import Ack, Op
from tests.reliability.checker import Rules
from tests.reliability.invariants_events import Answer, Call, Closed, Event, Opened, Put
from tests.reliability.journal import Buried, Journal, read_journal
from tests.reliability.mixed_handlers import CALM, LIVELY, Handlers
from tests.reliability.mixed_work import TOO_LONG_S, Operator, Producer, Puller, World
from tests.reliability.worker import Job

#: The lease duration for pull consumers.
LEASE_S = 0.25
MAX_ATTEMPTS = 4
QUEUES = ("plain", "keyed", "batch", "order", "few", "full", "kept", "pulled")
RULES = Rules(
    max_attempts=dict.fromkeys(QUEUES, MAX_ATTEMPTS),
    ordered=frozenset({"order"}),
    drops=frozenset({"few"}),
)
#: The time limit for draining.
PATIENCE_S = 40.0
#: A shorter limit with a planted fault, which can prevent draining.
PLANTED_S = 4.0


def journal_of(path: str | Path) -> Path:
    return Path(f"{path}.journal")


def declare(broker: Broker, lease_s: float = 30.0) -> dict[str, Queue[bytes]]:
    retry = RetryPolicy(max_attempts=MAX_ATTEMPTS, base=0.004, cap=0.02)
    options: dict[str, QueueOptions] = {
        "few": {"max_length": 12, "when_full": "drop_oldest"},
        "full": {"max_length": 8, "when_full": "reject"},
        "kept": {"retain": "1h"},
        "pulled": {"lease": LEASE_S},
    }
    found = {}
    for name in QUEUES:
        mine: QueueOptions = {"lease": lease_s, **options.get(name, {})}
        found[name] = broker.queue(name, bytes, retry=retry, **mine)
    return found


def consume(queues: dict[str, Queue[bytes]], handlers: Handlers) -> None:
    thread, coroutine = handlers.thread, handlers.coroutine
    queues["plain"].consumer(group="work", concurrency=2)(thread)
    queues["plain"].consumer(group="audit", concurrency=3)(coroutine)
    queues["keyed"].consumer(concurrency=3)(thread)
    queues["batch"].consumer(batch=10, linger="3ms")(handlers.batch)
    queues["order"].consumer(concurrency=1)(thread)
    queues["few"].consumer(concurrency=1)(thread)
    queues["full"].consumer(concurrency=1)(coroutine)
    queues["kept"].consumer(group="left")(thread)
    queues["kept"].consumer(group="right", concurrency=2)(coroutine)


class MixedHost:
    def __init__(self, job: Job, note: Callable[[Event], object]) -> None:
        self._job = job
        self._note = note
        self._drains = job.kind == "mixed drain"
        self._once = threading.Lock()
        path = journal_of(job.path)
        self._unanswered = unanswered(path) if path.exists() else []
        self.journal = Journal(path)
        ways = CALM if self._drains else LIVELY
        self.handlers = Handlers(self.journal, f"{job.seed}/handlers", ways)
        self.broker = Broker(job.path, durability=job.durability)
        self.queues = declare(self.broker, 0.1 if job.planted == "short leases" else 30.0)
        consume(self.queues, self.handlers)
        self.broker.on("dead", self._dead)
        self.world = World(
            *(self.broker, self.queues, self.journal, self.handlers),
            *(count(job.first), count(job.first), self._confirmed, job.planted),
        )

    @property
    def _desk(self) -> Engine:
        desk = self.broker.desk
        assert isinstance(desk, Engine)  # this process is the host
        return desk

    def _dead(self, notice: object) -> None:
        fields = notice.fields  # type: ignore[attr-defined]
        self.journal.note(
            Buried(fields["queue"], fields["group"], fields["seq"], fields["reason"])
        )

    def _confirmed(self) -> None:
        if self._once.acquire(blocking=False):  # never released
            self._note(Answer(0))

    def run(self) -> None:
        """Run until killed or, for a drain job, until the queues are empty."""
        plant(self._job, self.handlers)
        epoch = self._open()
        self.journal.note(Opened(epoch))
        self._note(Opened(epoch))
        self.broker.start()
        self._repeat()
        if self._drains:
            self._drain()
            return
        seed = self._job.seed
        steps = [Producer(self.world, f"{seed}/producer {n}").step for n in range(2)]
        steps += [Puller(self.world, f"{seed}/puller {n}").step for n in range(2)]
        steps.append(Operator(self.world, f"{seed}/operator").step)
        for step in steps:
            threading.Thread(target=forever, args=(step,), daemon=True).start()
        asyncio.run(self._coroutines())

    async def _coroutines(self) -> None:
        producer = Producer(self.world, f"{self._job.seed}/coroutines")
        killer = select.poll()
        killer.register(0, 0)  # report only a hangup
        while not killer.poll(0):
            await producer.astep()
        os._exit(1)  # the test process has exited

    def _open(self) -> int:
        """Open the database and create the groups before the first put."""
        desk = self._desk
        for name, groups in (("plain", ("work", "audit")), ("kept", ("left", "right"))):
            for group in groups:
                self.queues[name].group(group, start="beginning")
        for name in QUEUES:
            if name not in {"plain", "kept"}:
                self.queues[name].group(start="beginning")
        return desk.store.epoch

    def _repeat(self) -> None:
        """Repeat the previous host's unconfirmed puts that have a dedup key (P10)."""
        producer = Producer(self.world, f"{self._job.seed}/again")
        for queue, put in self._unanswered:
            producer.put(self.queues[queue], [put])

    def _drain(self) -> None:
        for queue in self.queues.values():
            queue.resume()
        puller = Puller(self.world, f"{self._job.seed}/puller", (0.0,))
        if self._job.planted == "blind":  # needs a consumer that overruns its lease
            slow = Puller(self.world, f"{self._job.seed}/slow", (2 * TOO_LONG_S,))
            threading.Thread(target=forever, args=(slow.step,), daemon=True).start()
        desk = self._desk
        desk.upkeep.count()  # otherwise the counts are not exact for a second
        until = desk.monotonic() + (PLANTED_S if self._job.planted else PATIENCE_S)
        while desk.monotonic() < until:
            groups = list(desk.groups())
            if not any(group.waiting or group.leases for group in groups):
                break
            puller.step()
            self.handlers.nap(0.002)
        if self._job.planted == "blind":
            self.handlers.nap(4 * TOO_LONG_S)
        self.broker.stop()
        self.journal.note(Closed())
        self._note(Closed())


def forever(step: Callable[[], object]) -> None:
    """Repeat a step, and exit the process if it raises."""
    try:
        while True:
            step()
    except BaseException:
        # A harness error must not look like a healthy host.
        logging.getLogger("worker").exception("the mixed host failed")
        os._exit(1)


def unanswered(path: Path) -> list[tuple[str, Put]]:
    """Return (queue, put) for each unconfirmed put that has a unique dedup key."""
    open_: dict[int, tuple[str, Put]] = {}
    for line in read_journal(path):
        match line.record:
            case Call(id, "put", queue, puts=(put,)) if (put.dedup or "").startswith("u"):
                open_[id] = (queue, put)
            case Answer(id):
                open_.pop(id, None)
            case _:
                pass
    return list({put.tag: (queue, put) for queue, put in open_.values()}.values())


# ------------------------------------------------------------------------------- faults


def plant(job: Job, handlers: Handlers) -> None:
    """Apply the job's planted fault. `Producer` implements the faults of puts."""
    match job.planted:
        case "early ack":
            handlers.early = True
        case "blind":
            handlers.blind = True
        case "deaf":
            settling.Acks.ops = forget_acks  # type: ignore[assignment, method-assign]
        case "uncounted":
            uncount(job.path)
        case "short leases":
            Engine.keep = lambda *_: None  # type: ignore[method-assign]
            handlers.naps_s = (0.0, 0.0, 0.4)
        case _:
            pass


def forget_acks(task: settling.Acks) -> Sequence[Op]:
    """Confirm acks without storing them."""
    task._op = Ack(task._group.id, 0, [])
    return ()


def uncount(path: str) -> None:
    """Delete the attempts that were running when the previous host crashed."""
    with closing(sqlite3.connect(path)) as connection, connection:
        known = connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'delivery'")
        if known.fetchone():
            connection.execute("DELETE FROM delivery WHERE ended IS NULL")
