"""The events of a generated workflow, in one file per job so that any process can write them."""

import json
import uuid
from typing import NamedTuple


class Event(NamedTuple):
    """One line of a log.

    The kinds are:

    * "start": a run has begun, and `value` is the id of its job;
    * "effect": the function of a step was called;
    * "seen": the job has received an outcome;
    * "wrong": that outcome is not the one that the program must receive;
    * "awaits": the job is about to wait for a signal;
    * "blocked": the job is about to wait until it is cancelled.
    """

    run: str
    kind: str
    name: str
    value: object


class Log:
    """The events of one job. Each instance writes them as a separate run."""

    def __init__(self, file):
        self._file, self._run = file, uuid.uuid4().hex[:8]

    def write(self, kind, name, value=None):
        with self._file.open("a", encoding="utf-8") as stream:
            stream.write(json.dumps([self._run, kind, name, value]) + "\n")

    def read(self):
        # The last line is empty, or another process is still writing it.
        lines = self._file.read_text(encoding="utf-8").split("\n")[:-1]
        return [Event(*json.loads(line)) for line in lines]


def read_logs(directory):
    """Return the events of each job that has started."""
    logs = {file.stem: Log(file).read() for file in sorted(directory.glob("*.log"))}
    return {job: events for job, events in logs.items() if events}
