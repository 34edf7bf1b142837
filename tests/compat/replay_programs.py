"""Workflows with handled failures. As a script, it leaves them unfinished and prints their ids."""

import json
import sys
from contextlib import suppress

import embedq
from embedq import RetryPolicy, step, wait_for

ONCE = RetryPolicy(max_attempts=1)
SLOW = RetryPolicy(max_attempts=3, base="1h", jitter="none")


def application(location, *, is_old):
    """Return a broker, its jobs and their effects. The old version has an outage."""
    broker, effects = embedq.Broker(location, durability="normal"), []

    def call(name):
        if is_old:
            raise ConnectionError(name)
        effects.append(name)

    def pay():
        if is_old or not embedq.patched("capture"):
            step("charge", effects.append, "charge")
        else:
            step("capture", effects.append, "capture")

    def waiting():
        pay()
        with suppress(ConnectionError):
            return step("card", call, "card")
        step("invoice", effects.append, "invoice")
        wait_for("go")
        return step("mail", call, "mail")

    def compensated(policy):
        try:
            step.using(retry=policy)("ship", call, "ship")
        except ConnectionError:
            step("refund", effects.append, "refund")
            wait_for("go")
            raise

    def later(policy):
        pay()
        step.using(retry=policy)("ship", call, "ship")

    jobs = {
        "waiting": (waiting, ONCE),
        "refunded": (lambda: compensated(None), ONCE),
        "refunded with a policy": (lambda: compensated(ONCE), ONCE),
        "failed": (lambda: later(ONCE), ONCE),
        "step backoff": (lambda: later(SLOW), ONCE),
        "job backoff": (lambda: later(None), SLOW),
    }
    declared = {
        name: broker.job(function, name=name.replace(" ", "-"), retry=retry)
        for name, (function, retry) in jobs.items()
    }
    return broker, declared, effects


def main(location):
    broker, jobs, _ = application(location, is_old=True)
    with broker:
        handles = {name: job.enqueue() for name, job in jobs.items()}
        for name in ("refunded", "refunded with a policy"):
            handles[name].signal("go")
        while any(each.status().state in {"queued", "running"} for each in handles.values()):
            with suppress(TimeoutError):
                broker.join(0.1)
        print(json.dumps({name: each.id for name, each in handles.items()}))  # noqa: T201


if __name__ == "__main__":
    main(sys.argv[1])
