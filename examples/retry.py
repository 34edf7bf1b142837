"""A message that succeeds at once, one that succeeds on retry, and one that is dead-lettered."""

import logging

from embedq import Broker, Delivery, RetryPolicy

logging.getLogger("embedq").setLevel(logging.ERROR)  # failures are printed below
FAILURES = {"good": 0, "flaky": 1, "broken": 99}  # failed attempts before each task succeeds

broker = Broker(":memory:")
tasks = broker.queue("tasks", str, retry=RetryPolicy(max_attempts=3, base="100ms"))
succeeded: dict[str, int] = {}


@tasks.consumer
def perform(task: str, delivery: Delivery[str]) -> None:
    """Fail the first attempts of a task. Each failure is retried with exponential backoff."""
    if delivery.attempt <= FAILURES[task]:
        raise ValueError(f"{task} failed")
    succeeded[task] = delivery.attempt


with broker:
    tasks.put_many(["good", "flaky", "broken"])
    tasks.join()  # also waits for the retries

    for name, attempt in sorted(succeeded.items()):
        print(f"{name}: succeeded on attempt {attempt}")
    for letter in tasks.dead.list():
        print(f"{letter.body.decode()}: dead-lettered, reason {letter.reason}")
        for record in letter.attempts:
            if error := record.error:
                print(f"  attempt {record.attempt}: {error.type}: {error.message}")
