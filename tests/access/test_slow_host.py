"""How long each interface waits for a host, and how it reports a host that has not answered."""

import math
from contextlib import ExitStack

import pytest

from embedq import Broker, NoHost
from embedq.access import observer
from embedq.access.view import StoreView
from embedq.ipc import keys
from embedq.ipc.client.engine import RemoteEngine
from embedq.ipc.client.probe import HostProbe
from tests.access.backlog import QUEUE, busy_host
from tests.access.interfaces import Metrics
from tests.cli.conftest import Command
from tests.ipc.tcp import free_port
from tests.processes import TIMEOUT_S

HISTORY = [["history"], ["jobs", "stats"]]


@pytest.fixture
def backlog(path):
    with busy_host(path) as (_, backlog):
        yield backlog


@pytest.fixture
def delay(monkeypatch):
    """Return a function that simulates the host's delays for connections and for requests."""
    connect, request = RemoteEngine.open, HostProbe.request
    delays = {}

    def delayed_connect(self, timeout=None):
        if timeout < delays["connect"]:
            self.close()
            raise NoHost("no response")
        connect(self, TIMEOUT_S)

    def delayed_request(self, build, timeout):
        if timeout < delays["request"]:
            raise NoHost("no response")
        return request(self, build, TIMEOUT_S)

    def set_delays(connect, request):
        delays.update(connect=connect, request=request)
        monkeypatch.setattr(RemoteEngine, "open", delayed_connect)
        monkeypatch.setattr(HostProbe, "request", delayed_request)

    return set_delays


@pytest.mark.parametrize("is_suspended", [False, True])
def test_workers_and_history_wait_for_5_seconds(path, backlog, delay, monkeypatch, is_suspended):
    monkeypatch.setattr(observer, "is_suspended", lambda _: is_suspended)
    stopped, run = Broker(path), Command(path)
    stopped.holder.close()
    delay(5, 5)
    assert [len(stopped.workers()), len(run.json("workers")["workers"])] == [1, 1]
    assert [run.json(*command)["exact"] for command in HISTORY] == [True, True]


@pytest.mark.parametrize("delays", [(5.1, 0), (0, 5.1)])
def test_exit_codes_for_a_silent_host(path, backlog, delay, delays):
    delay(*delays)
    errors = [Command(path).error(*command) for command in [*HISTORY, ["workers"]]]
    codes = [(status, error["code"]) for status, error in errors]
    assert codes == [(3, "store_in_use"), (3, "store_in_use"), (4, "no_host")]


@pytest.mark.parametrize("is_client", [False, True])
@pytest.mark.parametrize("seconds", [5, 5.1])
def test_collector_waits_for_5_seconds(path, backlog, delay, monkeypatch, is_client, seconds):
    monkeypatch.setattr(observer, "is_suspended", lambda _: True)
    with ExitStack() as stack:
        broker = stack.enter_context(Broker(path)) if is_client else Broker(path)
        delay(seconds, seconds)
        assert Metrics(broker).value("up") == (seconds == 5)


def test_command_waits_for_a_remote_host_that_it_has_reached(path, tmp_path, monkeypatch, delay):
    keys.new_pair(tmp_path / "keys", "host")
    keys.allow(tmp_path / "keys", "client", keys.new_pair(tmp_path / "keys", "client").public)
    monkeypatch.setenv("EMBEDQ_KEYS", str(tmp_path / "keys"))
    address = f"tcp://127.0.0.1:{free_port()}"
    with busy_host(path, endpoint=address):
        delay(5, math.inf)
        assert Command(address).json("jobs", "count")["running"] == 1


@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize(
    "command",
    ["stats", "queues", "jobs list", "jobs count", "jobs show {0}", "jobs show {1}", "peek work"],
)
def test_json_marks_a_stored_answer(path, backlog, delay, command, is_silent):
    delay(5.1 if is_silent else 5, 0)
    arguments = command.format(backlog.ids[backlog.held], backlog.ids[-1]).split()
    assert Command(path).json(*arguments).get("exact", True) is not is_silent


def test_exact_job_counts_have_only_numbers(path, backlog, delay):
    delay(0, 0)
    assert {type(each) for each in Command(path).json("jobs", "count").values()} == {int}


@pytest.mark.parametrize("moment", ["before connecting", "while connecting"])
@pytest.mark.parametrize("command", [["stats"], ["jobs", "count"], ["peek", QUEUE], *HISTORY])
def test_host_that_loses_its_lock_during_a_command(
    path, backlog, delay, monkeypatch, moment, command
):
    """PostgreSQL releases the lock of a frozen host, so a later lookup finds no host."""
    find_host, create, lookups = observer.find_host, StoreView.__init__, []

    def create_view(*args, **options):
        lookups[:] = [find_host(path)] * (moment == "while connecting")
        monkeypatch.setattr(observer, "find_host", lambda _: lookups.pop() if lookups else None)
        create(*args, **options)

    def run(*options):
        monkeypatch.setattr(observer, "find_host", find_host)
        return Command(path)(*command, *options)

    monkeypatch.setattr(StoreView, "__init__", create_view)
    delay(math.inf, 0)
    assert "stored state" in run().stderr
    assert '"exact":false' in run("--json").stdout.replace(" ", "")
