"""Generates random workflows with concurrent branches, races and trees of jobs."""

import random
from dataclasses import dataclass, field, replace

from tests.jobs.workflows.model.concurrency import statements as s

MAX_JOBS = 6
MAX_DEPTH = 3
#: After this number of names, a program gets only simple statements.
MAX_NAMES = 30


@dataclass
class Program:
    #: The first is enqueued, and the others are its descendants.
    jobs: list[s.Job]
    #: Whether the first job is cancelled with cleanup, at the latest when a job is blocked.
    is_cancelled: bool = False
    #: The number of effects after which that happens earlier.
    cancel_after: int | None = None
    #: It also decides when the signals are sent.
    seed: int = 0
    #: Whether only its steps and waits decide the order of its tasks, so that it can be replayed.
    is_ordered: bool = True


@dataclass(frozen=True)
class Scope:
    is_concurrent: bool
    #: The enclosing statements and jobs.
    depth: int = 0
    #: Whether the job itself can cancel the task, which then does not compensate.
    can_lose: bool = False

    def nested(self, **changes):
        return replace(self, depth=self.depth + 1, **changes)


def generate(seed, release=None):
    """Return a program. With a `release`, it has only what that release does correctly."""
    rng = random.Random(seed)
    generator = Generator(rng, rng.random() < 0.5 and release != "0.4.0", release)
    root = generator.job(0)
    if release is not None:
        root.body.insert(rng.randint(1, len(root.body)), s.Signal("upgraded"))
    if not generator.is_cancelled:
        return Program(generator.jobs, seed=seed, is_ordered=generator.is_ordered)
    root.body = [generator.reservation_of([*root.body, s.Block("end")], Scope(False))]
    cancel_after = rng.choice((None, rng.randint(1, 20)))
    return Program(generator.jobs, True, cancel_after, seed, generator.is_ordered)


def with_heartbeats(program):
    """Give most jobs of a program a heartbeat."""
    rng = random.Random(program.seed)
    for job in program.jobs:
        if job is program.jobs[0] or rng.random() < 0.7:
            job.body = [s.Heartbeat(rng.random() < 0.7, job.body)]
    return program


@dataclass
class Generator:
    """Each statement method receives a `Scope` and returns one statement."""

    rng: random.Random
    is_cancelled: bool
    release: str | None = None
    is_ordered: bool = True
    jobs: list[s.Job] = field(default_factory=list)
    names: int = 0

    def name(self, prefix):
        self.names += 1
        return f"{prefix}{self.names}"

    def job(self, depth):
        rng = self.rng
        is_concurrent = rng.random() < (0.5 if depth else 0.85)
        job = s.Job(self.name("job"), [], is_concurrent, fails=depth > 0 and rng.random() < 0.15)
        self.jobs.append(job)
        scope = Scope(is_concurrent, depth)
        job.body = self.block(scope, 2 if depth else 3)
        if rng.random() < 0.3:
            failure = s.FailAttempts(self.name("failure"), rng.randint(1, 2))
            choice = [self.choose_by_attempt(scope)] * (
                rng.random() < 0.5 and self.release != "0.4.0"
            )
            job.body.insert(index := rng.randrange(len(job.body)), failure)
            job.body[index + 1 : index + 1] = choice
        if depth and self.is_cancelled:
            job.body = [self.reservation_of(job.body + self.optional_block(0.5), scope)]
        return job

    def block(self, scope, limit=2):
        return [self.statement(scope) for _ in range(self.rng.randint(1, limit))]

    def optional_block(self, probability):
        return [s.Block(self.name("block"))] if self.rng.random() < probability else []

    def statement(self, scope):
        weights = {self.step: 4, self.wait: 4, self.catch_error: 1, self.choose_by_attempt: 1}
        if scope.depth < MAX_DEPTH and self.names < MAX_NAMES:
            weights |= {self.first: 2, self.children: 3 * (len(self.jobs) < MAX_JOBS)}
            if self.is_cancelled and not scope.can_lose:
                weights[self.reservation] = 1
            if scope.is_concurrent:
                weights |= dict.fromkeys((self.branches, self.race), (12, 3, 1)[scope.depth])
                weights[self.background] = 1
        if scope.is_concurrent and self.release is None and not self.is_cancelled:
            weights |= {self.thread_step: 4, self.pause: 1}
            if scope.depth < MAX_DEPTH and self.names < MAX_NAMES and not scope.can_lose:
                weights |= {self.catch_cancellation: 3, self.limited: 2}
        if self.release == "0.4.0":
            kept = (self.step, self.wait, self.catch_error, self.children)
            weights = {each: weights[each] for each in kept if each in weights}
            weights[self.concurrent_steps] = 3 * scope.is_concurrent
        [method] = self.rng.choices(list(weights), list(weights.values()))
        return method(scope)

    def child_jobs(self, scope, count):
        return [self.job(scope.depth + 1) for _ in range(count) if len(self.jobs) < MAX_JOBS]

    def timeout_ms(self):
        return self.rng.choice((None, None, self.rng.randint(1, 60)))

    # Statements

    def step(self, _scope):
        rng = self.rng
        return s.Step(self.name("step"), rng.choice((0, 0, 1, 5, 20)), rng.choice((0, 0, 0, 1, 2)))

    def thread_step(self, scope):
        step = replace(self.step(scope), is_in_thread=True)
        return replace(step, name=f"loser.{step.name}") if scope.can_lose else step

    def pause(self, scope):
        self.is_ordered = False
        return s.Pause(self.rng.choice((1, 5, 20)), self.rng.random() < 0.5, self.step(scope))

    def wait(self, _scope):
        if self.rng.random() < 0.5:
            return s.Sleep(self.name("sleep"), self.rng.randint(0, 40))
        return s.Signal(self.name("signal"), self.timeout_ms())

    def children(self, scope):
        jobs = self.child_jobs(scope, self.rng.randint(1, 3))
        return s.Children(self.name("children"), jobs, self.rng.random() < 0.5)

    def first(self, scope):
        jobs = self.child_jobs(scope, self.rng.randint(0, 2))
        signals = [self.name("signal") for _ in range(self.rng.randint(not jobs, 2))]
        return s.First(self.name("first"), signals, jobs, self.timeout_ms())

    def catch_error(self, scope):
        size = 0 if self.release == "0.4.0" else self.rng.choice((1, 250, 5_000))
        return s.CatchError(self.name("error"), size, self.wait(scope), self.rng.random() < 0.3)

    def choose_by_attempt(self, scope):
        return s.ChooseByAttempt(self.name("attempt"), self.wait(scope))

    def reservation(self, scope):
        return self.reservation_of(self.block(scope.nested()), scope)

    def reservation_of(self, body, scope):
        pause = [self.rng.choice((self.step, self.wait))(scope)] * (self.rng.random() < 0.6)
        return s.Reservation(self.name("reservation"), body, pause)

    def background(self, scope):
        return s.Background(self.name("background"), self.block(scope.nested()))

    def tasks(self, scope, *, can_lose):
        scope = scope.nested(can_lose=can_lose or scope.can_lose)
        bodies = [self.block(scope) for _ in range(self.rng.randint(2, 3))]
        if scope.can_lose or not self.is_cancelled:
            return bodies
        return [[self.reservation_of(each + self.optional_block(0.3), scope)] for each in bodies]

    def branches(self, scope):
        kind = self.rng.choice(("gather", "return_exceptions", "TaskGroup"))
        failing = self.rng.choice((None, None, None, 0, 1))
        tasks = self.tasks(scope, can_lose=kind == "TaskGroup" and failing is not None)
        return s.Branches(self.name("branches"), kind, tasks, failing)

    def concurrent_steps(self, _scope):
        steps = [[s.Step(self.name("step"), self.rng.choice((0, 5)))] for _ in range(3)]
        return s.Branches(self.name("branches"), "gather", steps)

    def catch_cancellation(self, scope):
        return s.CatchCancellation(self.name("catch"), self.block(scope.nested(), 3))

    def limited(self, scope):
        has_tasks = self.rng.random() < 0.7
        self.is_ordered &= has_tasks
        scope = replace(scope, depth=MAX_DEPTH)
        branches = [self.block(scope) for _ in range(self.rng.randint(3, 4))]
        return s.Limited(self.name("limited"), has_tasks, branches)

    def race(self, scope):
        kind = self.rng.choice(("cancel losers", "cancel losers", "await losers", "as_completed"))
        return s.Race(self.name("race"), kind, self.tasks(scope, can_lose=kind == "cancel losers"))
