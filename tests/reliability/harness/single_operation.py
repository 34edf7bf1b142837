"""The child's side of a system call fault test: run one operation and record the effects.

The fault fires once, at a position set by padding. Further padding afterwards shows whether it
fired during the operation, because otherwise it fires then.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import msgspec

from embedq.broker.engine import Engine
from embedq.broker.state import GroupState, Lease, QueueState
from embedq.errors import EmbedqError
from tests.reliability.harness.engine_workload import RecordedCalls
from tests.reliability.harness.events import Call, Closed, Event, Put, Result
from tests.reliability.harness.fork_server import Job, Padding, calls_of, engine_of, pad

#: The file for the child's observations.
SEEN = "seen.json"
BACKUP = "backup.db"

#: The initial number of messages in each queue.
WAITING = 6


class Observations(msgspec.Struct, kw_only=True):
    """The child's observations. The strings are error codes, or "" for success."""

    before: int = 0  # system calls before the operation
    result: str = ""  # of the operation
    fired: bool = False  # the fault fired during the operation
    later: str = ""  # of the next put
    round: str = ""  # of the maintenance run after that put
    final: str = ""  # of a put after the maintenance run


def prepare(calls: RecordedCalls) -> None:
    """Create the initial queues and messages."""
    engine = calls.engine
    for name, groups in (("sole", ("default",)), ("pair", ("left", "right"))):
        queue = engine.queue(name)
        for group in groups:
            engine.group(queue, group)
        calls.put_many(queue, WAITING, 300)


class _Single:
    """An operation under test and its setup."""

    def __init__(self, job: Job, engine: Engine, calls: RecordedCalls) -> None:
        self.job = job
        self.engine = engine
        self.calls = calls
        self.queue: QueueState = engine.queue("sole")
        self.group: GroupState = engine.group(self.queue)
        self.pair: QueueState = engine.queue("pair")
        self.left: GroupState = engine.group(self.pair, "left")
        self.leases: list[Lease] = []
        self.result = ""
        engine.maintenance.run_once()  # creates the ballast file
        name = job.kind
        if name in {"ack", "fail", "reject", "release"}:
            self.leases = calls.claim(self.group, 3)
        elif name.startswith("pair_"):
            self.leases = calls.claim(self.left, 3)
        elif name == "claim":
            # Load the ready index, so that the claim needs only one commit.
            calls.release(calls.claim(self.group, 1))
        elif name == "checkpoint":
            for _ in range(5):
                calls.put(self.queue, 2000)
        self.padded = self.pad(job.pad)

    def pad(self, calls: int) -> int:
        """Call `fork_server.pad` in the thread that commits."""
        if not self.job.contended:
            return pad(self.job, calls)
        padding = Padding(self.job, calls)
        self.engine.writer._contended = True
        self.engine.writer.run(padding)
        return padding.made

    def act(self) -> None:
        calls, leases = self.calls, self.leases
        acts: dict[str, Callable[[], object]] = {
            "put": lambda: calls.put(self.queue, 100),
            "put_large": lambda: calls.put(self.queue, 30_000),
            "put_many": lambda: calls.put_many(self.queue, 20, 400),
            "put_drafts": lambda: calls.put_drafts(
                self.queue,
                [(Put(0, 50, "dedup", "key"), 5, 0), (Put(0, 50, None, "key", 2), 0, 9000)],
            ),
            "claim": lambda: calls.claim(self.group, 4),
            "ack": lambda: calls.ack(leases),
            "fail": lambda: calls.fail(leases[0], 5.0),
            "reject": lambda: calls.reject(leases[0]),
            "release": lambda: calls.release(leases),
            "pair_ack": lambda: calls.ack(leases),
            "pair_reject": lambda: calls.reject(leases[0]),
            "cancel": lambda: calls.cancel(self.queue, [1, 2]),
            "checkpoint": self._checkpoint,
            "backup": self._backup,
            "close": self.engine.close,
        }
        try:
            acts[self.job.kind]()
        except EmbedqError as error:
            self.result = error.code

    def _checkpoint(self) -> None:
        with self.engine.writer.lock:
            self.engine.store.compact(100)

    def _backup(self) -> None:
        self.engine.backup(Path(self.job.path).with_name(BACKUP))

    def fired(self) -> bool:
        """Return whether the fault has fired. If it has not, it fires here."""
        if self.job.kind == "close":
            return pad(self.job, self.job.probes) >= 0
        try:
            return self.pad(self.job.probes) >= 0
        except EmbedqError:
            return True  # the store has stopped


def single(job: Job, log: Callable[[Event], object]) -> None:
    """Run the job's operation, save the observations and exit."""
    seen = Observations()
    if job.kind == "open":
        _open(job, log, seen)
    else:
        engine = engine_of(job)
        refusals = _Refusals(log)
        one = _Single(job, engine, calls_of(job, engine, refusals))
        if one.padded < 0:  # this run only counts the preceding system calls
            seen.before = -one.padded
        else:
            refusals.code = ""
            one.act()
            seen.result = one.result or refusals.code
            seen.fired = one.fired()
            _afterwards(one, refusals, seen, log)
    Path(job.path).with_name(SEEN).write_bytes(msgspec.json.encode(seen))
    os._exit(0)


def _open(job: Job, log: Callable[[Event], object], seen: Observations) -> None:
    pad(job, job.pad)
    try:
        engine = engine_of(job)
    except EmbedqError as error:
        seen.result = error.code
    seen.fired = pad(job, job.probes) >= 0
    if not seen.result:
        calls = calls_of(job, engine, log)
        calls.put(engine.queue("sole"), 10)
        engine.close()
        log(Closed())


def _afterwards(
    one: _Single, refusals: _Refusals, seen: Observations, log: Callable[[Event], object]
) -> None:
    if one.job.kind == "close":
        if not seen.result:
            log(Closed())
        return
    seen.later = refusals.of(lambda: one.calls.put(one.queue, 50))
    one.engine.maintenance.run_once()
    errors = one.engine.maintenance.last_error
    seen.round = getattr(errors, "code", "") if errors else ""
    seen.final = refusals.of(lambda: one.calls.put(one.queue, 50))
    stopped = one.engine.store.stopped
    one.engine.close()
    if stopped is None:
        log(Closed())


class _Refusals:
    """Forwards events and keeps the latest error code."""

    def __init__(self, log: Callable[[Event], object]) -> None:
        self._log = log
        self.code = ""

    def __call__(self, event: Event) -> None:
        if not isinstance(event, Call | Result):
            self.code = getattr(event, "code", "")
        self._log(event)

    def of(self, act: Callable[[], object]) -> str:
        """Run a call and return its error code, or "" on success."""
        self.code = ""
        act()
        return self.code
