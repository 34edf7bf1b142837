"""Builds the scenario of a seed with the interpreter, and checks that embedq behaves the same."""

import json
import random
from contextlib import closing
from dataclasses import dataclass
from itertools import zip_longest
from typing import NamedTuple

import embedq
from embedq.testing import Sandbox
from tests.jobs.workflows.model.attempts import ENDED
from tests.jobs.workflows.model.execution import SandboxExecution
from tests.jobs.workflows.model.interpreter import Interpreter
from tests.jobs.workflows.model.programs import Program, duration, generate
from tests.jobs.workflows.model.world import ROOT, START

MAX_ROUNDS = 14


class Mismatch(AssertionError):
    """embedq and the interpreter disagree."""


class Operation(NamedTuple):
    """A call of a method that both executions have."""

    method: str
    arguments: tuple

    def __str__(self):
        return f"{self.method}({', '.join(map(repr, self.arguments))})"

    def observe(self, execution):
        """Apply the operation, and return everything that must be equal afterwards."""
        observed = {"the return value": getattr(execution, self.method)(*self.arguments)}
        if self.method == "advance":
            for path, effects in execution.world.effects.items():
                observed[f"the step calls of {path}"] = list(effects)
            for path, status in execution.statuses().items():
                if path == ROOT or status.state != "succeeded":  # a child's result can expire
                    observed[f"the status of {path}"] = status
        return observed


@dataclass
class Scenario:
    seed: int
    program: Program
    #: Each operation, with what the interpreter observed.
    history: list[tuple[Operation, dict]]


def build(seed):
    """Generate a program, and operations that suit the states of its jobs in the interpreter."""
    rng = random.Random(seed)
    program = generate(rng)
    with closing(Interpreter(program)) as interpreter:
        history = [
            (each, each.observe(interpreter)) for each in operate(rng, program, interpreter)
        ]
    return Scenario(seed, program, history)


def operate(rng, program, interpreter):
    for _ in range(MAX_ROUNDS):
        yield Operation("advance", (round(duration(rng) * rng.choice((0.1, 1, 1, 3)), 3),))
        states = {path: each.state for path, each in interpreter.statuses().items()}
        if states[ROOT] != "failed" and all(each in ENDED for each in states.values()):
            return
        weights = {None: 3}
        for path, job in interpreter.by_path().items():
            share = 1 if path == ROOT else 1 / len(states)
            for operation, weight in candidates(rng, program, path, job):
                weights[operation] = weight * share
        [operation] = rng.choices(list(weights), list(weights.values()))
        if operation is not None:
            yield operation
    yield Operation("advance", (10_000,))


def candidates(rng, program, path, job):
    """Yield operations on a job, with their weights. Some of them must be refused."""
    state, waiting_for = job.status
    failed, unfinished = state == "failed", state not in ENDED
    if not job.has_lost_parent():
        yield Operation("redrive", (path,)), (6 if path == ROOT else 2) if failed else 0.02
    share = (8 if has_indirect_descendants(job) else 1) if unfinished else 0.1
    yield Operation("cancel", (path,)), share * (0.15 if path == ROOT else 0.6)
    yield Operation("cancel_with_cleanup", (path,)), share * 0.6

    def signal(name):
        return Operation("signal", (path, name, rng.randrange(3)))

    [definition] = [d for d in program.definitions if d.name == job.call.function.__name__]
    for name in definition.wait_names:
        yield signal(name), 0.8 if name.startswith("signal") else 0.05
    if job.journal.outcomes:
        yield signal(rng.choice(job.journal.outcomes).name), 0.2
    if state == "suspended":
        yield signal(waiting_for), 3 if waiting_for.startswith("signal") else 0.1


def has_indirect_descendants(job):
    """Return whether an ended child has unfinished children, which is rare and easy to miss."""
    ended = [child for child in job.children if child.status.state in ENDED]
    return any(each.status.state not in ENDED for child in ended for each in child.children)


def check(scenario):
    """Run a scenario on embedq, and raise Mismatch at the first difference."""
    with Sandbox(START) as sandbox:
        broker = embedq.Broker("model.db")
        execution = SandboxExecution(scenario.program, sandbox, broker)
        for index, (operation, expected) in enumerate(scenario.history):
            actual = operation.observe(execution)
            if actual != expected:
                raise Mismatch(report(scenario, index, actual, sandbox.attempts))


def report(scenario, index, actual, attempts):
    lines = [f"seed {scenario.seed}", "", scenario.program.source(), "", "Operations:"]
    lines += [f"    {operation}" for operation, _ in scenario.history[: index + 1]]
    expected = scenario.history[index][1]
    for subject in expected | actual:
        if expected.get(subject) != actual.get(subject):
            lines += ["", f"Difference in {subject}:"]
            lines += difference(expected.get(subject), actual.get(subject))
    lines += ["", "Runs on embedq:"]
    lines += [
        f"    {json.loads(each.body)['args']} attempt {each.number}: {each.outcome} "
        f"{each.error!r:.100}"
        for each in attempts
    ]
    return "\n".join(lines)


def difference(expected, actual):
    """Describe two values, or two lists of effects up to their first difference."""
    lines = []
    if isinstance(expected, list) and isinstance(actual, list):
        for left, right in zip_longest(expected, actual):
            if left != right:
                return lines + difference(left, right)
            lines.append(f"    both:        {left.step} at {left.time_ms} ms: {left.outcome}")
    return [f"    interpreter: {expected}", f"    embedq:      {actual}"]
