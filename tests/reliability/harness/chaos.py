"""Kill hosts and workers of several applications on one database while producers put numbers.

A time-based schedule also kills workers that are starting; otherwise each would be killed just
after its first message. A count-based schedule kills only workers that have handled a message.
Some hosts are killed together with a worker, whose progress only the next host can recover.
"""

from __future__ import annotations

import os
import random
import re
import signal
import sqlite3
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from embedq import Broker
from embedq.errors import EmbedqError
from embedq.ipc.runtime_dir import find_host, previous_sessions
from tests.polling import wait_until
from tests.reliability.harness.launcher import Program

#: Log entries that show that a handler finished its work.
DONE: Final = frozenset({"end", "acking"})

#: Printed by a multiprocessing child whose parent was killed while spawning it.
_ORPHAN_TRACEBACK: Final = re.compile(
    r"Traceback [^\n]*\n(?:[ \t][^\n]*\n)*?[^\n]*from_parent[^\n]*\n"
    r"(?:[ \t][^\n]*\n)*(?:EOFError: Ran out of input|_pickle\.UnpicklingError: [^\n]*)\n"
)


class LogEntry(NamedTuple):
    """A handler log entry. "start" is followed by "end", or by "acking" and its outcome."""

    what: str
    number: int
    seq: int
    worker: int


@dataclass
class ChaosResult:
    kills: int = 0
    host_kills: int = 0
    done_before_last_kill: int = 0
    confirmed: int = 0
    unknown: int = 0
    twice: int = 0
    problems: list[str] = field(default_factory=list)


def read_entries(out: Path, at: int = 0) -> tuple[list[LogEntry], int]:
    """Return the complete entries from an offset, and the next offset."""
    if not out.exists():
        return [], at
    with out.open("rb") as file:
        file.seek(at)
        data = file.read()
    whole = data[: data.rfind(b"\n") + 1]
    words = [line.split() for line in whole.decode("ascii").splitlines()]
    entries = [LogEntry(what, int(n), int(seq), int(pid)) for what, n, seq, pid in words]
    return entries, at + len(whole)


def read_numbers(folder: Path, pattern: str) -> set[int]:
    """Return the numbers in the producers' logs."""
    lines = [line for log in folder.glob(pattern) for line in log.read_text("ascii").split()]
    return set(map(int, lines))


def check_run(folder: Path, entries: Sequence[LogEntry], found: ChaosResult) -> None:
    """Add the violations in the logs and the database to the result.

    A number may run again only if its worker logged nothing after finishing it, and never after a
    confirmed ack.
    """
    confirmed = read_numbers(folder, "put*")
    unknown = read_numbers(folder, "unknown-put*")
    found.confirmed, found.unknown = len(confirmed), len(unknown)
    done = {entry.number for entry in entries if entry.what in DONE}
    handled = {entry.number for entry in entries}
    found.problems += [f"{n} was confirmed and never done" for n in sorted(confirmed - done)]
    unexpected = handled - confirmed - unknown
    found.problems += [f"{n} was never put" for n in sorted(unexpected)]
    found.problems += [*_doubled(entries), *_repeated(entries, found), *_tracebacks(folder)]
    found.problems += _file(folder)


def _doubled(entries: Sequence[LogEntry]) -> Iterator[str]:
    seqs: dict[int, set[int]] = defaultdict(set)
    for entry in entries:
        seqs[entry.number].add(entry.seq)
    for number, each in seqs.items():
        if len(each) > 1:
            yield f"{number} was put once but stored as messages {sorted(each)}"


def _repeated(entries: Sequence[LogEntry], found: ChaosResult) -> Iterator[str]:
    last: dict[int, int] = {}  # worker: index of its last entry
    acked: set[int] = set()
    ends: dict[int, list[tuple[int, int]]] = defaultdict(list)  # number: (index, worker)
    for at, (what, number, _, worker) in enumerate(entries):
        if what == "start":
            found.twice += bool(ends[number])
            if number in acked:
                yield f"{number} started again although its ack was confirmed"
            for where, former in ends[number]:
                if last[former] > where:
                    yield f"{number} started again although worker {former} had moved on"
        last[worker] = at
        if what == "end":
            ends[number].append((at, worker))
        elif what == "acked":
            acked.add(number)


def _tracebacks(folder: Path) -> Iterator[str]:
    for log in sorted(folder.glob("log*")):
        text = _ORPHAN_TRACEBACK.sub("", log.read_text("utf-8", "replace"))
        if "Traceback" in text:
            yield f"an application has printed: {text[text.index('Traceback') :][:2000]}"


def _file(folder: Path) -> Iterator[str]:
    path = folder / "app.db"
    connection = sqlite3.connect(path)
    try:
        (integrity,) = connection.execute("PRAGMA integrity_check").fetchone()
        (messages,) = connection.execute("SELECT count(*) FROM msg").fetchone()
        (letters,) = connection.execute("SELECT count(*) FROM dead").fetchone()
    finally:
        connection.close()
    if integrity != "ok":
        yield f"the file is damaged: {integrity}"
    if messages or letters:
        yield f"{messages} messages and {letters} dead letters are left"
    yield from leftover_tables(path)


def leftover_tables(path: Path) -> Iterator[str]:
    """Report progress tables that the next host does not clean up.

    A client that exits while there is no host keeps its table if it has unsettled leases.
    """
    if previous_sessions(path):
        with Broker(path, role="host"), suppress(AssertionError):
            wait_until(lambda: not previous_sessions(path))
    if left := previous_sessions(path):
        yield f"{len(left)} progress tables were not removed"


PRODUCERS: Final = 4
#: The size of each producer's range of numbers.
RANGE: Final = 1_000_000
#: Seconds without progress after which the run counts as stuck.
TIMEOUT_S: Final = 90.0
_POLL_S: Final = 0.01


@dataclass(frozen=True)
class Schedule:
    """The intervals between kills, in seconds or, if nonzero, in handled numbers.

    Counting numbers makes a short run independent of the machine's speed. One in `together` hosts
    is killed with a worker. Killing stops after `max_s` seconds.
    """

    worker_s: float = 0.2
    host_s: float = 3.0
    worker_numbers: int = 0
    host_numbers: int = 0
    together: int = 3
    max_s: float = float("inf")


class Application(NamedTuple):
    process: Program
    log: Path


class Chaos:
    """The applications and producers of one run."""

    def __init__(
        self, folder: Path, seed: str, planted: str, schedule: Schedule, workers: int
    ) -> None:
        self.folder = folder
        self.path = folder / "app.db"
        self.environment = {
            "CHAOS_FOLDER": str(folder),
            "CHAOS_WORKERS": str(workers),
            "CHAOS_PLANTED": planted,
        }
        self.schedule = schedule
        self.rng = random.Random(seed)
        self.stack = ExitStack()
        self.found = ChaosResult()
        self.applications: list[Application] = []
        self.producers: list[Program] = []
        self.groups: set[int] = set()
        self.started = 0
        self.entries: list[LogEntry] = []
        self.workers: set[int] = set()
        self.done: set[int] = set()
        self._confirmed: set[int] | None = None
        self._read_to = 0
        #: The time and the number of handled messages at the last kill.
        self._worker_died = self._host_died = self._now()
        self._over_at = time.monotonic() + schedule.max_s

    def start(self) -> Application:
        log = self.folder / f"log{self.started}"
        self.started += 1
        with log.open("wb") as out:
            command = ["-m", "tests.reliability.harness.chaos_application"]
            process = self.stack.enter_context(Program(command, env=self.environment, output=out))
        self.groups.add(process.pid)
        application = Application(process, log)
        self.applications.append(application)
        return application

    def produce(self, count: int) -> None:
        """Start producers that put `count` numbers in total."""
        wait_until(lambda: self.host is not None, 60)
        for number in range(PRODUCERS):
            log = self.folder / f"put{number}"
            arguments = [str(self.path), str(log), str(number * RANGE), str(count // PRODUCERS)]
            producer = Program(["-m", "tests.reliability.harness.chaos_producer", *arguments])
            self.producers.append(self.stack.enter_context(producer))

    def read_log(self) -> None:
        """Read new handler log entries."""
        fresh, self._read_to = read_entries(self.folder / "out", self._read_to)
        self.entries += fresh
        self.workers |= {entry.worker for entry in fresh}
        self.done |= {entry.number for entry in fresh if entry.what in DONE}

    @property
    def host(self) -> Application | None:
        found = find_host(self.path)
        for application in self.applications:
            if found is not None and application.process.pid == found.pid:
                return application
        return None

    def kill_a_worker(self, *, in_handler: bool = False) -> None:
        """Kill a random worker, including orphaned ones.

        With `in_handler`, the kill stays due unless the chosen worker is running a handler.
        """
        known = self.workers if self.schedule.worker_numbers else _spawned()
        victims = []
        for pid in sorted(known):
            with suppress(OSError):  # a zombie has an empty command line
                if os.getpgid(pid) in self.groups and Path(f"/proc/{pid}/cmdline").read_bytes():
                    victims.append(pid)
        if victims:
            victim = self.rng.choice(victims)
            with suppress(ProcessLookupError):
                if in_handler and not self._stop_in_handler(victim):
                    return
                os.kill(victim, signal.SIGKILL)
                self.found.kills += 1
        self._worker_died = self._now()

    def _stop_in_handler(self, worker: int) -> bool:
        """Stop a worker if its last log entry is the start of a handler."""
        os.kill(worker, signal.SIGSTOP)
        fresh, _ = read_entries(self.folder / "out", self._read_to)
        last = next(each for each in reversed(self.entries + fresh) if each.worker == worker)
        if last.what != "start":
            os.kill(worker, signal.SIGCONT)
        return last.what == "start"

    def kill_the_host(self) -> None:
        """Kill the host, sometimes with a worker, and start a replacement application."""
        host = self.host
        if host is None:
            return
        if self.rng.randrange(self.schedule.together) == 0:
            self.kill_a_worker()
        host.process.send_signal(signal.SIGKILL)
        host.process.wait()
        self.found.host_kills += 1
        self.applications.remove(host)
        self._host_died = self._now()
        self.start()

    def _now(self) -> tuple[float, int]:
        return time.monotonic(), len(self.done)

    def _kill_due_processes(self) -> None:
        schedule = self.schedule
        if self._is_due(self._worker_died, schedule.worker_s, schedule.worker_numbers):
            # Handlers are short, so a few random kills often miss all of them.
            is_third = self.found.kills % 3 == 2
            self.kill_a_worker(in_handler=is_third and bool(schedule.worker_numbers))
        if self._is_due(self._host_died, schedule.host_s, schedule.host_numbers):
            self.kill_the_host()

    def _is_due(self, last: tuple[float, int], seconds: float, numbers: int) -> bool:
        now, done = self._now()
        died_at, done_then = last
        if numbers:
            return done - done_then >= numbers
        return now - died_at >= seconds

    def run(self, count: int) -> None:
        """Keep killing until all confirmed numbers are handled, then shut down."""
        sleep = threading.Event()
        progress = time.monotonic()
        while not self._all_is_done():
            before = len(self.done)
            self.read_log()
            if len(self.done) > before:
                progress = time.monotonic()
            elif time.monotonic() - progress > TIMEOUT_S:
                self.found.problems.append(f"stuck: {len(self.done)} of {count} are done")
                return
            if len(self.done) < count and time.monotonic() < self._over_at:
                self.found.done_before_last_kill = len(self.done)
                self._kill_due_processes()
            sleep.wait(_POLL_S)
        self._drain()

    def _all_is_done(self) -> bool:
        if any(producer.poll() is None for producer in self.producers):
            return False
        if self._confirmed is None:
            self._confirmed = read_numbers(self.folder, "put*")
            codes = [producer.returncode for producer in self.producers]
            self.found.problems += [f"a producer exited with {code}" for code in codes if code]
        if self._confirmed <= self.done:
            return True
        # If a message was lost, the queue becomes empty without it being handled.
        with closing(sqlite3.connect(f"file:{self.path}?mode=ro", uri=True)) as connection:
            return connection.execute("SELECT 1 FROM msg").fetchone() is None

    def _drain(self) -> None:
        """Wait for redeliveries and unconfirmed puts, then stop the applications."""
        sleep = threading.Event()
        end = time.monotonic() + TIMEOUT_S
        left: object = "?"
        while time.monotonic() < end:
            with suppress(EmbedqError), Broker(self.path, role="client") as broker:
                left = broker.queue("numbers").stats().length
                if not left:
                    break
            sleep.wait(0.1)
        else:
            self.found.problems.append(f"stuck: {left} messages stay in the queue")
        for application in self.applications:
            application.process.send_signal(signal.SIGTERM)
        for application in self.applications:
            try:
                code = application.process.wait(TIMEOUT_S)
            except subprocess.TimeoutExpired:
                self.found.problems.append("an application did not exit")
            else:
                # An application that is still starting has no signal handler yet.
                if code not in {0, -signal.SIGTERM}:
                    self.found.problems.append(f"an application exited with {code}")
        self.read_log()


def kill_workers(folder: Path, count: int, seed: str, planted: str = "") -> ChaosResult:
    """Put and handle `count` numbers in one application while killing only its workers."""
    schedule = Schedule(worker_numbers=80, host_s=float("inf"))
    return run_chaos(folder, count, seed, planted, applications=1, workers=2, schedule=schedule)


def _spawned() -> set[int]:
    """Return the pids of all multiprocessing children. The caller filters by process group."""
    found = set()
    for line in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            if b"multiprocessing.spawn" in line.read_bytes():
                found.add(int(line.parent.name))
    return found


def run_chaos(
    folder: Path,
    count: int,
    seed: str,
    planted: str = "",
    *,
    applications: int = 3,
    workers: int = 2,
    schedule: Schedule | None = None,
) -> ChaosResult:
    """Put and handle `count` numbers while killing workers and hosts.

    `workers` is the number of worker processes per application.
    """
    chaos = Chaos(folder, seed, planted, schedule or Schedule(), workers)
    with chaos.stack:
        for _ in range(applications):
            chaos.start()
        chaos.produce(count)
        chaos.run(count)
    check_run(folder, chaos.entries, chaos.found)
    return chaos.found
