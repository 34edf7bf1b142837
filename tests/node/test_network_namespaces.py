"""A host and a process-pool worker in separate network namespaces, joined by a veth pair."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack

import pytest

from embedq import Broker, RetryPolicy
from tests import processes
from tests.ipc.tcp import make_keys
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, line_of, lines_until

pytestmark = [pytest.mark.reliability, pytest.mark.system]

#: Addresses that are reserved for documentation. The namespaces have no other route.
HOST_IP, WORKER_IP = "192.0.2.1", "192.0.2.2"
ENDPOINT = f"tcp://{HOST_IP}:5555"
HOST = f"""
from embedq import Broker

broker = Broker("shop.db", role="host", endpoint={ENDPOINT!r})
for event in ("reachable", "client_lost"):
    broker.on(event, lambda notice: print(notice.name, flush=True))
broker.run()
"""
WORKER = f"""
import os, time
from embedq import Broker, RetryPolicy, current_job

broker = Broker({ENDPOINT!r})

@broker.job(name="work", pool="process", concurrency=1, retry=RetryPolicy(max_attempts=2))
def work(action: str) -> int:
    attempt = current_job().attempt
    print(action, attempt, flush=True)
    if action == "crash":
        os._exit(1)
    while action == "wait" and not os.path.exists("finish"):
        time.sleep(0.05)
    return attempt

if __name__ == "__main__":
    broker.run()
"""


class Machine:
    """A network namespace that exists until the test ends."""

    def __init__(self, stack, folder):
        self._stack = stack
        self._options = {"cwd": folder, "env": {**os.environ, "EMBEDQ_KEYS": "keys"}, "text": True}
        holder = self._popen(["unshare", "--net", "sh", "-c", "echo && exec cat"])
        if not line_of(holder):
            pytest.skip("only on a machine that permits network namespaces")
        self.pid = holder.pid
        self._enter = ["nsenter", f"--net=/proc/{self.pid}/ns/net"]

    def _popen(self, command):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        process = subprocess.Popen(command, process_group=0, **pipes, **self._options)
        self._stack.enter_context(process)
        self._stack.callback(processes.kill, process)
        return process

    def python(self, *arguments):
        return self._popen([*self._enter, sys.executable, *arguments])

    def ip(self, arguments):
        processes.run([*self._enter, "ip", *arguments.split()], check=True)

    def embedq(self, arguments):
        command = [sys.executable, "-m", "embedq", *arguments.split(), "--json", "--db", ENDPOINT]
        return processes.run([*self._enter, *command], capture_output=True, **self._options)


class Network:
    """The two machines, their processes, and a local client that observes the host."""

    def __init__(self, stack, folder):
        make_keys(folder / "keys", "worker")
        (folder / "worker.py").write_text(WORKER)
        self.finish = (folder / "finish").touch
        self.near, self.far = Machine(stack, folder), Machine(stack, folder)
        self.near.ip(f"link add name eth0 type veth peer name eth0 netns {self.far.pid}")
        for machine, address in [(self.near, HOST_IP), (self.far, WORKER_IP)]:
            machine.ip(f"address add {address}/24 dev eth0")
            machine.ip("link set eth0 up")
        self.start_host()
        self.worker = self.far.python("worker.py")
        self.broker = Broker(folder / "shop.db", role="client")
        stack.callback(self.broker.stop)
        self._job = self.broker.job(lambda _: 0, name="work", retry=RetryPolicy(max_attempts=2))

    def start_host(self):
        self.host = self.near.python("-c", HOST)
        lines_until(self.host, "reachable")

    def start_job(self, action):
        call = self._job.enqueue(action)
        assert line_of(self.worker) == f"{action} 1\n"
        return call


@pytest.fixture
def network(tmp_path):
    if sys.platform != "linux":
        pytest.skip("only on Linux: network namespaces")
    for tool in ("unshare", "nsenter", "ip"):
        if shutil.which(tool) is None:
            pytest.skip(f"{tool} is not installed")
    with ExitStack() as stack:
        yield Network(stack, tmp_path)


def test_partition_costs_one_attempt_and_discards_the_late_result(network):
    call = network.start_job("wait")
    assert call.id in network.far.embedq("jobs list").stdout

    network.near.ip("link set eth0 down")
    unreachable = network.far.embedq("stats")
    assert unreachable.returncode != 0
    assert ENDPOINT in unreachable.stderr
    wait_until(lambda: network.broker.stats().queue("work").groups[0].leased == 0)
    lines_until(network.host, "client_lost")
    network.finish()
    network.near.ip("link set eth0 up")

    assert line_of(network.worker) == "wait 2\n"
    assert call.result(TIMEOUT_S) == 2


def test_process_pool_survives_host_restarts_and_its_own_crashes(network):
    call = network.start_job("wait")
    for stop in (subprocess.Popen.terminate, subprocess.Popen.kill):
        stop(network.host)
        network.host.wait(TIMEOUT_S)
        network.start_host()
        assert call.id in network.far.embedq("jobs list").stdout
    network.finish()
    assert call.result(TIMEOUT_S) == 1

    crashed = network.start_job("crash")
    assert line_of(network.worker) == "crash 2\n"
    wait_until(lambda: network.broker.stats().queue("work").dead == 1)
    assert crashed.id in network.far.embedq("dead list work").stdout
    (queue,) = json.loads(network.far.embedq("stats work").stdout)["queues"]
    assert (queue["length"], queue["dead"]) == (0, 1)
