"""A request or response of any size arrives, or fails with an error that names its size."""

import os
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress

import msgspec
import pytest

from embedq import Broker, RetryPolicy
from embedq.broker.host import open_engine
from embedq.errors import LimitExceeded
from embedq.ipc import keys, protocol
from embedq.ipc.client import dealer
from embedq.ipc.client.engine import RemoteEngine
from embedq.ipc.database_link import _DATA_BYTES
from embedq.ipc.host import responsiveness
from embedq.ipc.host.router import TcpConfig
from embedq.ipc.host.server import Server
from embedq.ipc.rpc import method_specs
from embedq.limits import MIB, Limits
from tests.app.postgres_cluster import client_location
from tests.ipc.tcp import free_port, make_keys
from tests.platforms import needs
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.routes import DATABASE, every_connection, every_store_and_route

pytestmark = pytest.mark.slow

LOW = Limits(body_bytes=MIB, batch_bytes=MIB, batch_messages=100)
#: More than a process with the limits `LOW` accepts in one message.
LARGE = 6 * MIB
every_route = pytest.mark.parametrize("route", ["socket", "tcp", DATABASE], indirect=True)


def resize(args, _progress):
    """An RPC handler that returns as many bytes as its first argument says."""
    return msgspec.msgpack.encode(bytes(msgspec.msgpack.decode(args)[0]))


@contextmanager
def slow_link(port, bytes_per_s):
    """Yield a loopback port whose connections are forwarded at a limited rate."""

    def forward(source, target):
        with suppress(OSError):
            while data := source.recv(min(64 << 10, bytes_per_s // 20)):
                target.sendall(data)
                time.sleep(len(data) / bytes_per_s)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def accept():
        with suppress(OSError):
            while True:
                near = stack.enter_context(listener.accept()[0])
                far = stack.enter_context(socket.socket())
                far.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, bytes_per_s // 2)
                far.connect(("127.0.0.1", port))
                for pair in ((near, far), (far, near)):
                    threading.Thread(target=forward, args=pair, daemon=True).start()

    with ExitStack() as stack, socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield listener.getsockname()[1]
        with suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)


@pytest.fixture
def connect(tmp_path, route, host_path, client_path):
    """Return a function that connects to a new host, in which every RPC method is `resize`."""
    with ExitStack() as stack:

        def start(limits=LOW, bytes_per_s=None):
            path, port = host_path, free_port()
            folder = make_keys(tmp_path / "keys", "client")
            engine = open_engine(path, limits=limits)
            stack.callback(engine.close)
            tcp = TcpConfig(f"tcp://127.0.0.1:{port}", keys.host_keys(folder))
            tcp = tcp if route == "tcp" else None
            server = Server(engine, path, handlers=dict.fromkeys(method_specs(), resize), tcp=tcp)
            server.max_unsent_bytes = 20 * MIB
            server.start()
            stack.callback(server.stop)
            if route != "tcp":
                client = RemoteEngine(client_path, limits=LOW)
            else:
                if bytes_per_s:
                    port = stack.enter_context(slow_link(port, bytes_per_s))
                key = keys.client_keys(folder / "client.secret")
                client = RemoteEngine(f"tcp://127.0.0.1:{port}", keys=key, limits=LOW)
            stack.callback(client.close)
            client.open(TIMEOUT_S)
            assert client.route == route
            return client

        yield start


def call(client, method, *, sends=0, receives=0):
    args = msgspec.msgpack.encode([receives, bytes(sends)])
    result = client._connection.call(method, args, method_specs()[method].idempotent, None)
    return len(msgspec.msgpack.decode(result))


@every_route
@pytest.mark.parametrize("method", ["queues", "redrive"], ids=["idempotent", "non-idempotent"])
def test_large_result_arrives_and_large_request_is_refused(connect, method):
    client = connect()
    limit = client._connection.welcome.max_bytes
    with pytest.raises(LimitExceeded, match=rf"has 6,291,\d+ bytes.* at most {limit:,}"):
        call(client, method, sends=LARGE)
    assert call(client, method, receives=LARGE) == LARGE
    assert client.handshakes == 1


@every_route
def test_sizes_around_the_boundary_of_a_part(connect, route):
    client, part = connect(), _DATA_BYTES if route == "database" else protocol.PART_BYTES
    for boundary in (part, 2 * part):
        for size in range(boundary - 32, boundary + 2):
            assert call(client, "queues", sends=size, receives=size) == size


@pytest.mark.parametrize("route", ["tcp", DATABASE], indirect=True)
def test_concurrent_results_above_the_unsent_limit_keep_the_session(connect, route):
    client = connect(bytes_per_s=200 * MIB)
    count = 24 if route == "tcp" else 5  # a link has no socket buffers to fill first
    with ThreadPoolExecutor(count) as threads:
        sizes = threads.map(lambda _: call(client, "queues", receives=LARGE), range(count))
        assert list(sizes) == [LARGE] * count
    assert client.handshakes == 1


@pytest.mark.parametrize("route", ["tcp"])
@pytest.mark.parametrize("direction", ["sends", "receives"])
@pytest.mark.parametrize("bytes_per_s", [50_000, 8 * MIB])
def test_transfer_may_take_longer_than_the_heartbeat_timeout(
    connect, direction, bytes_per_s, monkeypatch
):
    # At the low rate, the sender's heartbeats wait behind the message in the network's buffers.
    # At the high rate, the send buffer is full for the whole transfer, but no peer is frozen.
    monkeypatch.setattr("embedq.ipc.host.responsiveness._CHECK_CONNECTION_AFTER_S", 0)
    monkeypatch.setattr("embedq.ipc.host.responsiveness._FROZEN_CLIENT_CHECKS", 2)
    size = bytes_per_s * (dealer.HEARTBEAT_MS + dealer.HEARTBEAT_TIMEOUT_MS + 2000) // 1000
    client = connect(Limits(), bytes_per_s)
    with ThreadPoolExecutor(1) as threads, closing(client):
        result = threads.submit(call, client, "queues", **{direction: size})
        wait_until(lambda: result.done() or client.handshakes > 1)
        assert client.handshakes == 1
        assert result.result() == (size if direction == "receives" else 0)


@needs("TCP_INFO")
@pytest.mark.parametrize("large", ["argument", "result"])
def test_slow_transfer_does_not_count_as_a_blocked_handler(tmp_path, large):
    bytes_per_s, timeout_s = 50_000, 1
    text = "x" * bytes_per_s * (timeout_s + responsiveness._TIMEOUT_MARGIN_S + 4)
    argument, result = (text, "") if large == "argument" else ("", text)
    port, folder = free_port(), make_keys(tmp_path / "keys", "client")
    with (
        Broker(tmp_path / "q.db", endpoint=f"tcp://127.0.0.1:{port}", keys=folder) as host,
        slow_link(port, bytes_per_s) as near,
    ):
        host.wait_until_served()
        worker = Broker(f"tcp://127.0.0.1:{near}", keys=folder / "client.secret")
        options = {"name": "render", "timeout": timeout_s, "retry": RetryPolicy(max_attempts=1)}
        worker.job(lambda _: result, **options)
        with worker:
            call = host.job(lambda _: result, **options).enqueue(argument)
            assert len(call.result(TIMEOUT_S)) == len(result)


@every_store_and_route
def test_client_with_lower_limits_than_the_host_reads_large_messages(location, route):
    body, place = bytes(LARGE), client_location(location, route)
    with Broker(location) as host, Broker(place, role="client", limits=LOW) as client:
        assert client.backend.route == route
        host.queue("scans", bytes).put_many([body] * 2)
        scans = client.queue("scans", bytes)
        assert [each.body for each in scans.peek()] == [body] * 2
        scans.get(TIMEOUT_S).reject("unreadable")
        assert [each.body for each in scans.dead.list()] == [body]


@every_connection
def test_largest_body_and_job_result_arrive_unchanged(route, host_path, client_path):
    body = os.urandom(Limits().body_bytes)
    text = body[:MIB].hex()[: MIB - 2]  # the largest result, with the quotes of JSON
    client = Broker(client_path, role="client")
    render = client.job(lambda: text, name="render")
    with Broker(host_path, role="host"), client:
        scans = client.queue("scans", bytes)
        scans.put(body)
        # pytest would take minutes to show a difference.
        is_unchanged = [scans.peek()[0].body == body]
        with scans.get(TIMEOUT_S) as delivery:
            is_unchanged.append(delivery.body == body)
        is_unchanged.append(render.enqueue().result(TIMEOUT_S) == text)
        assert is_unchanged == [True] * 3
        assert (client.backend.route, client.backend.handshakes) == (route, 1)


def test_put_above_the_limit_of_the_host_fails(route, host_path, client_path):
    with Broker(host_path, limits=LOW), Broker(client_path, role="client") as client:
        assert client.backend.route == route
        scans = client.queue("scans", bytes)
        with pytest.raises(LimitExceeded, match="the host accepts at most"):
            scans.put(bytes(LARGE))
        scans.put(b"small")
        assert [each.body for each in scans.peek()] == [b"small"]
