"""Processes of each release and of this tree share a database, in every role."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.processes import line_of
from tests.released import COMMITS, ROOT

pytestmark = pytest.mark.slow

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
BOTH_WAYS = pytest.mark.parametrize(("first", "second"), [("old", "new"), ("new", "old")])


class Process(subprocess.Popen):
    def __call__(self, expression):
        print(expression, file=self.stdin, flush=True)
        return json.loads(line_of(self))


@pytest.fixture(params=COMMITS)
def start(tmp_path, release_envs, request):
    released_env = release_envs[request.param]
    environments = {"old": released_env, "new": {**os.environ, "PYTHONPATH": str(ROOT)}}
    with ExitStack() as stack:

        def start_process(version, role, path="q.db"):
            env, pipe = environments[version], subprocess.PIPE
            command = [sys.executable, "-c", PROGRAM, path, role]
            process = Process(command, cwd=tmp_path, env=env, stdin=pipe, stdout=pipe, text=True)
            stack.enter_context(process)
            stack.callback(process.kill)
            assert process("embedq.__file__").startswith(env["PYTHONPATH"].split(os.pathsep)[0])
            return process

        yield start_process


@BOTH_WAYS
def test_client_works_with_a_host_of_the_other_version(start, first, second):
    host, client = start(first, "host"), start(second, "client")
    client("jobs.put_many(['a', 'b']), jobs.put('c', priority=5, headers={'k': 'v'})")
    assert client("len(jobs.peek(10)), jobs.stats().stored") == [3, 3]
    assert client("(d := jobs.get(20)).body, dict(d.headers)") == ["c", {"k": "v"}]
    client("d.extend('5m'), d.nack(delay=0)")
    assert client("(d := jobs.get(20)).body, d.attempt") == ["c", 2]
    client("d.reject('invalid')")
    assert client("events.get(timeout=20).queue, len(jobs.dead.list())") == ["jobs", 1]
    client("jobs.get(20).release(), jobs.get(20).ack(), jobs.dead.redrive()")
    client("jobs.pause(), jobs.resume(), broker.stats(), jobs.cancel(jobs.put('d').id)")
    assert host("[each.body.decode() for each in jobs.peek(10)]") == ["b", "c"]
    assert client("jobs.purge()") == 2


@pytest.mark.parametrize("path", ["q.db", "d" * 110 + "/q.db"], ids=["short path", "long path"])
def test_leases_survive_a_failover_that_migrates_the_file(start, path):
    host = start("old", "host", path)
    clients = [start("old", "client", path), start("new", "auto", path)]
    host("jobs.put_many(['acked', 'held'] * 2)")
    for client in clients:
        client("jobs.get(20).ack(), (d := jobs.get(20)).body")
    host.kill()
    for client in clients:
        client("jobs.put('after')")
        assert client("(other := jobs.get(20)).body, other.ack()") == ["after", None]
    for client in clients:
        client("d.ack()")
    assert clients[0]("broker.stats().epoch, jobs.stats().stored") == [2, 0]


@BOTH_WAYS
def test_host_redelivers_after_a_client_of_the_other_version_is_killed(start, first, second):
    host, client = start(first, "host"), start(second, "client")
    client("jobs.put('x'), (d := jobs.get(20)).body")
    client.kill()
    assert host("jobs.get(20).attempt") == 2
