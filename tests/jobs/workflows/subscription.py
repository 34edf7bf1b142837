"""A workflow with failed attempts between its waits, and its expected history."""

from embedq import Broker, RetryPolicy, current_job, step, wait_for
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

#: The attempt and outcome of each delivery of a finished `Subscription`.
HISTORY = [(1, "failed"), (2, "failed"), (1, "failed"), (1, "failed"), (2, "acked")]


class Subscription:
    """A job that fails twice before its first wait, and once after each of its two waits."""

    def __init__(self, path, clock):
        self.path, self.clock = path, clock
        self.broker = Broker(path, clock=clock, durability="normal")

        def charge(failures):
            clock.advance(1)
            if current_job().attempt <= failures:
                raise ConnectionError("no route")

        @self.broker.job(name="renew", retain="1d", retry=RetryPolicy(3, base=0))
        def renew():
            step("first", charge, 2)
            for name in ("second", "third"):
                wait_for(f"{name} due")
                step(name, charge, 1)

        self.job = renew

    def start(self):
        self.handle = self.job.enqueue()
        self._await_last_attempt()

    def _await_last_attempt(self):
        wake = self.broker.backend.maintenance.wake_due  # the clock does not wake a retry
        wait_until(lambda: wake() or self.handle.status().state in {"suspended", "succeeded"})

    def resume(self, name):
        """End a wait after a minute, and start the job 5 seconds later."""
        queue = self.broker.queue("renew")
        queue.pause()
        self.clock.advance(60)
        self.handle.signal(f"{name} due")
        self.clock.advance(5)
        queue.resume()
        self._await_last_attempt()

    def finish(self):
        self.resume("second")
        self.resume("third")
        self.handle.result(TIMEOUT_S)
