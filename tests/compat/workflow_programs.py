"""Workflows that run on release 0.3.0 and later.

As a script, this runs each of them until it is suspended or has failed, and prints the job ids.
"""

import json
import sys
from contextlib import suppress

import embedq
from embedq import JobFailed, Reject, RetryPolicy, current_job, gather, sleep, step, wait_for

ONCE, THRICE = RetryPolicy(max_attempts=1), RetryPolicy(max_attempts=3, base=0)


class Application:
    """Declares the jobs. Until it is `repaired`, some of them fail and its children wait."""

    def __init__(self, broker, *, repaired):
        self.repaired = repaired
        #: The steps and children that have run in this process.
        self.effects = []
        #: What `in_a_gather` passes to its children.
        self.arguments = [1, {"b": [2, 3]}]
        self.jobs = {
            name: broker.job(getattr(self, name), name=name, queue="q", retry=ONCE)
            for name in ("echo", "fragile", "held", *SUSPENDED, *FAILED)
            if name not in {"with_used_attempts", "retained"}
        }
        for name, retain in (("with_used_attempts", None), ("retained", "1d")):
            self.jobs[name] = broker.job(self.flaky, name=name, retry=THRICE, retain=retain)

    def effect(self, name):
        return step(name, lambda: self.effects.append(name) or name)

    def fail_until_repaired(self):
        if not self.repaired:
            raise Reject("not repaired")

    def calls(self, job, *values):
        return [self.jobs[job].call(each) for each in values]

    # Children

    def echo(self, value):
        self.effects.append(value)
        return value

    def fragile(self, value):
        self.fail_until_repaired()
        return self.echo(value)

    def held(self, value):
        sleep("hold", "1h")
        return self.echo(value)

    # Suspended jobs

    def in_a_gather(self):
        first, second = self.arguments
        return gather("all", self.calls("echo", first) + self.calls("held", second))

    def nested(self):
        return [self.effect("before"), *gather("outer", [self.jobs["in_a_gather"].call()])]

    def in_a_sleep(self):
        self.effect("before")
        sleep("pause", "1h")
        return self.effect("after")

    def for_a_signal(self):
        return [self.effect("before"), wait_for("go")]

    def after_a_caught_error(self):
        try:
            paid = step("card", lambda: self.effects.append("card") or 1 / 0)
        except ZeroDivisionError:
            paid = self.effect("wallet")
        wait_for("go")
        sleep("pause", 0)
        return paid

    def flaky(self):
        """Use all attempts before the wait, and again after it."""
        step("before", lambda: 1 / (current_job().attempt == 3))
        wait_for("go")
        self.effects.append(current_job().attempt)
        return step("after", lambda: 1 / (current_job().attempt == 3))

    def after_a_redrive(self):
        if not self.repaired and not self.effects.count("failed once"):
            self.effects.append("failed once")
            raise Reject("redrive it")
        (first_id,) = gather("all", self.calls("held", current_job().id))
        return first_id == current_job().id

    # Failed jobs

    def handled_timeout(self):
        try:
            branch = wait_for("go", timeout=0)
        except TimeoutError:
            branch = "timed out"
        self.fail_until_repaired()
        return branch

    def handled_timeout_before_its_own(self):
        with suppress(TimeoutError):
            return wait_for("go", timeout=0)
        if not self.repaired:
            raise TimeoutError("the application's own")
        return "timed out"

    def unhandled_timeout(self):
        return wait_for("go", timeout="1h" if self.repaired else 0)

    def handled_failure(self):
        try:
            (branch,) = gather("ship", self.calls("fragile", "shipped"))
        except JobFailed:
            branch = self.effect("refunded")
        self.fail_until_repaired()
        return branch

    def unhandled_failure(self):
        return gather("all", self.calls("echo", "packed") + self.calls("fragile", "shipped"))

    def unhandled_nested_failure(self):
        return gather("outer", [self.jobs["unhandled_failure"].call()])

    def unhandled_after_handled(self):
        with suppress(JobFailed):
            gather("first", self.calls("fragile", "by air"))
        return gather("second", self.calls("fragile", "by sea"))


SUSPENDED = (
    "in_a_gather",
    "nested",
    "in_a_sleep",
    "for_a_signal",
    "after_a_caught_error",
    "with_used_attempts",
    "retained",
    "after_a_redrive",
)
FAILED = (
    "handled_timeout",
    "handled_timeout_before_its_own",
    "unhandled_timeout",
    "handled_failure",
    "unhandled_failure",
    "unhandled_nested_failure",
    "unhandled_after_handled",
)


def await_state(broker, handle, state):
    while handle.status().state != state:
        broker.join(60)


def start_all(broker, application):
    """Bring each workflow to its state, and return the ids by name."""
    handles = {name: application.jobs[name].enqueue() for name in (*SUSPENDED, *FAILED)}
    await_state(broker, handles["after_a_redrive"], "failed")
    broker.queue("q").dead.redrive(handles["after_a_redrive"].id)
    for name, handle in handles.items():
        await_state(broker, handle, "failed" if name in FAILED else "suspended")
    broker.join(60)
    return {name: handle.id for name, handle in handles.items()}


if __name__ == "__main__":
    broker = embedq.Broker(sys.argv[1], role=sys.argv[2], durability="normal")
    application = Application(broker, repaired=False)
    with broker:
        json.dump(start_all(broker, application), sys.stdout)
