"""A request takes effect once when the host is killed between its commit and its response."""

from __future__ import annotations

import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from embedq import Broker, Delivery, Empty, Queue, StaleLease
from embedq.storage.read.readonly import ReadOnlyStore
from tests.app.harness import spawn, wait_until
from tests.app.postgres_cluster import client_location, execute
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.reliability

#: Reads a response type from standard input, and kills itself instead of sending the next such
#: response. "forgetful" is a planted fault that ignores the previous host's completed requests.
HOST = """
import os, signal, sys
from embedq import Broker
from embedq.ipc import protocol
from embedq.ipc.host.call_socket import CallSocket
from embedq.ipc.host.database_router import DatabaseRouter
from embedq.ipc.host.router import RouterSocket
from embedq.ipc.host.unix_router import UnixRouter
from embedq.storage import ops

fatal_type = [""]
local = RouterSocket if sys.platform == "win32" else UnixRouter
router = DatabaseRouter if sys.argv[3] == "database" else local
send = router.send
respond = CallSocket.respond

def sends(self, address, data, **options):
    kinds = {type(response).__name__ for response in protocol.decode_responses(data)}
    if fatal_type[0] in kinds:
        os.kill(os.getpid(), signal.SIGKILL)
    return send(self, address, data, **options)

def responds(self, response, *args):
    if fatal_type[0] == type(response).__name__:
        os.kill(os.getpid(), signal.SIGKILL)
    return respond(self, response, *args)

router.send = sends
CallSocket.respond = responds
if sys.argv[2] == "forgetful":
    ops.decode_put_results = lambda data: {}
broker = Broker(sys.argv[1], role="host")
broker.queue("orders")
broker.wait_until_served()
print("serving", flush=True)
for line in sys.stdin:
    fatal_type[0] = line.strip()
    print("armed", flush=True)
"""


class Scenario:
    """A series of host processes for a client in this process."""

    def __init__(self, path: Path, route: str, stack: ExitStack) -> None:
        self.path, self._route = path, route
        self._stack = stack

    def host(self, how: str = "normal") -> subprocess.Popen[str]:
        process = spawn(self._stack, HOST, self.path, how, self._route)
        assert process.stdout is not None
        assert process.stdout.readline() == "serving\n"
        return process

    def client(self) -> Broker:
        broker = Broker(client_location(self.path, self._route), role="client")
        assert broker.backend.route == self._route
        return broker

    def lose(self, host: subprocess.Popen[str], response: str, act: Callable[[], Any]) -> None:
        """Run `act` in a thread, and wait until the host has committed it and died."""
        assert host.stdin is not None
        assert host.stdout is not None
        host.stdin.write(f"{response}\n")
        host.stdin.flush()
        assert host.stdout.readline() == "armed\n"
        self._results: list[Any] = []

        def call() -> None:
            try:
                self._results.append(act())
            except StaleLease as error:
                self._results.append(error)

        self._caller = threading.Thread(target=call)
        self._caller.start()
        assert host.wait(60) == -signal.SIGKILL
        assert self._results == []

    def result(self) -> Any:
        """Wait for the call whose response was lost."""
        self._caller.join(60)
        (result,) = self._results
        return result

    def stored(self, column: str = "body") -> list[Any]:
        """Read a column of the stored messages directly from the database."""
        if self._route == "database":
            return [
                value for (value,) in execute(self.path, f"SELECT {column} FROM msg ORDER BY seq")
            ]
        view = ReadOnlyStore(self.path)
        (queue,), _ = view.catalogue()
        return [getattr(message, column) for message in view.range(queue.id, 0, 100)]


@pytest.fixture
def scenario(route: str, host_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Scenario]:
    # The next host may be slow to start.
    monkeypatch.setattr("embedq.node.client._HOST_TIMEOUT_S", TIMEOUT_S)
    with ExitStack() as stack:
        yield Scenario(host_path, route, stack)


def put_once(
    scenario: Scenario, act: Callable[[Queue[Any]], Any], response: str, next_host: str
) -> Any:
    """Lose the response to a put, start the next host, and return the result of the put."""
    host = scenario.host()
    with scenario.client() as broker:
        orders = broker.queue("orders")
        orders.put("before")
        scenario.lose(host, response, lambda: act(orders))
        committed = scenario.stored()
        assert committed[0] == b"before"
        assert len(committed) > 1, "the put must be committed before its response is lost"
        scenario.host(next_host)
        result = scenario.result()
        orders.put("after")
    assert scenario.stored() == [*committed, b"after"]
    return result


PUTS: dict[str, tuple[str, Callable[[Queue[Any]], Any]]] = {
    "put": ("PutResult", lambda orders: [orders.put("x").seq]),
    "put_many": ("PutResult", lambda orders: [each.seq for each in orders.put_many(["x", "y"])]),
    "put with options": ("PutRowsResult", lambda orders: [orders.put("x", priority=1).seq]),
    "put_many with options": (
        "PutRowsResult",
        lambda orders: [each.seq for each in orders.put_many(["x", "y"], headers={"a": "b"})],
    ),
}


@pytest.mark.parametrize("what", PUTS)
def test_put_with_a_lost_response_is_stored_once(scenario: Scenario, what: str) -> None:
    response, act = PUTS[what]
    seqs = put_once(scenario, act, response, "normal")
    assert scenario.stored("seq")[1:-1] == seqs


def test_planted_fault_forgetting_completed_requests_is_detected(scenario: Scenario) -> None:
    response, act = PUTS["put_many"]
    with pytest.raises(AssertionError, match="x"):
        put_once(scenario, act, response, "forgetful")


SETTLEMENTS: dict[str, Callable[[Delivery[Any]], Any]] = {
    "ack": lambda delivery: delivery.ack(),
    "reject": lambda delivery: delivery.reject("no"),
    "nack": lambda delivery: delivery.nack(delay="1h"),
}


@pytest.mark.parametrize("what", SETTLEMENTS)
def test_settlement_with_a_lost_response_returns_normally_and_applies_once(
    scenario: Scenario, what: str
) -> None:
    host = scenario.host()
    with scenario.client() as broker:
        orders = broker.queue("orders")
        orders.put_many(["x", "next"])
        delivery = orders.get(20)
        scenario.lose(host, "SettleAndClaimResult", lambda: SETTLEMENTS[what](delivery))
        scenario.host()
        assert scenario.result() is None
        with orders.get(20) as other:
            assert (other.body, other.attempt) == ("next", 1)
        with pytest.raises(Empty):
            orders.get(0)
        left = {"ack": 0, "reject": 0, "nack": 1}[what]
        wait_until(lambda: orders.stats().length == left)
        assert len(orders.dead.list()) == (1 if what == "reject" else 0)
