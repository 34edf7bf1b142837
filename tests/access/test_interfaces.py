"""Every interface gives the same answer, whatever the state of the host."""

import json
import math
import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from functools import partial

import pytest

import embedq.web
from embedq import Broker, NoHost
from embedq.access import observer
from embedq.access.status_reader import open_reader
from embedq.cli.database import open_backend
from embedq.cli.options import GlobalOptions
from embedq.ipc import keys
from embedq.web.application import Dashboard
from embedq.web.security import AccessPolicy
from embedq.web.source import FileSource
from tests.access.backlog import Backlog, busy_host
from tests.access.interfaces import QUEUE, Api, Commands, Metrics, Pages
from tests.ipc.tcp import free_port
from tests.platforms import needs
from tests.processes import PYTHONPATH, TIMEOUT_S, kill, line_of, suspend
from tests.web.harness import TOKEN

STATES = ("succeeded", "running", "queued")
#: The method of an interface, and its argument. A number is a position relative to the held job.
QUESTIONS = [
    *[(name, None) for name in ("leased", "waiting", "backlog", "messages", "states")],
    *[(name, None) for name in ("running_messages", "running_tab", "running_on_workers")],
    *[(name, state) for name in ("jobs", "count") for state in STATES],
    *[("state", offset) for offset in (-1, 0, 1)],
]
INTERFACES = {
    "commands": Commands,
    "open broker": Api,
    "stopped broker": Api,
    "embedq web": Pages,
    "mounted dashboard": Pages,
    "dashboard of a client": Pages,
    "metrics": Metrics,
    "metrics of a client": Metrics,
}


def set_timeouts(monkeypatch, seconds):
    monkeypatch.setattr(observer, "TIMEOUT_S", seconds)
    monkeypatch.setattr("embedq.metrics.TIMEOUT_S", seconds)


@pytest.fixture(autouse=True)
def settings(monkeypatch):
    set_timeouts(monkeypatch, TIMEOUT_S)
    monkeypatch.setattr("embedq.cli.database.WAIT_S", TIMEOUT_S)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def connect(name, location, stack):
    """Return an interface. It has not asked any question yet."""
    if name == "commands":
        return Commands(location)
    if name == "embedq web":
        source = FileSource(str(location), partial(open_backend, GlobalOptions(db=str(location))))
        return Pages(Dashboard(stack.enter_context(closing(source)), AccessPolicy(token=TOKEN)))
    broker = Broker(location)
    stack.callback(broker.stop)
    if name == "stopped broker":
        broker.holder.close()
    elif name == "open broker" or name.endswith("client"):
        broker.holder.open()
    if INTERFACES[name] is not Pages:
        return INTERFACES[name](broker)
    dashboard = embedq.web.app(broker, token=TOKEN)
    return Pages(dashboard)


def ask(interface, question, backlog):
    name, argument = question
    if isinstance(argument, int):
        argument = backlog.ids[backlog.held + argument]
    return getattr(interface, name)(*[argument] * (argument is not None))


class Expected:
    """The answers for jobs in known states."""

    def __init__(self, ids, states):
        self._states = dict(zip(ids, states, strict=True))
        self.state = self._states.get
        self.running_messages = self.running_tab = partial(self.jobs, "running")
        self.running_on_workers = self.running_messages
        self.leased, self.waiting = partial(self.count, "running"), partial(self.count, "queued")

    def jobs(self, state):
        return [id for id, each in self._states.items() if each == state]

    def count(self, state):
        return len(self.jobs(state))

    def states(self):
        return list(self._states.values())

    def messages(self):
        return [id for id, state in self._states.items() if state != "succeeded"]

    def backlog(self):
        return len(self.messages())


def truth(backlog, held="running"):
    following = len(backlog.ids) - backlog.held - 1
    return Expected(backlog.ids, ["succeeded"] * backlog.held + [held] + ["queued"] * following)


def stored(location, backlog):
    def states(store):
        return [store.job_get(store.ids.decode(each)).state for each in backlog.ids]

    return Expected(backlog.ids, open_reader(str(location)).read_together(states))


def questions_of(name):
    return [each for each in QUESTIONS if hasattr(INTERFACES[name], each[0])]


def cases(*names):
    return pytest.mark.parametrize(
        ("name", "question"),
        [pytest.param(n, q, id=f"{n}-{q[0]}-{q[1]}") for n in names for q in questions_of(n)],
    )


# An answer ends the prefetching, so each question needs a new host.
@cases(*INTERFACES)
def test_busy_host(location, name, question):
    with busy_host(location) as (_, backlog), ExitStack() as stack:
        interface = connect(name, location, stack)
        assert stored(location, backlog).leased() > 2
        assert ask(interface, question, backlog) == ask(truth(backlog), question, backlog)


@cases("open broker", "commands", "metrics")
def test_remote_host(location, tmp_path, monkeypatch, name, question):
    keys.new_pair(tmp_path / "keys", "host")
    keys.allow(tmp_path / "keys", "client", keys.new_pair(tmp_path / "keys", "client").public)
    monkeypatch.setenv("EMBEDQ_KEYS", str(tmp_path / "keys"))
    address = f"tcp://127.0.0.1:{free_port()}"
    with busy_host(location, endpoint=address) as (_, backlog), ExitStack() as stack:
        interface = connect(name, address, stack)
        assert ask(interface, question, backlog) == ask(truth(backlog), question, backlog)


@pytest.mark.parametrize("name", INTERFACES)
def test_stopped_host(location, stack, name):
    with busy_host(location) as (_, backlog):
        pass
    interface, expected = connect(name, location, stack), truth(backlog, "succeeded")
    for question in questions_of(name):
        assert ask(interface, question, backlog) == ask(expected, question, backlog), question


@pytest.mark.slow
@needs("SIGSTOP")
@pytest.mark.parametrize("name", [name for name in INTERFACES if name != "open broker"])
def test_frozen_host(location, stack, monkeypatch, name):
    """The answers are the stored ones, and each interface says that the host is not responding."""
    host = stack.enter_context(
        subprocess.Popen(
            [sys.executable, "-m", "tests.access.backlog", str(location)],
            start_new_session=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, "PYTHONPATH": PYTHONPATH},
        )
    )
    stack.callback(kill, host)
    backlog = Backlog(*json.loads(line_of(host)))
    interface = connect(name, location, stack)
    if isinstance(interface, Pages):
        interface.client.page("/schedules")  # the connection exists before the host is frozen
    set_timeouts(monkeypatch, 0.02)
    monkeypatch.setattr("embedq.ipc.client.probe._PING_INTERVAL_S", 0.02)
    if name == "commands":  # as for a paused container, whose state is not visible
        monkeypatch.setattr(observer, "is_suspended", lambda _: False)
    # A lookup would otherwise end the host's session after eight seconds, and release its lock.
    monkeypatch.setattr("embedq.storage.postgres.election._STUCK_MS", math.inf)
    suspend(host)
    stack.callback(host.send_signal, signal.SIGCONT)
    expected = stored(location, backlog)
    for question in questions_of(name):
        if question[0] != "running_on_workers":  # which the store does not know
            assert ask(interface, question, backlog) == ask(expected, question, backlog), question
    if isinstance(interface, Api):
        assert not interface.broker.stats().exact
        with pytest.raises(NoHost, match=r"suspended|not respond"):
            interface.broker.workers()
    elif isinstance(interface, Metrics):
        assert interface.value("up") == 0
    elif isinstance(interface, Pages):
        assert "not responding" in interface.client.page("/queue", name=QUEUE)
        assert "Unknown" in interface.client.page("/")
        assert "Workers cannot be listed" in interface.client.page("/workers")
    else:
        assert re.search("suspended|not respond", interface.run.error("workers")[1]["message"])
        for command in (["stats"], ["jobs", "list"]):
            assert interface.run.json(*command)["exact"] is False
        for command in (["stats"], ["jobs", "count"]):
            result = interface.run(*command)
            assert (result.exit_code, "stored state" in result.stderr) == (0, True), command
        assert interface.run("history").exit_code == 3
