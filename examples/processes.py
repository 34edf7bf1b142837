"""Worker processes use several cores and isolate handlers that crash or hang."""

import logging
import os
import tempfile
from pathlib import Path

from embedq import Broker, RetryPolicy

# Workers import this file again, and inherit the database path through the environment.
os.environ.setdefault("EMBEDQ_PATH", str(Path(tempfile.mkdtemp()) / "primes.db"))
CRASHES, HANGS = 13, 21
broker = Broker()
numbers = broker.queue("numbers", int, retry=RetryPolicy(3, base=0, cap=0))
primes = broker.queue("primes", int)


@numbers.consumer(pool="process", concurrency=2, timeout="500ms")
def examine(number: int) -> None:
    """Put the number into the `primes` queue if it is prime."""
    if number == CRASHES:
        os.kill(os.getpid(), 9)  # SIGKILL, as from the out-of-memory killer
    if number == HANGS:
        while True:  # the timeout interrupts this loop, which a thread would not allow
            pass
    if all(number % divisor for divisor in range(2, number)):
        primes.put(number, dedup_key=str(number))  # handlers can use other queues


def main() -> None:
    """Examine numbers in two processes. One number crashes its worker and one hangs."""
    logging.getLogger("embedq").setLevel(logging.ERROR)  # failures are printed below
    crashes: list[object] = []
    broker.on("worker_died", crashes.append)

    with broker:
        numbers.put_many(range(2, 30))
        numbers.join()
        print("primes:", sorted(delivery.body for delivery in primes.get_many(100, 5)))
        for letter in sorted(numbers.dead.list(), key=lambda letter: letter.body):
            errors = [attempt.error.type for attempt in letter.attempts if attempt.error]
            print(f"{letter.body.decode()} is dead: {letter.reason}, {errors}")
    print("worker crashes:", len(crashes))


if __name__ == "__main__":  # required, because workers import this file
    main()
