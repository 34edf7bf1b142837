"""The host's own handling of connections to its Unix socket."""

import errno
from contextlib import suppress

import pytest

from embedq.ipc import zmtp
from embedq.ipc.host import unix_router
from embedq.ipc.runtime_dir import socket_of
from embedq.platform.endpoint import connect
from tests.platforms import needs
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.routes import socket_only

pytestmark = [needs("Unix sockets"), socket_only]

GREETING = zmtp.HANDSHAKE[:64]
#: A ping whose time to live is a tenth of a second.
LAST_PING = zmtp.header(7, zmtp.COMMAND) + b"\x04PING\0\x01"


def output_until_closed(host, data):
    output = b""
    with connect(socket_of(host.server.endpoint), TIMEOUT_S) as connection:
        connection.sendall(data)
        with suppress(ConnectionResetError):
            while received := connection.recv(1 << 10):
                output += received
    return output.removeprefix(zmtp.HANDSHAKE)


@pytest.mark.slow
@pytest.mark.usefixtures("without_heartbeats")
def test_client_is_disconnected_when_its_heartbeat_expires(unstarted):
    unstarted.start()
    assert output_until_closed(unstarted, GREETING + LAST_PING) == zmtp.PONG
    wait_until(lambda: unstarted.server.stats.connections == 0)


@pytest.mark.slow
def test_client_without_heartbeats_must_answer_those_of_the_host(unstarted, monkeypatch):
    monkeypatch.setattr("embedq.ipc.host.router._HEARTBEAT_MS", 100)
    monkeypatch.setattr("embedq.ipc.host.router._HEARTBEAT_TIMEOUT_MS", 100)
    unstarted.start()
    with connect(socket_of(unstarted.server.endpoint), TIMEOUT_S) as connection:
        assert connection.makefile("rb").read() == zmtp.HANDSHAKE + zmtp.PING


@pytest.mark.usefixtures("without_heartbeats")
@pytest.mark.parametrize("data", [b"GET " * 16, GREETING + zmtp.header(1 << 40)], ids=len)
def test_invalid_input_closes_only_its_connection(unstarted, data):
    unstarted.start()
    peer = unstarted.peer()
    assert output_until_closed(unstarted, data) == b""
    peer.put(unstarted.queue_id, b"unaffected")


@pytest.mark.slow
def test_failed_accept_is_repeated_once_per_tick(unstarted, monkeypatch, caplog):
    events = []
    tick = unix_router.UnixRouter._tick

    def fail(_count):
        events.append("accept")
        raise OSError(errno.EMFILE, "no descriptor is free")

    def record_tick(router):
        events.append("tick")
        tick(router)

    monkeypatch.setattr(unix_router.UnixRouter, "_tick", record_tick)
    unstarted.start()
    with monkeypatch.context() as exhausted:
        exhausted.setattr(unix_router.descriptors, "check", fail)
        peer = unstarted.peer(hello=False)
        wait_until(lambda: events.count("accept") >= 3)
    peer.hello()
    assert events.count("accept") <= events.count("tick") + 1
    assert [each.levelname for each in caplog.records if each.name == "embedq.ipc"] == ["WARNING"]
