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
from embedq.broker.engine import Engine
from embedq.broker.settlement.acks import AckTask
from embedq.broker.state import Lease
from embedq.storage.ops import Ack, Op
from embedq.workers.claiming import prefetch
from tests.reliability.harness.broker_workload import (
    DRAIN_OUTCOMES,
    OUTCOMES,
    TOO_LONG_S,
    Context,
    Handlers,
    Operator,
    Producer,
    Puller,
)
from tests.reliability.harness.events import Call, Closed, Event, Opened, Put, Result
from tests.reliability.harness.fork_server import Job
from tests.reliability.harness.journal import DeadLettered, Journal, read_journal
from tests.reliability.harness.journal_checker import Rules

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
TIMEOUT_S = 40.0
#: A shorter limit with a planted fault, which can prevent draining.
PLANTED_S = 1.5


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


class BrokerHost:
    def __init__(self, job: Job, log: Callable[[Event], object]) -> None:
        self._job = job
        self._log = log
        self._drains = job.kind == "mixed drain"
        self._once = threading.Lock()
        path = journal_of(job.path)
        self._unconfirmed = unconfirmed(path) if path.exists() else []
        self.journal = Journal(path)
        outcomes = DRAIN_OUTCOMES if self._drains else OUTCOMES
        self.handlers = Handlers(self.journal, f"{job.seed}/handlers", outcomes)
        self.broker = Broker(job.path, durability=job.durability)
        self.queues = declare(self.broker, 0.1 if job.planted == "short leases" else 30.0)
        consume(self.queues, self.handlers)
        self.broker.on("dead", self._dead)
        self.context = Context(
            self.broker,
            self.queues,
            self.journal,
            self.handlers,
            count(job.first),
            count(job.first),
            self._confirmed,
            job.planted,
        )

    @property
    def _engine(self) -> Engine:
        engine = self.broker.backend
        assert isinstance(engine, Engine)
        return engine

    def _dead(self, notice: object) -> None:
        fields = notice.fields
        self.journal.log(
            DeadLettered(fields["queue"], fields["group"], fields["seq"], fields["reason"])
        )

    def _confirmed(self) -> None:
        if self._once.acquire(blocking=False):  # never released
            self._log(Result(0))

    def run(self) -> None:
        """Run until killed or, for a drain job, until the queues are empty."""
        plant(self._job, self.handlers)
        # The host is short-lived and its handlers sleep, so the defaults would rarely prefetch.
        prefetch.WARMUP_CALLS, prefetch.PREFETCH_S, prefetch.HOLD_S = 1, 0.2, 0.04
        epoch = self._open()
        self.journal.log(Opened(epoch))
        self._log(Opened(epoch))
        self.broker.start()
        self._repeat()
        if self._drains:
            self._drain()
            return
        seed = self._job.seed
        steps = [Producer(self.context, f"{seed}/producer {n}").step for n in range(2)]
        steps += [Puller(self.context, f"{seed}/puller {n}").step for n in range(2)]
        steps.append(Operator(self.context, f"{seed}/operator").step)
        for step in steps:
            threading.Thread(target=forever, args=(step,), daemon=True).start()
        asyncio.run(self._coroutines())

    async def _coroutines(self) -> None:
        producer = Producer(self.context, f"{self._job.seed}/coroutines")
        killer = select.poll()
        killer.register(0, 0)  # report only a hangup
        while not killer.poll(0):
            await producer.astep()
        os._exit(1)  # the test process has exited

    def _open(self) -> int:
        """Open the database and create the groups before the first put."""
        engine = self._engine
        for name, groups in (("plain", ("work", "audit")), ("kept", ("left", "right"))):
            for group in groups:
                self.queues[name].group(group, start="beginning")
        for name in QUEUES:
            if name not in {"plain", "kept"}:
                self.queues[name].group(start="beginning")
        return engine.store.epoch

    def _repeat(self) -> None:
        """Repeat the previous host's unconfirmed puts that have a dedup key (P10)."""
        producer = Producer(self.context, f"{self._job.seed}/again")
        for queue, put in self._unconfirmed:
            producer.put(self.queues[queue], [put])

    def _drain(self) -> None:
        for queue in self.queues.values():
            queue.resume()
        puller = Puller(self.context, f"{self._job.seed}/puller", (0.0,))
        if self._job.planted == "stale ack":  # needs a consumer that overruns its lease
            slow = Puller(self.context, f"{self._job.seed}/slow", (2 * TOO_LONG_S,))
            threading.Thread(target=forever, args=(slow.step,), daemon=True).start()
        engine = self._engine
        engine.maintenance.recount()  # otherwise the counts are not exact for a second
        until = engine.monotonic() + (PLANTED_S if self._job.planted else TIMEOUT_S)
        while engine.monotonic() < until:
            groups = list(engine.groups())
            if not any(group.waiting or group.leases for group in groups):
                break
            puller.step()
            self.handlers.sleep(0.002)
        if self._job.planted == "stale ack":
            self.handlers.sleep(4 * TOO_LONG_S)
        self.broker.stop()
        self.journal.log(Closed())
        self._log(Closed())


def forever(step: Callable[[], object]) -> None:
    """Repeat a step, and exit the process if it raises."""
    try:
        while True:
            step()
    except BaseException:
        # A harness error must not look like a healthy host.
        logging.getLogger("worker").exception("the mixed host failed")
        os._exit(1)


def unconfirmed(path: Path) -> list[tuple[str, Put]]:
    """Return (queue, put) for each unconfirmed put that has a unique dedup key."""
    open_: dict[int, tuple[str, Put]] = {}
    for line in read_journal(path):
        match line.record:
            case Call(id, "put", queue, puts=(put,)) if (put.dedup or "").startswith("u"):
                open_[id] = (queue, put)
            case Result(id):
                open_.pop(id, None)
            case _:
                pass
    return list({put.tag: (queue, put) for queue, put in open_.values()}.values())


def plant(job: Job, handlers: Handlers) -> None:
    """Apply the job's planted fault. `Producer` implements the faults of puts."""
    match job.planted:
        case "early ack":
            handlers.early = True
        case "stale ack":
            handlers.ignore_stale = True
        case "lost ack":
            AckTask.ops = forget_acks
        case "uncounted":
            uncount(job.path)
        case "short leases":
            Lease.liveness_check = property(lambda _: None, lambda *_: None)
            handlers.delays_s = (0.0, 0.0, 0.4)
        case _:
            pass


def forget_acks(task: AckTask) -> Sequence[Op]:
    """Confirm acks without storing them."""
    task._op = Ack(task._group.id, 0, [])
    return ()


def uncount(path: str) -> None:
    """Delete the attempts that were running when the previous host crashed."""
    with closing(sqlite3.connect(path)) as connection, connection:
        known = connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'delivery'")
        if known.fetchone():
            connection.execute("DELETE FROM delivery WHERE ended IS NULL")
