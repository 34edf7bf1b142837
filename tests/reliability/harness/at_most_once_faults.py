"""Kill and stop two application processes while they run jobs, and count the starts of each call.

At each fault, both processes have a blocked call in every pool. Short calls use the remaining
slot, so that a fault can also occur during a claim, a start, a suspension or a settlement.
"""

import os
import random
import signal
import subprocess
import sys
from collections import Counter
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from embedq import NoHost
from embedq.broker.dispositions import NOT_REPEATED
from tests import processes
from tests.jobs import deploy
from tests.polling import wait_until
from tests.reliability.harness import at_most_once_app

#: "kill" ends the client or one worker process, "stop" sends SIGTERM, "failover" kills the host.
FAULTS = ("kill", "stop", "failover")
_BLOCKED_CALLS = 2 * at_most_once_app.CONCURRENCY - 1
_SHORT_CALLS = 20
_POLL_S = 0.05


class Start(NamedTuple):
    call: str
    pid: int
    application_pid: int


@dataclass
class Report:
    #: The number of calls by pool and final state.
    states: Counter = field(default_factory=Counter)
    repeated: list[str] = field(default_factory=list)
    #: Dead letters whose process died between the commit of the marker and the function.
    failed_before_function: int = 0


def read_starts(prefix=""):
    *lines, _ = (deploy.folder() / "starts").read_text().split("\n")
    rows = [line.split() for line in lines if line.startswith(prefix)]
    return [Start(call, int(pid), int(application)) for call, pid, application in rows]


class Deployment:
    """Two application processes, and a producer that never becomes the host."""

    def __init__(self, seed, at_most_once):
        (deploy.folder() / "starts").touch()
        self._random = random.Random(seed)
        self._broker, self._jobs = deploy.deploy(
            at_most_once_app.declare, at_most_once, role="client"
        )
        self._applications = {}
        self._statuses = {}

    def close(self):
        (deploy.folder() / "block").unlink(missing_ok=True)
        self._broker.stop()
        for process in self._applications.values():
            processes.kill(process)
            process.wait()

    def run_round(self, number, fault):
        """Inject one fault, and wait until every call has a result or is a dead letter."""
        self._start_applications()
        wait_until(self._is_hosted, interval=_POLL_S)
        block, prefix = deploy.folder() / "block", f"{number}-"
        block.touch()
        handles = self._enqueue(prefix, ["blocked"] * _BLOCKED_CALLS)
        wait_until(lambda: len(read_starts(prefix)) >= len(handles), interval=_POLL_S)
        blocked, host = read_starts(prefix), wait_until(self._host_pid, interval=_POLL_S)
        kinds = self._random.choices(["short", "resumed"], [3, 1], k=_SHORT_CALLS)
        handles |= self._enqueue(prefix, kinds)
        count = len(blocked) + self._random.randrange(_SHORT_CALLS)
        wait_until(lambda: len(read_starts(prefix)) >= count)
        self._inject(fault, host, blocked)
        block.unlink()
        for call, handle in handles.items():
            wait_until(lambda handle=handle: handle.status().finished, interval=_POLL_S)
            self._statuses[call] = handle.status()

    def _start_applications(self):
        command = [sys.executable, "-c", f"from {at_most_once_app.__name__} import main; main()"]
        env = os.environ | {"PYTHONPATH": processes.PYTHONPATH}
        while len(self._applications) < 2:
            with (deploy.folder() / "log").open("a") as log:
                process = subprocess.Popen(command, env=env, stderr=log, start_new_session=True)
            self._applications[process.pid] = process

    def _enqueue(self, prefix, kinds):
        calls = {}
        for index, kind in enumerate(kinds):
            for job in self._jobs:
                name = f"{prefix}{job.name}-{index}-{kind}"
                calls[name] = job.call(name)
        return dict(zip(calls, self._broker.jobs.enqueue_many(calls.values()), strict=True))

    def _is_hosted(self):
        """On a busy machine, a client's first call can time out before a host has started."""
        with suppress(NoHost):
            return self._broker.backend is not None
        return False

    def _host_pid(self):
        return next((each.pid for each in self._broker.workers() if each.route == "host"), None)

    def _inject(self, fault, host, blocked):
        (client,) = self._applications.keys() - {host}
        is_single_process = self._random.random() < 0.3
        if fault == "stop":
            self._end(self._random.choice([host, client]), subprocess.Popen.terminate)
        elif fault == "failover" and is_single_process:
            self._end(host, subprocess.Popen.kill)  # its worker processes finish their calls
        elif fault == "failover":
            self._end(host, processes.kill)
        elif is_single_process:
            workers = [each.pid for each in blocked if each.pid != each.application_pid]
            os.kill(self._random.choice(workers), signal.SIGKILL)
        else:
            self._end(client, processes.kill)

    def _end(self, pid, send_signal):
        send_signal(self._applications[pid])
        self._applications[pid].wait(processes.TIMEOUT_S)
        del self._applications[pid]

    def report(self):
        """Compare the logged starts with the stored outcomes."""
        starts = Counter(each.call for each in read_starts())
        report = Report(repeated=[call for call, count in starts.items() if count > 1])
        for call, status in self._statuses.items():
            report.states[status.name, status.state] += 1
            if status.state == "succeeded":
                assert starts[call], call
                assert self._broker.get_job(status.id).result(0) == call
            else:
                letter = self._broker.queue(status.queue).dead.show(status.id)
                assert letter.detail.startswith(NOT_REPEATED), letter
                report.failed_before_function += not starts[call]
        return report


def run_faults(faults, *, seed, at_most_once=True):
    """Inject `faults` into a deployment on the database of the `job_location` fixture."""
    with closing(Deployment(seed, at_most_once)) as deployment:
        for number, fault in enumerate(faults):
            deployment.run_round(number, fault)
        return deployment.report()
