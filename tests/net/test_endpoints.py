"""Listener URLs, binding, Unix sockets and allow lists."""

from __future__ import annotations

import errno
import os
import re
import shutil
import socket
import stat
import tempfile
import threading
from contextlib import closing
from importlib.metadata import EntryPoint
from pathlib import Path
from types import SimpleNamespace

import pytest

from embedq import (
    Broker,
    InsecureListener,
    InvalidOption,
    ListenFailed,
    NotRunning,
    TransportNotFound,
)
from embedq.net import discovery, sockets
from embedq.net.config import AllowList, Endpoint, is_loopback, parse_url
from tests.conformance.transport_suite import dial, is_disconnected
from tests.net.client import Client
from tests.net.lines import LINES
from tests.platforms import MACOS, needs, windows_only, wine_lacks

LONGEST_PATH = 94 if MACOS else 98


def test_url_is_parsed_into_protocol_host_port_and_options():
    endpoint = parse_url("sspq://[::1]:8888?queue=a%20b&dead")
    assert (endpoint.transport, endpoint.host, endpoint.port) == ("sspq", "::1", 8888)
    assert endpoint.options == {"queue": "a b", "dead": ""}
    assert parse_url("sspq://").host == "127.0.0.1"
    assert parse_url("sspq://localhost").port is None


@needs("Unix sockets")
def test_unix_url_is_parsed_into_a_path():
    assert parse_url("a+unix:///run/a.sock?x=1").path == "/run/a.sock"
    assert parse_url("a://?unix=/run/a.sock").path == "/run/a.sock"


@pytest.mark.parametrize(
    "url",
    [
        "nonsense",
        "://",
        "sspq:8888",
        "sspq://h:99999",
        "sspq://h:x",
        "sspq://me@h",
        "sspq://h/path",
        "sspq://h?a=1&a=2",
        "sspq://h#x",
        "sspq+unix://h/path",
        "sspq+unix:///",
        "sspq://h:1?unix=/x",
        "sspq+unix:///a%00b",
        "sspq://a..b:0",
        f"sspq://{'a' * 300}:0",
        5,
        None,
    ],
)
def test_invalid_url_is_rejected_with_an_example(url):
    with pytest.raises(InvalidOption) as caught:
        parse_url(url)
    assert re.search(r"sspq(\+unix)?://", str(caught.value.hint))


@windows_only
@pytest.mark.parametrize(
    "url",
    ["a+unix:///run/a", "a+unix://C:/a.sock", r"a+unix://C:\a.sock", r"a://?x=1&unix=C:\a.sock"],
)
def test_unix_socket_is_rejected_on_windows(listen, url):
    with pytest.raises(InvalidOption, match="Unix sockets are not available") as caught:
        listen(url)
    assert "'a://127.0.0.1'" in caught.value.hint


def test_unknown_protocol_or_option_is_named_in_the_error(broker, listen):
    with pytest.raises(TransportNotFound, match="gopher"):
        broker.listen("gopher://127.0.0.1:0")
    with pytest.raises(InvalidOption, match="colour") as caught:
        listen(colour="red")
    assert "create" in str(caught.value.hint)
    with pytest.raises(InvalidOption, match="create"):
        listen("lines://127.0.0.1:0?create=perhaps")


@pytest.mark.parametrize(
    ("value", "error", "expected"),
    [
        ("nowhere:X", TransportNotFound, "ModuleNotFoundError"),
        ("tests.net.lines:MISSING", TransportNotFound, "AttributeError"),
        ("tests.net.lines:LinesTransport", InvalidOption, "open"),
        ("tests.net.lines:LinesWire", InvalidOption, "name, default_port, has_login"),
    ],
    ids=["module", "name", "class", "other"],
)
def test_broken_entry_point_is_reported(broker, monkeypatch, value, error, expected):
    point = EntryPoint("broken", value, "embedq.transports")
    monkeypatch.setattr(discovery, "entry_points", lambda **_: (point,))
    with pytest.raises(error, match="broken") as caught:
        broker.listen("broken://127.0.0.1:0")
    assert expected in str(caught.value)


def test_unresolvable_host_is_reported(listen, monkeypatch):
    def unknown(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    with pytest.raises(ListenFailed, match="not known") as caught:
        listen("lines://nowhere.invalid:0", insecure=True)
    assert "address of this machine" in str(caught.value.hint)


def test_address_in_use_is_reported(listen):
    listener = listen()
    with pytest.raises(ListenFailed) as caught:
        listen(listener.url)
    assert caught.value.__cause__.errno == errno.EADDRINUSE


def test_port_is_free_while_the_previous_connections_are_closing(listen):
    listener = listen()
    url, client = listener.url, Client(listener)
    client.put(b"x")
    listener.close()
    with closing(client), closing(Client(listen(url))) as second:
        second.put(b"y")


def test_bind_timeout_leaves_the_address_unbound(listen, monkeypatch):
    network, free = listen().inner._network, threading.Event()
    bound: list[Endpoint] = []
    bind = sockets.bind

    def recording(endpoint: Endpoint, port: int) -> list[socket.socket]:
        bound.append(endpoint)
        return bind(endpoint, port)

    monkeypatch.setattr(sockets, "bind", recording)
    monkeypatch.setattr("embedq.net.listener._BIND_TIMEOUT_S", 0.05)
    network.post(lambda: free.wait(60))
    with pytest.raises(ListenFailed, match=r"127\.0\.0\.1:0.*0\.05"):
        listen()
    free.set()
    monkeypatch.undo()
    Client(listen()).close()
    assert not bound


def test_one_failed_bind_stops_all_listeners(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        broker = Broker(tmp_path / "q.db")
        free = broker.listen("lines://127.0.0.1:0", transport=LINES)
        url = f"lines://127.0.0.1:{taken.getsockname()[1]}"
        in_use = broker.listen(url, transport=LINES)
        with pytest.raises(ListenFailed) as caught:
            broker.start()
        assert caught.value.__cause__.errno == errno.EADDRINUSE
        later = broker.listen("lines://127.0.0.1:0", transport=LINES)
        for listener in (free, in_use, later):
            with pytest.raises(NotRunning):
                _ = listener.address
    broker.start()
    assert len({listener.address for listener in (free, in_use, later)}) == 3
    broker.stop()


def test_non_loopback_listener_requires_authentication(listen, loopback_only):
    for url in ("lines://0.0.0.0:0", "lines://[::]:0", "lines://some.host:1"):
        with pytest.raises(InsecureListener):
            listen(url)
    client = Client(listen("lines://0.0.0.0:0", insecure=True))
    client.put(b"x")
    client.close()


def test_is_loopback():
    assert all(map(is_loopback, ["127.0.0.1", "127.9.9.9", "::1", "localhost"]))
    assert not any(map(is_loopback, ["0.0.0.0", "::", "10.0.0.1", "example.org", ""]))


# ------------------------------------------------------------------------------ allow-lists


def test_addresses_and_networks_are_allowed():
    allowed = AllowList(["10.0.0.0/8", "::1", "192.168.1.7"])
    assert all(map(allowed.has, ["10.1.2.3", "::1", "192.168.1.7", "::ffff:10.0.0.1", ""]))
    assert not any(map(allowed.has, ["11.0.0.1", "192.168.1.8", "::2", "?", "fe80::1%eth0"]))
    with pytest.raises(InvalidOption, match=r"10\.0\.0\.1/8"):
        AllowList(["10.0.0.1/8"])


def test_address_outside_the_allow_list_is_refused(listen):
    listener = listen(allow=["10.0.0.0/8"])
    with dial(listener) as sock:
        assert is_disconnected(sock)
    assert listener.stats.refused == {"address": 1}


# ----------------------------------------------------------------------------- Unix sockets


@needs("Unix sockets")
def test_unix_socket_is_private_and_removed_on_close(listen, tmp_path):
    path = tmp_path / "a.sock"
    listener = listen(f"lines+unix://{path}")
    assert listener.address == str(path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    client = Client(listener)
    client.put(b"x")
    client.close()
    listener.close()
    assert not path.exists()


@needs("Unix sockets")
def test_only_a_stale_unix_socket_is_replaced(listen, tmp_path):
    path = tmp_path / "a.sock"
    dead = socket.socket(socket.AF_UNIX)
    dead.bind(str(path))
    dead.close()
    listener = listen(f"lines+unix://{path}")
    with pytest.raises(ListenFailed):
        listen(f"lines+unix://{path}")
    client = Client(listener)
    client.put(b"x")
    client.close()
    (tmp_path / "file").write_text("mine")
    with pytest.raises(ListenFailed):
        listen(f"lines+unix://{tmp_path}/file")
    with pytest.raises(ListenFailed, match=f"{LONGEST_PATH} bytes"):
        listen(f"lines+unix://{tmp_path}/{'x' * 120}")


@needs("Unix sockets")
def test_close_keeps_a_socket_file_that_was_replaced(listen, tmp_path):
    path = tmp_path / "a.sock"
    listener = listen(f"lines+unix://{path}")
    path.unlink()
    with socket.socket(socket.AF_UNIX) as successor:
        successor.bind(str(path))
        listener.close()
        assert path.exists()


# ----------------------------------------------------------------------------- with a broker


def test_a_listener_runs_while_its_broker_does(tmp_path):
    broker = Broker(tmp_path / "again.db")
    listener = broker.listen("lines://127.0.0.1:0", transport=LINES)
    with pytest.raises(NotRunning):
        _ = listener.address
    for _ in range(2):
        with broker:
            client = Client(listener)
            client.put(b"x")
        assert is_disconnected(client.socket)
        client.close()
    with Broker(tmp_path / "again.db") as other:
        assert other.queue("q").stats().stored == 2


def test_client_process_can_listen(broker, path):
    with Broker(path, role="client") as second:
        client = Client(second.listen("lines://127.0.0.1:0", transport=LINES))
        client.put(b"through both")
        assert client.get() == b"through both"
        client.settle()
        client.close()
    assert broker.queue("q").stats().stored == 0


@needs("Unix sockets")
def test_overlong_socket_path_is_rejected(listen, tmp_path):
    folder = tmp_path / ("d" * 50) / ("e" * 50)
    folder.mkdir(parents=True)
    with pytest.raises(ListenFailed, match=f"{LONGEST_PATH} bytes") as caught:
        listen(f"lines+unix://{folder}/s")
    assert "shorter" in caught.value.hint
    assert list(folder.iterdir()) == []


@needs("Unix sockets")
def test_longest_socket_path_works(listen, monkeypatch, tmp_path):
    short = Path(tempfile.mkdtemp(dir="/tmp"))
    # Use the largest Linux pid in this module only: pyzmq takes a changed pid for a fork.
    patched_os = SimpleNamespace(**vars(os) | {"getpid": lambda: 4_194_303})
    monkeypatch.setattr("embedq.net.sockets.os", patched_os)
    try:
        path = str(short / "s").ljust(LONGEST_PATH, "s")
        with dial(listen(f"lines+unix://{path}")) as sock:
            sock.sendall(b"PUT q x\n")
            assert sock.recv(6) == b"STORED"
    finally:
        shutil.rmtree(short)


def addrinfo(address: str, *more: str) -> list[tuple[object, ...]]:
    return [
        (socket.AF_INET6 if ":" in each else socket.AF_INET, socket.SOCK_STREAM, 6, "", (each, 0))
        for each in (address, *more)
    ]


def test_unavailable_address_is_skipped_if_another_works(monkeypatch):
    found = addrinfo("127.0.0.2", "127.0.0.1")
    real = sockets._bind_one

    def bind_one(family, kind, protocol, address, **options):
        if address[0] == "127.0.0.2":
            raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
        return real(family, kind, protocol, address, **options)

    monkeypatch.setattr(sockets, "_bind_one", bind_one)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    (sock,) = sockets.bind(parse_url("lines://localhost:0"), 0)
    assert sock.getsockname()[0] == "127.0.0.1"
    sock.close()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found[:1])
    with pytest.raises(OSError, match=f"Errno {errno.EADDRNOTAVAIL}"):
        sockets.bind(parse_url("lines://localhost:0"), 0)


def test_port_zero_picks_one_port_for_all_addresses(monkeypatch):
    found = addrinfo("127.0.0.1", "::1" if MACOS else "127.0.0.2")
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    real = sockets._bind_one
    taken: list[int] = []

    def bind_one(family, kind, protocol, address, **options):
        if address[1] and len(taken) < 3:
            taken.append(address[1])
            raise OSError(errno.EADDRINUSE, "taken")
        return real(family, kind, protocol, address, **options)

    monkeypatch.setattr(sockets, "_bind_one", bind_one)
    first, second = sockets.bind(parse_url("lines://localhost:0"), 0)
    assert len(taken) == 3
    assert first.getsockname()[1] == second.getsockname()[1]
    first.close()
    second.close()


def test_keepalive_option_that_the_system_lacks_is_skipped(listen, monkeypatch):
    monkeypatch.setattr(socket, "TCP_KEEPCNT", 9999, raising=False)
    with closing(Client(listen())) as client:
        client.put(b"x")


@wine_lacks("TCP_KEEPIDLE")
def test_connections_inherit_tcp_keepalive():
    (sock,) = sockets.bind(parse_url("lines://127.0.0.1:0"), 0)
    with sock, socket.create_connection(sock.getsockname()):
        accepted, _ = sock.accept()
        with accepted:
            assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            if hasattr(socket, "TCP_KEEPIDLE"):
                assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 60


def test_close_is_idempotent_and_thread_safe(broker, listen):
    listener = listen()
    client = Client(listener)
    client.put(b"x")
    threads = [threading.Thread(target=listener.close) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert is_disconnected(client.socket)
    listener.close()
    broker.stop()
    listener.close()
    client.close()
