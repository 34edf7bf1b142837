"""The client's DEALER socket."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from embedq.ipc import protocol
from embedq.ipc.client.dealer import DealerSocket
from tests.ipc.scripted import ScriptedHost, hello
from tests.polling import wait_until

SocketPair = tuple[socket.socket, socket.socket]


@pytest.fixture
def wakeup() -> Iterator[SocketPair]:
    ends = socket.socketpair()
    yield ends
    for end in ends:
        end.close()


def disconnected(dealer: DealerSocket) -> bool:
    dealer.poll(0.05)
    return dealer.disconnected


def test_send_and_receive(tmp_path: Path, wakeup: SocketPair) -> None:
    with ScriptedHost(tmp_path) as host, DealerSocket(host.endpoint, wakeup[1]) as dealer:
        dealer.send(protocol.encode([hello()]))
        host.welcome()
        while not (messages := dealer.receive_all()):
            assert dealer.poll(10) is False
        (data,) = messages
        assert isinstance(protocol.decode_responses(data)[0], protocol.Welcome)
        assert dealer.receive_all() == []


def test_wakeup_ends_the_poll(tmp_path: Path, wakeup: SocketPair) -> None:
    with ScriptedHost(tmp_path) as host, DealerSocket(host.endpoint, wakeup[1]) as dealer:
        assert dealer.poll(0.01) is False
        wakeup[0].send(b"\0")
        assert dealer.poll(10) is True


def test_host_exit_is_detected(tmp_path: Path, wakeup: SocketPair) -> None:
    with ScriptedHost(tmp_path) as host, DealerSocket(host.endpoint, wakeup[1]) as dealer:
        dealer.send(protocol.encode([hello()]))
        host.welcome()
        assert not disconnected(dealer)
        host.end()
        wait_until(lambda: disconnected(dealer))


def test_missing_socket_is_detected(tmp_path: Path, wakeup: SocketPair) -> None:
    with DealerSocket(f"ipc://{tmp_path}/nobody", wakeup[1]) as dealer:
        wait_until(lambda: disconnected(dealer))


def test_send_detects_a_disconnect_without_blocking(tmp_path: Path, wakeup: SocketPair) -> None:
    with ScriptedHost(tmp_path) as host, DealerSocket(host.endpoint, wakeup[1]) as dealer:
        dealer.send(protocol.encode([hello()]))
        host.welcome()
        assert dealer.can_send
        host.end()

        def sent() -> bool:
            dealer.send(b"lost with the host")
            return dealer.disconnected

        wait_until(sent)


def test_send_to_a_missing_host_does_not_block(tmp_path: Path, wakeup: SocketPair) -> None:
    with DealerSocket(f"ipc://{tmp_path}/nobody", wakeup[1]) as dealer:
        wait_until(lambda: dealer.disconnected or dealer._monitor.poll(0))
        dealer.send(protocol.encode([hello()]))
        wait_until(lambda: disconnected(dealer))
