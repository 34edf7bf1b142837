"""A kill of the host loses nothing. Unlike the kill harnesses, these tests need no fork."""

import os
import signal
import threading
from contextlib import ExitStack

import pytest

from embedq import Broker
from embedq.storage.disk.lockfile import owner_of
from tests.app.harness import spawn, wait_until
from tests.ipc.tcp import free_port, make_keys
from tests.processes import TIMEOUT_S, line_of

pytestmark = [pytest.mark.slow, pytest.mark.essential]

#: Confirms ten puts, then waits inside the handler of the first message.
HOST = """
import sys, threading
from embedq import Broker
broker = Broker(sys.argv[1], role="host", endpoint=sys.argv[2], keys=sys.argv[3])
orders = broker.queue("orders", int)
orders.put_many(range(10))

@orders.consumer(concurrency=1)
def handle(number):
    broker.wait_until_served()
    print("handling", number, flush=True)
    threading.Event().wait()

broker.run()
"""


@pytest.fixture(autouse=True)
def long_host_timeout(monkeypatch):
    """On an overloaded machine, starting the next host can exceed the default timeout."""
    monkeypatch.setattr("embedq.node.client._HOST_TIMEOUT_S", TIMEOUT_S)


def put_during_kill(queue, numbers, pid):
    """Put the numbers one by one, and kill a process while half of them remain."""
    killer = threading.Thread(target=os.kill, args=(pid, signal.SIGKILL))
    for number in numbers:
        if number == numbers[len(numbers) // 2]:
            killer.start()
        queue.put(number)
    killer.join()


def consume(queue, count):
    bodies = []
    for _ in range(count):
        with queue.get(TIMEOUT_S) as delivery:
            bodies.append(delivery.body)
    assert queue.stats().length == 0
    return sorted(bodies)


def test_client_takes_over_the_messages_and_the_port_of_a_killed_host(path, tmp_path):
    endpoint, keys = f"tcp://127.0.0.1:{free_port()}", make_keys(tmp_path / "keys", "ada")
    with ExitStack() as stack:
        host = spawn(stack, HOST, path, endpoint, keys)
        assert line_of(host) == "handling 0\n"
        local = stack.enter_context(Broker(path, endpoint=endpoint, keys=keys))
        remote = stack.enter_context(Broker(endpoint, keys=keys))
        orders = local.queue("orders", int)
        remote.queue("orders", int).put(10)
        held = orders.get(TIMEOUT_S)
        put_during_kill(orders, range(11, 40), host.pid)
        wait_until(lambda: local.backend.host_pid == os.getpid())
        held.ack()
        remote.queue("orders", int).put(40)
        assert consume(orders, 40) == sorted(set(range(41)) - {held.body})


def test_killed_sidecar_is_replaced_and_leases_are_kept(path):
    with Broker(path, sidecar=True) as broker:
        orders = broker.queue("orders", int)
        orders.put(0)
        held, pid = orders.get(TIMEOUT_S), broker.backend.host_pid
        assert pid != os.getpid()
        put_during_kill(orders, range(1, 21), pid)
        wait_until(lambda: broker.backend.host_pid not in {None, pid})
        held.ack()
        assert broker.backend.host_pid != os.getpid()
        assert consume(orders, 20) == list(range(1, 21))
    owner = owner_of(path)
    assert owner.clean
    assert not owner.alive
