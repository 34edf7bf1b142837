"""Interrupt nested workflows with SIGKILL or a simulated power loss, and check the result."""

from __future__ import annotations

import random
import signal
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from tests.reliability.harness.engine_kills import ForkServer
from tests.reliability.harness.events import Event
from tests.reliability.harness.fork_server import Job
from tests.reliability.harness.power_loss import (
    Disk,
    Logged,
    Recording,
    distinct_images,
    lay_out,
    sync_boundaries,
)
from tests.reliability.harness.workflow_checker import problems, read_jobs

#: The maximum lifetime of a host after its first confirmation.
_LIFE_S = 0.15
_LONGEST_LIFE_S = 100.0


@dataclass
class Crash:
    """The problems of one crash, and the kinds of waits at which it found jobs."""

    problems: list[str] = field(default_factory=list)
    waits: set[str] = field(default_factory=set)
    #: The problems that remained after the next host had run all it could, if one ran.
    after_drain: list[str] | None = None


def kill_workflows(
    program: ForkServer, path: Path | str, *, kills: int, seed: str, **options: object
) -> Iterator[Crash]:
    """Kill hosts until `kills` kills have interrupted a wait, then let one finish all jobs."""
    rng, life_s = random.Random(seed), _LIFE_S
    events: list[Event] = []
    for first in count(1, 100_000):
        job = Job(path=str(path), kind="workflows", first=first, **options)
        more, status = program.run_and_kill(job, rng.random() * life_s)
        assert status == -signal.SIGKILL, f"the host exited with {status}"
        events += more
        crash = _check(path, events, None)
        kills -= bool(crash.waits)
        if not kills:
            yield _check(path, events, program)
            return
        yield crash
        life_s = _LIFE_S if crash.waits else 2 * life_s  # an overloaded machine needs longer
        assert life_s < _LONGEST_LIFE_S, "no job reaches a wait"


def lose_power(
    program: ForkServer, recording: Recording, folder: Path, *, images: int, drain_every: int
) -> Iterator[Crash]:
    """Check `images` images before and after each sync, and drain some of them.

    The first image with a problem is also drained.
    """
    path, disk, rng = folder / Path(recording.path).name, Disk(recording), random.Random(0)
    logged = [step for step in recording.steps if isinstance(step, Logged)]
    number, has_failed = 0, False
    for cut in sync_boundaries(recording):
        disk.advance(cut)
        events = [step.event for step in logged if step.begin <= cut]
        for image in distinct_images(disk, rng, images) if events else ():
            number += 1
            lay_out(image, folder, recording.path)
            crash = _check(path, events, None)
            if number % drain_every == 0 or (crash.problems and not has_failed):
                crash = _check(path, events, program)
            has_failed |= bool(crash.problems)
            yield crash


def _check(path: Path | str, events: list[Event], drain_with: ForkServer | None) -> Crash:
    jobs = read_jobs(path)
    waits = {job.open_wait.kind for job in jobs if job.open_wait is not None}
    crash = Crash(problems(jobs, events, drained=False), waits)
    if drain_with is not None:
        more, status = drain_with.run(Job(path=str(path), kind="workflows drain"))
        assert status == 0, f"the draining host exited with {status}"
        crash.after_drain = problems(read_jobs(path), [*events, *more], drained=True)
    return crash
