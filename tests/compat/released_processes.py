"""Fixtures that run processes of earlier releases."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

from tests import processes
from tests.processes import PYTHONPATH, line_of
from tests.released import VERSIONS

#: Evaluates one expression per input line and prints the result as JSON.
PROGRAM = """
import json, queue, sys, embedq
broker = embedq.Broker(sys.argv[1], role=sys.argv[2])
jobs, events = broker.queue("jobs"), queue.Queue()
broker.on("dead", events.put)
jobs.stats()
for line in sys.stdin:
    print(json.dumps(eval(line), default=str), flush=True)
"""
JOBS_PROGRAM = """
from embedq import Broker
broker = Broker("q.db")
send = broker.job(lambda tenant: tenant, name="send", queue="q")
broker.job(lambda: None, name="tidy", queue="q")
{}
print("ready", flush=True)
input()
"""


class Process(subprocess.Popen):
    def __call__(self, expression):
        print(expression, file=self.stdin, flush=True)
        return json.loads(line_of(self))


@pytest.fixture(params=VERSIONS)
def start(tmp_path, release_envs, request):
    """A function that starts a `Process` of a release ("old") or of the current code ("new")."""
    released_env = release_envs[request.param]
    environments = {"old": released_env, "new": {**os.environ, "PYTHONPATH": PYTHONPATH}}
    with ExitStack() as stack:

        def start_process(version, role, path="q.db", **variables):
            env, pipe = environments[version] | variables, subprocess.PIPE
            command = [sys.executable, "-c", PROGRAM, path, role]
            process = Process(command, cwd=tmp_path, env=env, stdin=pipe, stdout=pipe, text=True)
            stack.enter_context(process)
            stack.callback(process.kill)
            assert process("embedq.__file__").startswith(env["PYTHONPATH"].split(os.pathsep)[0])
            return process

        yield start_process


@pytest.fixture
def released_process(release_envs, path):
    """A context manager in which release 0.2.0 has declared two jobs and run some code."""

    @contextmanager
    def run(code):
        command = [sys.executable, "-c", JOBS_PROGRAM.format(code)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        env = release_envs["0.2.0"]
        with subprocess.Popen(command, cwd=path.parent, env=env, **pipes) as process:
            try:
                processes.lines_until(process, "ready")
                yield
            finally:
                processes.kill(process)

    return run
