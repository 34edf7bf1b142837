"""A fixture that runs a process of a release, which writes the data that a test then opens."""

import json
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests import processes
from tests.processes import line_of

#: Evaluates one expression per input line and prints the result as JSON.
PROGRAM = """
import json, sys, embedq
broker = embedq.Broker(sys.argv[1], role=sys.argv[2])
jobs = broker.queue("jobs")
jobs.stats()
for line in sys.stdin:
    print(json.dumps(eval(line), default=str), flush=True)
"""


class Process(subprocess.Popen):
    def __call__(self, expression):
        print(expression, file=self.stdin, flush=True)
        return json.loads(line_of(self))


@pytest.fixture(scope="session")
def released_process(release_envs, tmp_path_factory):
    """A context manager that runs a `Process` of a release in a role, and then kills it."""

    @contextmanager
    def run(release, location, role):
        command, env = [sys.executable, "-c", PROGRAM, location, role], release_envs[release]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with Process(command, cwd=tmp_path_factory.mktemp("cwd"), env=env, **pipes) as process:
            try:
                assert process("embedq.__version__") == release
                yield process
            finally:
                processes.kill(process)

    return run
