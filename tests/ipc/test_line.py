"""One socket to one host: who wakes it, and how the end of the host shows."""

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


def test_messages_go_to_and_fro(tmp_path: Path, wake: Wake) -> None:
    with ScriptedHost(tmp_path) as host, DealerSocket(host.endpoint, 1 << 20, wake[1]) as line:
        line.send(protocol.encode([hello()]))
        host.welcome()
        while not (messages := line.receive_all()):
            assert line.poll(10) is False
        (data,) = messages
        assert isinstance(protocol.decode_responses(data)[0], protocol.Welcome)
        assert line.receive_all() == []


def test_who_wants_to_send_wakes_it(tmp_path: Path, wake: Wake) -> None:
    with ScriptedHost(tmp_path) as host, DealerSocket(host.endpoint, 1 << 20, wake[1]) as line:
        assert line.poll(0.01) is False
        wake[0].send(b"\0")
        assert line.poll(10) is True


def test_the_end_of_the_host_shows(tmp_path: Path, wake: Wake) -> None:
    with ScriptedHost(tmp_path) as host, DealerSocket(host.endpoint, 1 << 20, wake[1]) as line:
        line.send(protocol.encode([hello()]))
        host.welcome()
        assert not gone(line)
        host.end()
        until(lambda: gone(line))


def test_an_address_where_nobody_is_shows_at_once(tmp_path: Path, wake: Wake) -> None:
    with DealerSocket(f"ipc://{tmp_path}/nobody", 1 << 20, wake[1]) as line:
        until(lambda: gone(line))


def test_a_message_that_is_too_large_ends_the_connection(tmp_path: Path, wake: Wake) -> None:
    with ScriptedHost(tmp_path) as host, DealerSocket(host.endpoint, 1_000, wake[1]) as line:
        line.send(protocol.encode([hello()]))
        host.get(protocol.Hello)
        host.raw(bytes(2_000))
        until(lambda: gone(line))
        assert line.receive_all() == []


def test_a_host_that_ends_between_the_look_and_the_message_keeps_nobody(
    tmp_path: Path, wake: Wake
) -> None:
    with ScriptedHost(tmp_path) as host, DealerSocket(host.endpoint, 1 << 20, wake[1]) as line:
        line.send(protocol.encode([hello()]))
        host.welcome()
        assert line.can_send
        host.end()

        def sent() -> bool:
            line.send(b"lost with the host")  # nobody has asked the monitor: it must find out
            return line.disconnected

        until(sent)


def test_a_greeting_to_a_host_that_is_gone_keeps_nobody(tmp_path: Path, wake: Wake) -> None:
    with DealerSocket(f"ipc://{tmp_path}/nobody", 1 << 20, wake[1]) as line:
        until(lambda: line._monitor.poll(0))
        line.send(protocol.encode([hello()]))
        until(lambda: gone(line))
