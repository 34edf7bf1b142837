"""Handlers, producers, pull consumers and an operator that journal every kind of operation."""

from __future__ import annotations

import asyncio
import random
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from embedq import Batch, Broker, Delivery, Queue, Reject, Retry, StaleLease
from embedq.errors import EmbedqError
from embedq.storage.rows import REDRIVEN_FROM
from tests.reliability.harness.events import Call, Failure, Put, Result, body, digest, tag_of
from tests.reliability.harness.journal import Journal, Settled, Settling, Stale, Start

#: Weights of handler outcomes: during normal operation, and while draining.
OUTCOMES = {
    "done": 10,
    "ack": 10,
    "raise": 3,
    "retry": 2,
    "return retry": 1,
    "reject": 1,
    "return reject": 1,
    "nack": 1,
    "call reject": 1,
    "release": 1,
}
DRAIN_OUTCOMES = {"done": 10, "ack": 8, "raise": 1, "reject": 1}

_DELAYS_S = (0.0, 0.0, 0.001, 0.003, 0.02)
_never = threading.Event()


class Handlers:
    """The handlers of one host.

    Planted faults: `early` logs a settlement before it is made, and `ignore_stale` logs a stale
    one as confirmed.
    """

    def __init__(self, journal: Journal, seed: str, outcomes: dict[str, int]) -> None:
        self.journal = journal
        self.early = self.ignore_stale = False
        self.delays_s: tuple[float, ...] = _DELAYS_S
        self._random = random.Random(seed)
        self._outcomes = outcomes

    def start(self, delivery: Delivery, slot: str = "", run: int = 0, until: int = 0) -> None:
        """Log the start of a delivery."""
        origin = delivery.headers.get(REDRIVEN_FROM)
        self.journal.log(
            Start(
                delivery.queue,
                delivery.group,
                delivery.seq,
                delivery.attempt,
                delivery.lease.counter,
                tag_of(delivery.raw),
                digest(delivery.raw),
                slot,
                run,
                until,
                0 if origin is None else int(origin[:12], 16),
            )
        )

    def settling(self, delivery: Delivery, how: str) -> None:
        """Log the intended disposition."""
        self.journal.log(Settling(delivery.lease.counter, how))

    def settle(self, delivery: Delivery, how: str, act: Callable[[], object]) -> None:
        """Call `act` to settle a delivery, and log the result."""
        counter = delivery.lease.counter
        self.settling(delivery, how)
        if self.early:
            self.journal.log(Settled(counter))
            self.sleep(0.01)
        try:
            act()
        except StaleLease:
            self.journal.log(Settled(counter) if self.ignore_stale else Stale(counter))
        else:
            if not self.early:
                self.journal.log(Settled(counter))

    @staticmethod
    def sleep(seconds: float) -> None:
        if seconds:
            _never.wait(seconds)

    def outcome(self) -> str:
        return self._random.choices(list(self._outcomes), list(self._outcomes.values()))[0]

    def choose(self, options: tuple[float, ...]) -> float:
        return self._random.choice(options)

    def thread(self, _: bytes, delivery: Delivery) -> object:
        slot = str(threading.get_ident())
        self.start(delivery, slot, delivery.lease.counter)
        self.sleep(self.choose(self.delays_s))
        return self.end(delivery, self.outcome())

    def end(self, delivery: Delivery, outcome: str) -> object:
        """Finish a delivery with the given outcome."""
        match outcome:
            case "done":
                self.settling(delivery, "done")
            case "ack":
                self.settle(delivery, "done", delivery.ack)
            case "nack":
                self.settle(delivery, "failed", lambda: delivery.nack(delay=0.004))
            case "call reject":
                self.settle(delivery, "rejected", lambda: delivery.reject("rejected"))
            case "release":
                self.settle(delivery, "released", delivery.release)
            case _:
                return self._decide(delivery, outcome)
        return None

    def _decide(self, delivery: Delivery, outcome: str) -> object:
        self.settling(delivery, "rejected" if "reject" in outcome else "failed")
        if outcome == "raise":
            raise ValueError("simulated failure")
        if outcome == "retry":
            raise Retry(0.003)
        if outcome == "reject":
            raise Reject("rejected")
        return Retry(0.002) if outcome == "return retry" else Reject("rejected")

    async def coroutine(self, _: bytes, delivery: Delivery) -> object:
        self.start(delivery)
        await asyncio.sleep(self.choose(self.delays_s))
        outcome = self.outcome()
        if outcome != "ack":
            # Avoid blocking settlement calls on the event loop.
            calls = {"nack": "retry", "call reject": "reject", "release": "raise"}
            return self.end(delivery, calls.get(outcome, outcome))
        self.settling(delivery, "done")
        try:
            await delivery.aack()
        except StaleLease:
            self.journal.log(Stale(delivery.lease.counter))
        else:
            self.journal.log(Settled(delivery.lease.counter))
        return None

    def batch(self, messages: Batch[bytes]) -> None:
        """Give some messages an explicit outcome, and the others that of the handler."""
        slot = str(threading.get_ident())
        run = messages.deliveries[0].lease.counter
        for delivery in messages.deliveries:
            self.start(delivery, slot, run)
        self.sleep(self.choose(self.delays_s))
        fails = self.outcome() == "raise"
        for index, delivery in enumerate(messages.deliveries):
            outcome = self.outcome()
            if "reject" in outcome:
                self.settling(delivery, "rejected")
                messages.reject(index, "rejected")
            elif "retry" in outcome:
                self.settling(delivery, "failed")
                messages.retry(index, 0.002)
            elif outcome == "nack":
                self.settling(delivery, "failed")
                messages.fail(index, ValueError("this one"))
            elif outcome == "ack":
                self.settling(delivery, "done")
                messages.ack(index)
            else:
                self.settling(delivery, "failed" if fails else "done")
        if fails:
            raise ValueError("simulated failure")


#: Producers pause above this queue length.
_MANY = 40
#: Longer than a pull consumer's lease.
TOO_LONG_S = 0.3
_SIZES = (0, 40, 200, 200, 5000)


@dataclass
class Context:
    """State shared by the threads of one host."""

    broker: Broker
    queues: dict[str, Queue[Any]]
    journal: Journal
    handlers: Handlers
    ids: Iterator[int]  # of calls
    tags: Iterator[int]
    confirmed: Callable[[], object]
    planted: str = ""
    pulled: list[tuple[int, str]] = field(default_factory=list)  # seq and id

    def call(self, call: Call, act: Callable[[], Result]) -> None:
        """Log a call, run it, and log its result."""
        self.journal.log(call)
        try:
            result = act()
        except EmbedqError as error:
            self.journal.log(Failure(call.id, error.code))
        else:
            self.journal.log(result)


class Producer:
    def __init__(self, context: Context, seed: str) -> None:
        self._context = context
        self._random = random.Random(seed)

    def step(self) -> None:
        rng = self._random
        name = rng.choice(("plain", "plain", "keyed", "batch", "order", "few", "full", "kept"))
        name = "pulled" if rng.random() < 0.15 else name
        queue = self._context.queues[name]
        if queue.stats().stored > _MANY:
            self._context.handlers.sleep(0.003)
            return
        many = rng.choice((2, 5, 20)) if name == "batch" or rng.random() < 0.1 else 1
        many = min(many, 4) if name in {"few", "full"} else many
        first = self.put_of(name)
        rest = [] if name == "plain" else range(1, many)
        self.put(queue, [first, *[self._like(first) for _ in rest]])

    def _like(self, put: Put) -> Put:
        """Return another message with the same options, as `put_many` requires."""
        size = self._random.choice(_SIZES)
        return msgspec.structs.replace(put, tag=next(self._context.tags), size=size)

    def put_of(self, name: str) -> Put:
        """Generate a random message for a queue."""
        rng = self._random
        size = rng.choice(_SIZES)
        tag = next(self._context.tags)
        key = dedup = limit = None
        priority = delay = ttl = 0
        if name == "keyed":
            key = f"k{rng.randrange(4)}"
        elif name == "order":
            priority = rng.choice((0, 0, 2, 9))
        elif name == "plain":
            priority = rng.choice((0, 0, 0, 1, 9))
            delay = rng.choice((0, 0, 0, 5, 60))
            ttl = rng.choice((0, 0, 0, 0, 100, 3_600_000))
            limit = rng.choice((None, None, None, 1, 3, 0))
            dedup = rng.choice((None, None, None, f"u{tag}", f"u{tag}", f"s{rng.randrange(20)}"))
        return Put(tag, size, dedup, key, limit, priority, delay, ttl)

    def put(self, queue: Queue[Any], puts: Sequence[Put]) -> None:
        """Put messages with identical options in one call."""
        context = self._context
        planted = context.planted
        call = Call(next(context.ids), "put", queue.name, puts=tuple(puts))
        parts = [[put] for put in puts] if planted == "split put" else [puts]

        def act() -> Result:
            receipts = []
            for part in parts:
                receipts += queue.put_many(*self._given(queue, part), **_options(part[0], planted))
                context.handlers.sleep(0.005 if planted == "split put" else 0)
            if planted == "twice":
                queue.put_many(*self._given(queue, puts), **_options(puts[0], planted))
            seqs = tuple(receipt.seq for receipt in receipts)
            copies = tuple(at for at, receipt in enumerate(receipts) if receipt.duplicate)
            return Result(call.id, seqs, copies)

        if planted == "early put":
            context.journal.log(call)
            context.journal.log(Result(call.id))
            context.confirmed()
            context.handlers.sleep(0.01)
            act()
            return
        context.call(call, act)
        context.confirmed()

    def _given(self, queue: Queue[Any], puts: Sequence[Put]) -> tuple[list[bytes]]:
        bodies = [body(put.tag, put.size) for put in puts]
        if self._context.planted == "changed" and queue.name == "kept":
            bodies = [data + b"!" for data in bodies]
        return (bodies,)

    async def astep(self) -> None:
        """Put plain messages from many coroutines at once."""
        queue = self._context.queues["batch"]
        if queue.stats().stored > _MANY:
            await asyncio.sleep(0.003)
            return
        puts = [Put(next(self._context.tags), self._random.choice(_SIZES)) for _ in range(6)]
        await asyncio.gather(*[self._aput(queue, put) for put in puts])

    async def _aput(self, queue: Queue[Any], put: Put) -> None:
        context = self._context
        call = Call(next(context.ids), "put", queue.name, puts=(put,))
        context.journal.log(call)
        receipt = await queue.aput(body(put.tag, put.size))
        context.journal.log(Result(call.id, (receipt.seq,)))


def _options(put: Put, planted: str = "") -> dict[str, Any]:
    options: dict[str, Any] = {}
    if put.dedup is not None:
        options["dedup_key"] = put.dedup
    if put.key is not None and planted != "keyless":
        options["ordering_key"] = put.key
    if put.max_attempts is not None:
        options["max_attempts"] = put.max_attempts or None
    if put.priority:
        options["priority"] = put.priority
    if put.delay_ms:
        options["delay"] = put.delay_ms / 1000
    if put.ttl_ms:
        options["ttl"] = put.ttl_ms / 1000
    return options


class Puller:
    """A pull consumer that sometimes overruns its leases."""

    def __init__(
        self,
        context: Context,
        seed: str,
        delays_s: Sequence[float] = (0.0, 0.0, 0.002, TOO_LONG_S),
    ) -> None:
        self._context = context
        self._random = random.Random(seed)
        self._queue = context.queues["pulled"]
        self._delays_s = delays_s

    def step(self) -> None:
        rng = self._random
        context = self._context
        found = self._queue.get_many(rng.choice((1, 1, 3)), timeout=0.02)
        for delivery in found:
            # Log this immediately, before the lease can expire and the message is redelivered.
            context.handlers.start(delivery, until=int(delivery.lease_deadline * 1000))
            context.pulled.append((delivery.seq, delivery.id))
        for delivery in found:
            if rng.random() < 0.5:
                self._in_a_block(delivery)
            else:
                self._settle_explicitly(delivery)
        del context.pulled[:-20]

    def _in_a_block(self, delivery: Delivery) -> None:
        rng, handlers = self._random, self._context.handlers
        counter, outcome = delivery.lease.counter, handlers.outcome()
        fails = outcome in {"raise", "retry", "nack"}
        try:
            with delivery:
                handlers.sleep(rng.choice(self._delays_s))
                handlers.settling(delivery, "failed" if fails else "done")
                if fails:
                    raise ValueError("simulated failure")  # noqa: TRY301
        except StaleLease:
            self._context.journal.log(Stale(counter))
        except ValueError:
            return
        else:
            self._context.journal.log(Settled(counter))

    def _settle_explicitly(self, delivery: Delivery) -> None:
        rng, handlers = self._random, self._context.handlers
        handlers.sleep(rng.choice(self._delays_s))
        outcome = handlers.outcome()
        outcomes = {"done": "ack", "raise": "nack", "reject": "call reject"}
        outcome = outcomes.get(outcome, outcome)
        if "re" in outcome and outcome not in {"release", "call reject"}:
            outcome = "nack"
        handlers.end(delivery, outcome)


class Operator:
    """Makes random administrative calls."""

    def __init__(self, context: Context, seed: str) -> None:
        self._context = context
        self._random = random.Random(seed)

    def step(self) -> None:
        rng, context = self._random, self._context
        queue = context.queues[rng.choice(list(context.queues))]
        kind = rng.choice(("cancel", "redrive", "redrive", "pause", "by_id", "purge", "stats"))
        context.handlers.sleep(0.004)
        match kind:
            case "cancel":
                self._cancel(queue)
            case "redrive":
                self._redrive(queue)
            case "pause":
                self._pause(queue)
            case "by_id":
                self._by_id()
            case "purge" if rng.random() < 0.3:
                self._purge(context.queues[rng.choice(("few", "pulled"))])
            case _:
                queue.stats()
                queue.dead.list(limit=3)

    def _cancel(self, queue: Queue[Any]) -> None:
        waiting = queue.peek(3)
        if not waiting:
            return
        seqs = {message.id: message.seq for message in waiting}
        call = Call(next(self._context.ids), "cancel", queue.name, seqs=tuple(seqs.values()))
        self._context.call(
            call, lambda: Result(call.id, tuple(seqs[each] for each in queue.cancel(*seqs)))
        )

    def _redrive(self, queue: Queue[Any]) -> None:
        call = Call(next(self._context.ids), "redrive", queue.name)
        limit = self._random.choice((1, 3, 50))

        def act() -> Result:
            receipts = queue.dead.redrive(all=True, limit=limit)
            return Result(call.id, tuple(receipt.seq for receipt in receipts))

        self._context.call(call, act)

    def _pause(self, queue: Queue[Any]) -> None:
        queue.pause()
        self._context.handlers.sleep(self._random.choice((0.0, 0.005, 0.03)))
        queue.resume()

    def _by_id(self) -> None:
        context = self._context
        if not context.pulled:
            return
        seq, id_ = self._random.choice(context.pulled)
        how = self._random.choice(("ack", "nack", "release", "reject"))
        group = context.queues["pulled"].group()
        call = Call(next(context.ids), "by_id", "pulled", "default", seqs=(seq,), how=how)

        def act() -> Result:
            group.settle_by_id(id_, how)
            return Result(call.id)

        context.call(call, act)

    def _purge(self, queue: Queue[Any]) -> None:
        call = Call(next(self._context.ids), "purge", queue.name)

        def act() -> Result:
            queue.purge()
            return Result(call.id)

        self._context.call(call, act)
