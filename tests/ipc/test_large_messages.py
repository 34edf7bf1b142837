"""A request or response of any size arrives, or fails with an error that names its size."""

import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import msgspec
import pytest

from embedq import Broker
from embedq.broker.host import open_engine
from embedq.errors import LimitExceeded
from embedq.ipc import keys, protocol
from embedq.ipc.client import dealer
from embedq.ipc.client.engine import RemoteEngine
from embedq.ipc.host.router import TcpConfig
from embedq.ipc.host.server import Server
from embedq.ipc.rpc import method_specs
from embedq.limits import MIB, Limits
from tests.ipc.tcp import free_port, make_keys
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow

LOW = Limits(body_bytes=MIB, batch_bytes=MIB)
#: More than a process with the limits `LOW` accepts in one message.
LARGE = 6 * MIB
every_route = pytest.mark.parametrize("route", ["local", "tcp"])


def resize(args, _progress):
    """An RPC handler that returns as many bytes as its first argument says."""
    return msgspec.msgpack.encode(bytes(msgspec.msgpack.decode(args)[0]))


@contextmanager
def slow_link(port, bytes_per_s):
    """Yield a loopback port whose connections are forwarded at a limited rate."""

    def forward(source, target):
        with suppress(OSError):
            while data := source.recv(64 << 10):
                target.sendall(data)
                time.sleep(len(data) / bytes_per_s)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def accept():
        with suppress(OSError):
            while True:
                near = stack.enter_context(listener.accept()[0])
                far = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
                for pair in ((near, far), (far, near)):
                    threading.Thread(target=forward, args=pair, daemon=True).start()

    with ExitStack() as stack, socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield listener.getsockname()[1]
        with suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)


@pytest.fixture
def connect(tmp_path):
    """Return a function that connects to a new host, in which every RPC method is `resize`."""
    with ExitStack() as stack:

        def start(route, limits=LOW, bytes_per_s=None):
            path, port = tmp_path / "q.db", free_port()
            folder = make_keys(tmp_path / "keys", "client")
            engine = open_engine(path, limits=limits)
            stack.callback(engine.close)
            tcp = TcpConfig(f"tcp://127.0.0.1:{port}", keys.host_keys(folder))
            server = Server(engine, path, handlers=dict.fromkeys(method_specs(), resize), tcp=tcp)
            server.max_unsent_bytes = 20 * MIB
            server.start()
            stack.callback(server.stop)
            if bytes_per_s:
                port = stack.enter_context(slow_link(port, bytes_per_s))
            if route == "local":
                client = RemoteEngine(path, limits=LOW)
            else:
                key = keys.client_keys(folder / "client.secret")
                client = RemoteEngine(f"tcp://127.0.0.1:{port}", keys=key, limits=LOW)
            stack.callback(client.close)
            client.open(TIMEOUT_S)
            return client

        yield start


def call(client, method, *, sends=0, receives=0):
    args = msgspec.msgpack.encode([receives, bytes(sends)])
    result = client._invoke(method, args, method_specs()[method].idempotent, None)
    return len(msgspec.msgpack.decode(result))


@every_route
@pytest.mark.parametrize("method", ["queues", "redrive"], ids=["idempotent", "non-idempotent"])
def test_large_result_arrives_and_large_request_is_refused(connect, route, method):
    client = connect(route)
    with pytest.raises(LimitExceeded, match=r"has 6,291,\d+ bytes.* at most 5,242,880"):
        call(client, method, sends=LARGE)
    assert call(client, method, receives=LARGE) == LARGE
    assert client.handshakes == 1


@every_route
def test_sizes_around_the_boundary_of_a_part(connect, route):
    client = connect(route)
    for boundary in (protocol.PART_BYTES, 2 * protocol.PART_BYTES):
        for size in range(boundary - 32, boundary + 2):
            assert call(client, "queues", sends=size, receives=size) == size


def test_concurrent_results_above_the_unsent_limit_keep_the_session(connect):
    client = connect("tcp", bytes_per_s=200 * MIB)
    with ThreadPoolExecutor(24) as threads:
        sizes = threads.map(lambda _: call(client, "queues", receives=LARGE), range(24))
        assert list(sizes) == [LARGE] * 24
    assert client.handshakes == 1


@pytest.mark.parametrize("direction", ["receives", "sends"])
def test_transfer_may_take_longer_than_the_heartbeat_timeout(connect, direction):
    bytes_per_s = 8 * MIB
    size = bytes_per_s * (dealer.HEARTBEAT_MS + dealer.HEARTBEAT_TIMEOUT_MS + 1000) // 1000
    client = connect("tcp", Limits(), bytes_per_s)
    assert call(client, "queues", **{direction: size}) == (size if direction == "receives" else 0)
    assert client.handshakes == 1


def test_client_with_lower_limits_than_the_host_reads_large_messages(location):
    body = bytes(LARGE)
    with Broker(location) as host, Broker(location, role="client", limits=LOW) as client:
        host.queue("scans", bytes).put_many([body] * 2)
        scans = client.queue("scans", bytes)
        assert [each.body for each in scans.peek()] == [body] * 2
        scans.get(TIMEOUT_S).reject("unreadable")
        assert [each.body for each in scans.dead.list()] == [body]


def test_put_above_the_limit_of_the_host_fails(tmp_path):
    path = tmp_path / "q.db"
    with Broker(path, limits=LOW), Broker(path, role="client") as client:
        scans = client.queue("scans", bytes)
        with pytest.raises(LimitExceeded, match="the host accepts at most"):
            scans.put(bytes(LARGE))
        scans.put(b"small")
        assert [each.body for each in scans.peek()] == [b"small"]
