"""Runs a generated program on embedq, in the sandbox."""

from contextlib import suppress

import embedq
from tests.jobs.workflows.model.world import ROOT, START, Status, World


class SandboxExecution:
    """Has the same operations as `Interpreter`. The sandbox must start at `START`."""

    def __init__(self, program, sandbox, broker):
        self.sandbox, self.broker = sandbox, broker
        self.world = World(self.now_ms, self.cancel_with_cleanup)
        names = self.world.load(program.source(), broker, embedq)
        self.world.register(ROOT, names[program.definitions[0].name].enqueue(ROOT, 0).id)

    def now_ms(self):
        return round((self.sandbox.now - START).total_seconds() * 1000)

    def handle(self, path):
        return self.broker.get_job(self.world.ids[path][-1])

    def statuses(self):
        statuses = {}
        for path in self.world.ids:
            with suppress(embedq.JobNotFound):
                statuses[path] = summarize(self.handle(path).status())
        return statuses

    def advance(self, seconds):
        self.sandbox.advance(seconds)

    def signal(self, path, name, value):
        return self.handle(path).signal(name, value, replace=True)

    def cancel(self, path):
        return self.handle(path).cancel()

    def cancel_with_cleanup(self, path):
        return self.handle(path).cancel(cleanup=True)

    def redrive(self, path):
        return bool(self.broker.jobs.redrive([self.handle(path).id]))


def summarize(status):
    if status.state == "suspended":
        return Status(status.state, status.waiting_for.name)
    return Status(status.state, status.result if status.state == "succeeded" else None)
