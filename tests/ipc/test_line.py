"""The client's DEALER socket."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from embedq.ipc import protocol
from embedq.ipc.client.dealer import DealerSocket
from tests.ipc.scripted import ScriptedHost, hello, until

Wake = tuple[socket.socket, socket.socket]


@pytest.fixture
def wake() -> Iterator[Wake]:
    ends = socket.socketpair()
    yield ends
    for end in ends:
        end.close()


def gone(line: DealerSocket) -> bool:
    line.poll(0.05)
    return line.disconnected


def test_send_and_receive(tmp_path: Path, wake: Wake) -> None:
    with ScriptedHost(tmp_path) as host, DealerSocket(host.endpoint, 1 << 20, wake[1]) as line:
        line.send(protocol.encode([hello()]))
        host.welcome()
        while not (messages := line.receive_all()):
            assert line.poll(10) is False
        (data,) = messages
        assert isinstance(protocol.decode_responses(data)[0], protocol.Welcome)
        assert line.receive_all() == []


def test_wakeup_ends_the_poll(tmp_path: Path, wake: Wake) -> None:
    with ScriptedHost(tmp_path) as host, DealerSocket(host.endpoint, 1 << 20, wake[1]) as line:
        assert line.poll(0.01) is False
        wake[0].send(b"\0")
        assert line.poll(10) is True


def test_host_exit_is_detected(tmp_path: Path, wake: Wake) -> None:
    with ScriptedHost(tmp_path) as host, DealerSocket(host.endpoint, 1 << 20, wake[1]) as line:
        line.send(protocol.encode([hello()]))
        host.welcome()
        assert not gone(line)
        host.end()
        until(lambda: gone(line))


def test_missing_socket_is_detected(tmp_path: Path, wake: Wake) -> None:
    with DealerSocket(f"ipc://{tmp_path}/nobody", 1 << 20, wake[1]) as line:
        until(lambda: gone(line))


def test_oversized_message_closes_the_connection(tmp_path: Path, wake: Wake) -> None:
    with ScriptedHost(tmp_path) as host, DealerSocket(host.endpoint, 1_000, wake[1]) as line:
        line.send(protocol.encode([hello()]))
        host.get(protocol.Hello)
        host.raw(bytes(2_000))
        until(lambda: gone(line))
        assert line.receive_all() == []


def test_send_detects_a_disconnect_without_blocking(tmp_path: Path, wake: Wake) -> None:
    with ScriptedHost(tmp_path) as host, DealerSocket(host.endpoint, 1 << 20, wake[1]) as line:
        line.send(protocol.encode([hello()]))
        host.welcome()
        assert line.can_send
        host.end()

        def sent() -> bool:
            line.send(b"lost with the host")
            return line.disconnected

        until(sent)


def test_send_to_a_missing_host_does_not_block(tmp_path: Path, wake: Wake) -> None:
    with DealerSocket(f"ipc://{tmp_path}/nobody", 1 << 20, wake[1]) as line:
        until(lambda: line._monitor.poll(0))
        line.send(protocol.encode([hello()]))
        until(lambda: gone(line))
