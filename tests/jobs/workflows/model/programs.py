"""Generates the source code of random workflows.

The code is ordinary Python, so a failure can print it. `World.namespace` defines its global names.
"""

import itertools
import re
from dataclasses import dataclass, field

#: The exceptions that an `except` clause names.
CLAUSES = ("Exception",) * 6 + (
    "ValueError",
    "OSError",
    "TimeoutError",
    "JobError",
    "JobCancelled",
)
FAILURES = ("ValueError", "ValueError", "ConnectionError", "TimeoutError")


def duration(rng):
    """Return seconds. There are so many values that unrelated events do not coincide."""
    return rng.randrange(10_000, 1_000_000) / 1000


@dataclass
class Definition:
    """A job function. Its body uses the async API."""

    name: str
    options: str
    is_async: bool
    body: list[str]
    #: The names of its waits, to which an operator can send signals.
    wait_names: list[str]

    def source(self, *, is_async):
        lines = [
            f"@broker.job({self.options})",
            f"async def {self.name}(path: str, generation: int) -> list:",
            "    run = Run(path, generation, embedq.current_job().id)",
            *indent(self.body),
            "    return run.seen",
        ]
        text = "\n".join(lines)
        if is_async:
            return text
        return re.sub(r"await embedq\.a", "embedq.", text).replace("async def", "def")


@dataclass
class Program:
    """The job functions of a workflow. The first is enqueued, and each can gather later ones."""

    definitions: list[Definition]

    def source(self, *, all_async=False):
        return "\n\n".join(
            each.source(is_async=all_async or each.is_async) for each in self.definitions
        )


def generate(rng):
    names = [f"job{number}" for number in range(rng.choice((1, 1, 2, 2, 3, 3, 3)))]
    shared_queue = rng.random() < 0.3
    retain = rng.random() < 0.3
    definitions = []
    for index, name in enumerate(names):
        options = f"name={name!r}, retry={policy(rng, rng.choice((1, 2, 2, 3, 4)))}"
        options += ", queue='shared'" * shared_queue + ", retain='7d'" * retain
        if index and rng.random() < 0.4:
            options += f", result_ttl={duration(rng)}"
        writer = BodyWriter(rng, name, names[index + 1 :])
        body = writer.body()
        definitions.append(Definition(name, options, rng.random() < 0.4, body, writer.wait_names))
    return Program(definitions)


def policy(rng, attempts, options=""):
    return f"RetryPolicy({attempts}, base={duration(rng)}, cap='1h', jitter='none'{options})"


def indent(lines):
    return [f"    {line}" for line in lines]


@dataclass(frozen=True)
class Scope:
    """The statements that enclose a statement."""

    depth: int = 0
    #: The loop variables, which make the names of steps and waits unique.
    loops: tuple[str, ...] = ()
    #: The variables of the errors that are being handled.
    errors: tuple[str, ...] = ()
    #: Whether a `finally` block follows. It would run after a simulated crash, unlike a real one.
    has_finally: bool = False

    def nested(self, *, loop=None, error=None, has_finally=False):
        return Scope(
            self.depth + 1,
            (*self.loops, loop) if loop else self.loops,
            (*self.errors, error) if error else self.errors,
            self.has_finally or has_finally,
        )


@dataclass
class BodyWriter:
    """Generates the body of one job. Each statement method returns a list of lines."""

    rng: object
    job: str
    children: list[str]
    wait_names: list[str] = field(default_factory=list)
    numbers: object = field(default_factory=itertools.count)

    def body(self):
        lines = self.block(Scope(), 4)
        if self.children and self.rng.random() < 0.2:
            lines = self.abandoned_gather(Scope()) + self.block(Scope(), 1)
        elif self.children and "agather" not in "".join(lines):
            lines = self.rng.choice((self.gather, self.handled_gather))(Scope()) + lines
        if self.rng.random() < 0.2:
            lines += self.continue_as(Scope())
        return lines

    def block(self, scope, limit=2):
        count = self.rng.randint(1, limit)
        return [line for _ in range(count) for line in self.statement(scope)]

    def statement(self, scope):
        weights = {self.step: 6, self.sleep: 3, self.wait_for: 2, self.continue_as: 0.2}
        if self.children:
            weights[self.gather] = 3
        if scope.depth < 2:
            weights |= {self.try_except: 7, self.try_finally: 1, self.loop: 1, self.poll: 1.5}
            weights[self.branch_on_signal] = 1
            if self.children:
                weights[self.handled_gather] = 2
        [write] = self.rng.choices(list(weights), list(weights.values()))
        return write(scope)

    def name(self, prefix, scope):
        """Return the expression for a new name of a step or wait."""
        name = f"{prefix}{next(self.numbers)}"
        if prefix != "step":
            self.wait_names.append(name + "-0" * len(scope.loops))
        suffix = "".join(f"-{{{variable}}}" for variable in scope.loops)
        return f"f'{name}{suffix}'" if suffix else repr(name)

    def timeout(self, probability):
        return f", timeout={duration(self.rng)}" if self.rng.random() < probability else ""

    # Steps and waits

    def step(self, scope, failures=(0, 0, 0, 1, 1, 2, 4)):
        rng, name = self.rng, self.name("step", scope)
        function, outcomes = "astep", [*FAILURES, "ok"]
        if rng.random() < 0.25:
            options = ("", "", ", retry_on=OSError", f", max_age={duration(rng)}")
            function += f".using(retry={policy(rng, rng.randint(1, 3), rng.choice(options))})"
            outcomes += ["Retry", "Reject"]
        if not scope.has_finally:
            outcomes += ["Crash"]
        script = rng.choices(outcomes, k=rng.choice(failures))
        if not scope.has_finally and rng.random() < 0.05:
            script = ["Crash"] * rng.randint(1, 3)
        # Descendants could be ready at the same instant, which would make the order matter.
        if not self.children and rng.random() < 0.04:
            script.append("cancel")
        return [f"run.note(await embedq.{function}({name}, run.effect, {name}, {script}))"]

    def sleep(self, scope):
        seconds = duration(self.rng)
        argument = self.rng.choice((seconds,) * 5 + (f"until=at({seconds * 2})",) * 2 + (-1,))
        return [f"await embedq.asleep({self.name('sleep', scope)}, {argument})"]

    def wait_for(self, scope):
        name = self.name("signal", scope)
        return [f"run.note(await embedq.await_for({name}, int{self.timeout(0.75)}))"]

    def gather(self, scope):
        rng, name = self.rng, self.name("gather", scope)
        calls = ", ".join(
            f"{rng.choice(self.children)}.call(run.child({name}, {index}), 0)"
            for index in range(rng.choice((0, 1, 1, 1, 1, 1, 2, 2, 2, 2)))
        )
        call = f"await embedq.agather({name}, [{calls}]{self.timeout(0.35)}"
        if rng.random() < 0.65:
            return [f"run.note({call}))"]
        variable = f"error{next(self.numbers)}"
        return [
            f"if {variable} := first_error(run.note({call}, return_exceptions=True))):",
            *indent(self.handler(scope, variable, in_except=False)),
        ]

    def continue_as(self, scope):
        return [
            f"if generation < {self.rng.randint(1, 2)}:",
            f"    await embedq.acontinue_as({self.job}.call(path, generation + 1))",
        ]

    # Control flow

    def try_except(self, scope, first=None):
        inner = scope.nested()
        if first is None and self.rng.random() < 0.5:
            first = self.step(inner, failures=(1, 1, 2, 3, 5))
        body = first or self.block(inner)
        variable = f"error{next(self.numbers)}"
        lines = [
            "try:",
            *indent(body),
            f"except {self.rng.choice(CLAUSES)} as {variable}:",
            f"    run.note({variable})",
            *indent(self.handler(scope, variable, in_except=True)),
        ]
        if self.rng.random() < 0.3:
            lines += ["else:", *indent(self.block(inner, 1))]
        return lines

    def handled_gather(self, scope):
        return self.try_except(scope, self.gather(scope.nested()))

    def abandoned_gather(self, scope):
        """Return a gather that soon times out, so that its child can outlive the job."""
        name = self.name("gather", scope)
        call = f"{self.children[0]}.call(run.child({name}, 0), 0)"
        gather = f"await embedq.agather({name}, [{call}], timeout={duration(self.rng) / 10:.3f})"
        return ["try:", f"    run.note({gather})", "except TimeoutError:", "    pass"]

    def handler(self, scope, variable, *, in_except):
        """Return the statements that react to the error in `variable`."""
        inner = scope.nested(error=variable)
        lines = self.block(inner) if scope.depth < 3 and self.rng.random() < 0.75 else []
        endings = (
            "raise" if in_except else f"raise {variable}",
            f"raise {self.rng.choice(inner.errors)}",
            f"raise RuntimeError from {variable}",
            f"raise ExceptionGroup('errors', [{', '.join(inner.errors)}, RuntimeError()])",
            "raise RuntimeError",
            "raise RuntimeError",
            f"raise Retry from {variable}",
            "raise Reject",
            "return run.seen",
        )
        if self.rng.random() < 0.45:
            lines.append(self.rng.choice(endings))
        return lines if lines or in_except else ["pass"]

    def try_finally(self, scope):
        # The block also runs at each suspension, where its first step raises the suspension again.
        cleanup = self.step(scope.nested())
        if self.rng.random() < 0.3:
            cleanup += self.block(scope.nested(), 1)
        body = self.block(scope.nested(has_finally=True))
        return ["try:", *indent(body), "finally:", *indent(cleanup)]

    def loop(self, scope):
        variable = f"i{next(self.numbers)}"
        body = self.block(scope.nested(loop=variable))
        return [f"for {variable} in range({self.rng.randint(2, 3)}):", *indent(body)]

    def poll(self, scope):
        """Return a loop that calls a step with one name until it succeeds."""
        number = next(self.numbers)
        variable, error = f"i{number}", f"error{number}"
        inner = scope.nested(loop=variable).nested()
        last = self.rng.randint(1, 3)
        pause = self.rng.choice((self.sleep, self.sleep, self.statement))(inner)
        give_up = [f"if {variable} == {last}:", "    raise"] if self.rng.random() < 0.5 else []
        handler = [f"run.note({error})", *pause, *give_up]
        attempt = [*self.step(scope, failures=(1, 2, 3, 5)), "break"]
        body = ["try:", *indent(attempt), f"except Exception as {error}:", *indent(handler)]
        return [f"for {variable} in range({last + 1}):", *indent(body)]

    def branch_on_signal(self, scope):
        """Return a wait whose value can be invalid, so that it needs a corrected signal."""
        block = self.block(scope.nested(), 1) if self.rng.random() < 0.5 else []
        lines = [*self.wait_for(scope), "if run.seen[-1] == 0:"]
        return [*lines, *indent([*block, "raise RuntimeError"])]
