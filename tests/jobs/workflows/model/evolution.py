"""Generates workflows whose code changes between runs, and checks the effects of their steps.

A step has an *effect*, which a new version of the code can perform under another name.
"""

import itertools
import random
import re
from collections import Counter
from dataclasses import dataclass, field

from embedq import RetryPolicy
from embedq.testing import Crash
from tests.jobs.workflows.deployments import Deployment

ROUNDS = 12


@dataclass
class Node:
    """A statement. `blocks` are the statements inside it, and `patches` its new step names."""

    kind: str
    effect: str
    name: str
    blocks: list[list["Node"]] = field(default_factory=list)
    patches: list[str] = field(default_factory=list)


class Program:
    """A workflow, which `change` edits in place."""

    def __init__(self, rng):
        self._rng, self._numbers, self._blocks = rng, itertools.count(), []
        self.is_async = rng.random() < 0.5
        #: The outcomes of the first calls of each effect.
        self.scripts = {}
        self._body = self._block(0, is_concurrent=False)

    def _block(self, depth, *, is_concurrent):
        size = self._rng.randint(1, 2) if depth else self._rng.randint(3, 6)
        self._blocks.append(block := [self._node(depth, is_concurrent) for _ in range(size)])
        return block

    def _node(self, depth, is_concurrent, kind=None):
        rng, name = self._rng, f"s{next(self._numbers)}"
        kinds = ["step", "step", "sleep"]
        if depth < 2:
            kinds += ["try", "try", "policy", "helper", "outer"] + ["tasks"] * self.is_async
        kind = kind or rng.choice(kinds)
        # A simulated crash would not stop the other tasks.
        outcomes = [OSError, OSError] + [Crash] * (not is_concurrent)
        self.scripts[name] = rng.choices(outcomes, k=rng.choice((0, 0, 1, 1, 2)))
        count = {"step": 0, "sleep": 0, "tasks": 2}.get(kind, 1)
        is_concurrent |= kind == "tasks"
        blocks = [self._block(depth + 1, is_concurrent=is_concurrent) for _ in range(count)]
        if kind in {"try", "policy"}:  # the start of this step is the choice of the branch
            blocks[0].insert(0, Node("fallback", f"instead of {name}", f"{name}-fallback"))
            self.scripts[f"instead of {name}"] = rng.choices(outcomes, k=rng.randint(0, 1))
        return Node(kind, name, name, blocks)

    def change(self):
        rng = self._rng
        block = rng.choice(self._blocks)
        node, edit = rng.choice(block), rng.choice(("rename", "insert", "remove", "patch"))
        first = int(block[0].kind == "fallback")
        if edit == "rename":
            node.name += "-renamed"
        elif edit == "insert":
            block.insert(rng.randint(first, len(block)), self._node(2, is_concurrent=True))
        elif edit == "remove" and node.kind in {"step", "sleep"} and len(block) > 1:
            block.remove(node)
        elif node.kind == "step":
            node.patches.append(f"patch-{next(self._numbers)}")

    def source(self):
        functions = []
        self._function("job", self._body, functions)
        text = "\n".join(functions)
        return text if self.is_async else re.sub(r"await a(?=step|sleep)|await |async ", "", text)

    def _function(self, name, block, functions):
        functions += [f"async def {name}():", *self._lines(block, functions)]
        return name

    def _lines(self, block, functions):
        return [f"    {line}" for node in block for line in self._statement(node, functions)]

    def _statement(self, node, functions):
        name = repr(node.name)
        if node.kind == "sleep":
            return [f"await asleep({name}, 60)"]
        if node.kind in {"step", "fallback"}:
            for patch in node.patches:
                name = f"({patch!r} if patched({patch!r}) else {name})"
            return [f"await astep({name}, perform, {node.effect!r})"]
        if node.kind in {"try", "policy"}:
            policy = ".using(retry=RetryPolicy(2, base=60))" * (node.kind == "policy")
            call = f"    await astep{policy}({name}, perform, {node.effect!r})"
            return ["try:", call, "except OSError:", *self._lines(node.blocks[0], functions)]
        helpers = [
            self._function(f"{node.effect}_{index}", block, functions)
            for index, block in enumerate(node.blocks)
        ]
        if node.kind == "helper":
            return [f"await {helpers[0]}()"]
        if node.kind == "outer":
            return [f"await astep({name}, {helpers[0]})"]
        calls = ", ".join(f"{each}()" for each in helpers)
        return [f"raise_first(await asyncio.gather({calls}, return_exceptions=True))"]


def raise_first(results):
    for each in filter(None, results):
        raise each


class Effects:
    """Performs the effects, and records those that must not have happened."""

    def __init__(self, scripts):
        self._scripts, self._calls, self._finished = scripts, Counter(), set()
        self.violations = []

    def perform(self, effect):
        if effect in self._finished:
            self.violations.append(f"{effect} has run again after it had finished")
        if self._calls[f"instead of {effect}"]:
            self.violations.append(f"{effect} has run again after its fallback had started")
        if effect.removeprefix("instead of ") in self._finished - {effect}:
            self.violations.append(f"a fallback has run {effect}, which had finished")
        self._calls[effect] += 1
        for error in self._scripts[effect][self._calls[effect] - 1 :][:1]:
            raise error
        self._finished.add(effect)


def _repeat(run, count):
    """Run a job until it succeeds or refuses its code."""
    for _ in range(count):
        status = run(10_000)
        if status.state == "succeeded" or "code has changed" in status.error.message:
            return


def explore(seed, app, box, monkeypatch):
    """Run the workflow of a seed to its end. Return the violations and the deployed versions."""
    rng = random.Random(seed)
    program = Program(rng)
    effects, versions = Effects(program.scripts), [program.source()]
    code = Deployment(app, monkeypatch, retry=RetryPolicy(rng.randint(1, 3), base=60))

    def deploy(source):
        return code.deploy(source, perform=effects.perform, raise_first=raise_first)

    def run(seconds):
        app.jobs.redrive([handle.id])
        box.advance(seconds)
        return handle.status()

    handle = deploy(versions[0]).enqueue()
    for _ in range(ROUNDS):
        if run(rng.choice((1, 70))).state == "succeeded":
            break
        if rng.random() < 0.5:
            program.change()
            versions.append(program.source())
            deploy(versions[-1])
        elif rng.random() < 0.3:  # a rollback
            deploy(rng.choice(versions))
    # The version that has run last must be able to finish the job.
    for source in reversed(versions):
        if handle.status().state == "succeeded":
            break
        deploy(source)
        _repeat(run, sum(map(len, program.scripts.values())) + 1)
    if handle.status().state != "succeeded":
        effects.violations.append(f"no version finishes the job: {handle.status().error}")
    return effects.violations, versions
