"""Kill an engine repeatedly on one database, and check the file after each kill."""

from __future__ import annotations

import os
import random
import selectors
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

import embedq
from embedq.broker.host import open_engine
from embedq.clock import VirtualClock
from tests.platforms import require
from tests.processes import PYTHONPATH, TIMEOUT_S, kill
from tests.reliability.harness.engine_workload import MAX_ATTEMPTS, RecordedCalls, count_problems
from tests.reliability.harness.events import Closed, Died, Elapsed, Event, Result
from tests.reliability.harness.fork_server import Ended, Job, Started
from tests.reliability.harness.history_checker import HistoryChecker
from tests.reliability.harness.journal import history_to_journal
from tests.reliability.harness.journal_checker import Rules, check
from tests.reliability.harness.snapshot import read

ROOT = str(Path(embedq.__file__).parents[1])

#: Advances the clock past all delays, which are at most an hour.
_LATER_S = 7200.0
_MEMORY = Path("/dev/shm")
#: Eight times the store's low-space threshold.
_MIN_FREE_BYTES = 512 << 20

_decode = msgspec.json.Decoder(Event | Started | Ended).decode


class ForkServer:
    """Controls the fork server in `fork_server.py`."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self._process = process
        self._in = process.stdin
        self._out = process.stdout
        self._rest = b""
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._out, selectors.EVENT_READ)

    def start(self, job: Job) -> int:
        """Start a job and return the child's pid."""
        self._in.write(msgspec.json.encode(job) + b"\n")
        self._in.flush()
        for message in self.messages():
            if isinstance(message, Started):
                return message.pid
        raise AssertionError("no child was started")

    def messages(self, until: float | None = None) -> Iterator[Event | Started | Ended]:
        """Yield the child's output until it exits or the monotonic time `until`."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            line, newline, rest = self._rest.partition(b"\n")
            if newline:
                self._rest = rest
                message = _decode(line)
                yield message
                if isinstance(message, Ended):
                    return
                continue
            left = (deadline if until is None else until) - time.monotonic()
            if self._selector.select(max(0.0, left)):
                more = os.read(self._out.fileno(), 1 << 16)
                if not more:
                    raise AssertionError("the fork server exited")
                self._rest += more
            elif until is not None:
                return
            else:
                raise AssertionError(f"no output for {TIMEOUT_S} s")

    def run(self, job: Job) -> tuple[list[Event], int]:
        """Run a job and return its events and exit status."""
        self.start(job)
        return self.ended()

    def run_and_kill(self, job: Job, after_s: float) -> tuple[list[Event], int]:
        """Kill the child `after_s` seconds after its first confirmed call."""
        pid = self.start(job)
        events: list[Event] = []
        for message in self.messages():
            if isinstance(message, Ended):
                return events, message.status
            assert not isinstance(message, Started)
            events.append(message)
            if isinstance(message, Result):
                break
        more = self.messages(until=time.monotonic() + after_s)
        events += [event for event in more if not isinstance(event, Started | Ended)]
        os.kill(pid, signal.SIGKILL)
        rest, status = self.ended()
        return events + rest, status

    def ended(self) -> tuple[list[Event], int]:
        """Wait for the child and return its remaining events and exit status."""
        events: list[Event] = []
        for message in self.messages():
            if isinstance(message, Ended):
                return events, message.status
            if not isinstance(message, Started):
                events.append(message)
        raise AssertionError("the child did not exit")


@contextmanager
def fork_server(*under: str) -> Iterator[ForkServer]:
    """Run the fork server, optionally under a command such as strace."""
    require("fork")
    with subprocess.Popen(
        [*under, sys.executable, "-B", "-m", "tests.reliability.harness.fork_server"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": PYTHONPATH},
        start_new_session=True,  # killing strace alone would leave its child running
    ) as process:
        try:
            yield ForkServer(process)
            assert process.stdin is not None
            process.stdin.close()
            process.wait(TIMEOUT_S)
        finally:
            kill(process)


@contextmanager
def memory_folder(otherwise: Path) -> Iterator[Path]:
    """Yield a folder on tmpfs if possible. A kill does not affect the page cache anyway.

    A nearly full tmpfs is not used, because the store would refuse puts.
    """
    if not _MEMORY.is_dir() or shutil.disk_usage(_MEMORY).free < _MIN_FREE_BYTES:
        yield otherwise
        return
    with tempfile.TemporaryDirectory(prefix="embedq-test-", dir=_MEMORY) as name:
        yield Path(name)


@dataclass
class Report:
    kills: int = 0
    confirmed: int = 0
    settled: int = 0
    problems: list[str] = field(default_factory=list)

    def __add__(self, other: Report) -> Report:
        return Report(
            self.kills + other.kills,
            self.confirmed + other.confirmed,
            self.settled + other.settled,
            self.problems + other.problems,
        )


class DatabaseHistory:
    """The history of one database across successive hosts."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.checker = HistoryChecker(MAX_ATTEMPTS)
        self.kills = 0
        self._tags = 1
        self._events: list[Event] = []

    def first(self) -> int:
        """Return the start of an unused range of tags."""
        self._tags += 100_000
        return self._tags

    def feed(self, events: Sequence[Event]) -> None:
        """Add the events of one host."""
        for event in events:
            self._log(event)
        if not (events and isinstance(events[-1], Closed)):
            self._log(Died())
            self.kills += 1

    def _log(self, event: Event) -> None:
        self.checker.feed(event)
        self._events.append(event)

    def check(self, *, drain: bool = False, clean: bool = True) -> list[str]:
        """Open the database as the next host, optionally drain it, and return the problems."""
        clock = VirtualClock(time.time() + _LATER_S)
        engine = open_engine(self.path, clock=clock, maintenance=False)
        try:
            engine.maintenance.recount()
            snapshot = read(self.path)
            problems = self.checker.problems(snapshot)
            problems += count_problems(engine, snapshot)
            self.checker.adopt(snapshot)
            if drain and not problems:
                problems += self._drain(RecordedCalls(engine, self._log, self.first()))
        finally:
            if clean:
                engine.close()
            else:
                engine.store.close(clean=False)
        return problems

    def _drain(self, calls: RecordedCalls) -> list[str]:
        """Check that no message is stuck (P2) or redelivered after its ack (P3)."""
        engine = calls.engine
        for queue in engine.queues.values():
            for group in queue.groups:
                while calls.drain(group):
                    self._log(Elapsed())
        snapshot = read(self.path)
        problems = self.checker.problems(snapshot) + list(count_problems(engine, snapshot))
        problems += [
            f"{group.waiting} messages are stuck in {queue.name}/{group.name}"
            for queue in engine.queues.values()
            for group in queue.groups
            if group.waiting
        ]
        # Cross-check with the independent journal checker.
        rules = Rules(max_attempts=MAX_ATTEMPTS)
        return problems + [
            str(violations)
            for violations in check(history_to_journal(self._events), snapshot, rules)
        ]

    def report(self, problems: list[str]) -> Report:
        return Report(self.kills, self.checker.confirmed, self.checker.settled, problems)


def kill_engines(
    program: ForkServer, path: Path, *, kills: int, seed: str, planted: str = "", **options: object
) -> Report:
    """Kill random workloads on one database, stopping at the first problem.

    `options` are passed to `Job`.
    """
    rng = random.Random(seed)
    one = DatabaseHistory(path)
    problems: list[str] = []
    for number in range(kills):
        job = Job(
            path=str(path),
            kind="mix",
            seed=f"{seed}/{number}",
            threads=rng.choice((1, 2, 4, 4)),
            first=one.first(),
            small=rng.random() < 0.5,
            planted=planted,
            **options,
        )
        events, status = program.run_and_kill(job, rng.random() ** 2 * 0.12)
        one.feed(events)
        if status != -signal.SIGKILL:
            problems.append(f"the worker exited before the kill: {status}")
        last = number == kills - 1
        problems += one.check(drain=last, clean=rng.random() < 0.5)
        if problems:
            return one.report([f"{problem} [seed {job.seed}]" for problem in problems])
    return one.report([])
