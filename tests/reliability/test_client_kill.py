"""The message of a killed client is redelivered, although its forked child still runs (P5, P8)."""

import subprocess
import sys

import pytest

from embedq import Broker
from embedq.ipc import routes
from embedq.ipc.host import database_router
from tests.platforms import needs
from tests.processes import TIMEOUT_S, line_of
from tests.routes import every_connection

pytestmark = [
    pytest.mark.reliability,
    needs("fork"),
    pytest.mark.skipif(sys.platform != "linux", reason="only on Linux"),
]

#: The first child exits normally. The second one runs until standard input is closed.
CLIENT = """
import os, sys
from embedq import Broker, ForkedBroker

broker = Broker(sys.argv[1], role="client")
orders = broker.queue("orders", str)
delivery = orders.get(60)
if not (child := os.fork()):
    try:
        delivery.ack()
    except ForkedBroker:
        broker.queue("routes", str).put(broker.backend.route)
    sys.exit()
os.waitpid(child, 0)
broker.queue("routes", str).put(broker.backend.route)
if os.fork():
    print(os.getpid(), broker.backend.handshakes, flush=True)
sys.stdin.read()
"""


@every_connection
def test_message_of_a_killed_client_is_redelivered(route, host_path, client_path, monkeypatch):
    # Neither the lease nor the client's silence may cause the redelivery.
    monkeypatch.setattr(database_router, "MAX_SILENT_CHECKS", 3_600)
    monkeypatch.setitem(
        routes.BY_PREFIX, routes.DATABASE.prefix, routes.DATABASE._replace(lookup_s=0)
    )
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", CLIENT, client_path]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with Broker(host_path, role="host") as broker:
        orders = broker.queue("orders", str, lease="1h")
        orders.put("x")
        with subprocess.Popen(command, **pipes) as client:
            try:
                assert line_of(client) == f"{client.pid} 1\n"
            finally:
                client.kill()
            assert [each.body for each in broker.queue("routes").peek()] == [route.encode()] * 2
            with orders.get(TIMEOUT_S) as again:
                assert (again.body, again.attempt) == ("x", 2)
