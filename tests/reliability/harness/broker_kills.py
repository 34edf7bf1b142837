"""Kill complete brokers on one database, drain it, and check the journal."""

from __future__ import annotations

import os
import random
import signal
import time
from dataclasses import dataclass, field, replace
from pathlib import Path

from tests.reliability.harness.broker_host import RULES, journal_of
from tests.reliability.harness.engine_kills import ForkServer
from tests.reliability.harness.events import Result
from tests.reliability.harness.fork_server import Job
from tests.reliability.harness.journal import Line, Start, read_journal
from tests.reliability.harness.journal_checker import Violation, check, count_settlements
from tests.reliability.harness.snapshot import read

#: The fraction of hosts that are killed during startup.
_EARLY = 0.15
_OPENING_S = 0.08
#: The maximum lifetime of a host after its first confirmed put.
_LIFE_S = 0.5


@dataclass
class Outcome:
    kills: int = 0
    confirmed: int = 0
    started: int = 0
    ended: int = 0
    violations: list[Violation] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    @property
    def guarantees(self) -> set[str]:
        """The IDs of the violated guarantees."""
        return {one.guarantee for one in self.violations}

    def summary(self, limit: int = 5) -> str:
        """Return the first problems, with their evidence."""
        return "\n".join([*self.errors, *map(str, self.violations[:limit])])


def kill_brokers(
    program: ForkServer, path: Path, *, kills: int, seed: str, planted: str = "", **options: object
) -> Outcome:
    """Kill `kills` hosts, let another one drain the queues, and check the result."""
    rng = random.Random(seed)
    outcome = Outcome()
    for number in range(kills + 1):
        job = Job(
            path=str(path),
            kind="mixed drain" if number == kills else "mixed",
            seed=f"{seed}/{number}",
            first=1 + 100_000 * number,
            planted=planted,
            **options,
        )
        if number == kills:
            status, expected = program.run(job)[1], 0
        else:
            status, expected = _kill(program, job, rng), -signal.SIGKILL
            outcome.kills += 1
        if status != expected:
            outcome.errors.append(f"host {job.seed} exited with {status}")
    if not journal_of(path).exists():
        outcome.errors.append(f"no host has written {journal_of(path)}")
        return outcome
    lines = read_journal(journal_of(path))
    # After a harness error, undrained messages are not a violation.
    rules = replace(RULES, drained=False) if outcome.errors else RULES
    outcome.violations = check(lines, read(path), rules)
    _count(outcome, lines)
    return outcome


def _kill(program: ForkServer, job: Job, rng: random.Random) -> int:
    if rng.random() >= _EARLY:
        return program.run_and_kill(job, rng.random() ** 2 * _LIFE_S)[1]
    pid = program.start(job)
    for _ in program.messages(until=time.monotonic() + rng.random() * _OPENING_S):
        pass
    os.kill(pid, signal.SIGKILL)
    return program.ended()[1]


def _count(outcome: Outcome, lines: list[Line]) -> None:
    outcome.confirmed = sum(
        len(line.record.seqs) for line in lines if isinstance(line.record, Result)
    )
    outcome.started = sum(isinstance(line.record, Start) for line in lines)
    outcome.ended = count_settlements(lines)
