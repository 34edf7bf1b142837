"""The host's ROUTER socket and ZAP authenticator."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import zmq

from embedq.clock import VirtualClock
from embedq.ipc import keys
from embedq.ipc.host.router import (
    ALLOWED,
    DOMAIN,
    INTERNAL_ERROR,
    REFUSED,
    REMOTE,
    RouterSocket,
    ZapAuthenticator,
    _create_socket,
)
from embedq.platform.sockets import READABLE, SELECTOR_LOOP, new_poller
from tests.ipc.peer import connect
from tests.ipc.tcp import make_keys
from tests.platforms import needs

LARGE = bytes(1 << 20)


@contextmanager
def opened(read: Any) -> Iterator[RouterSocket]:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    socket = _create_socket(context, 64 << 20)
    router = RouterSocket(REMOTE, socket, socket.get_monitor_socket())
    router.open("tcp://127.0.0.1:0", read, lambda router: list(router.monitor_events()))
    try:
        yield router
    finally:
        router.close()
        context.term()


@contextmanager
def dealer(endpoint: str) -> Iterator[zmq.Socket[bytes]]:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    with context.socket(zmq.DEALER) as socket:
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.RCVHWM, 1)
        connect(socket, endpoint)
        yield socket
    context.term()


async def filled(router: RouterSocket, address: bytes) -> None:
    """Send to a client that is not reading until its queue stays full."""
    refused = 0
    while refused < 10:
        refused = 0 if router.send(address, LARGE) else refused + 1
        await asyncio.sleep(0.01)


def is_signalled(router: RouterSocket) -> bool:
    """Wait for the descriptor to signal input, without running the event loop."""
    poll = new_poller()
    poll.register(router._socket.fileno(), READABLE)
    return bool(poll.poll(20_000))


def test_failed_send_does_not_lose_the_read_wakeup() -> None:
    async def main() -> None:
        received: asyncio.Queue[tuple[bytes, bytes]] = asyncio.Queue()

        def read(router: RouterSocket) -> None:
            while (found := router.receive()) is not None:
                address, (body,) = found
                received.put_nowait((address, body.bytes))

        with (
            opened(read) as router,
            dealer(router.endpoint) as slow,
            dealer(router.endpoint) as other,
        ):
            slow.send(b"slow")
            address, _ = await asyncio.wait_for(received.get(), 20)
            other.send(b"first")
            await asyncio.wait_for(received.get(), 20)
            await filled(router, address)
            other.send(b"second")
            assert is_signalled(router)
            assert not router.send(address, LARGE)  # consumes the edge trigger
            assert (await asyncio.wait_for(received.get(), 20))[1] == b"second"

    with asyncio.Runner(loop_factory=SELECTOR_LOOP) as runner:
        runner.run(main())


Reports = list[tuple[str, str, int]]


class ZapSetup:
    def __init__(self, folder: Path) -> None:
        self.folder = make_keys(folder, "ada")
        self.key = keys.client_keys(self.folder).pair.public
        self.reports: Reports = []
        self.clock = VirtualClock()
        self.authenticator = ZapAuthenticator(
            self.folder / "clients",
            lambda address, why, count: self.reports.append((address, why, count)),
            self.clock.monotonic,
        )

    def request(self, key: bytes, **other: bytes) -> tuple[bytes, bytes]:
        """Return the ZAP status and user ID."""
        fields = {"version": b"1.0", "domain": DOMAIN, "mechanism": b"CURVE"} | other
        body = [
            fields["version"],
            b"7",
            fields["domain"],
            b"10.0.0.9",
            b"",
            fields["mechanism"],
            key,
        ]
        response = self.authenticator.reply([b"\0route", b"", *body])
        assert response[:4] == [b"\0route", b"", b"1.0", b"7"]
        return response[4], response[6]


@pytest.fixture
def zap(tmp_path: Path) -> ZapSetup:
    return ZapSetup(tmp_path / "keys")


def test_allowed_key_is_accepted_under_its_name(zap: ZapSetup) -> None:
    assert zap.request(zap.key) == (ALLOWED, b"ada")
    assert (zap.reports, zap.authenticator.refused) == ([], 0)


def test_key_folder_is_read_on_every_request(zap: ZapSetup) -> None:
    other = bytes(32)
    assert zap.request(other)[0] == REFUSED
    keys.allow(zap.folder, "bob", other)
    assert zap.request(other) == (ALLOWED, b"bob")
    (zap.folder / "clients" / "bob.public").unlink()
    assert zap.request(other)[0] == REFUSED


@pytest.mark.parametrize(
    "other", [{"mechanism": b"NULL"}, {"mechanism": b"PLAIN"}, {"domain": b""}, {"version": b"2"}]
)
def test_other_mechanisms_domains_and_versions_are_refused(
    zap: ZapSetup, other: dict[str, bytes]
) -> None:
    assert zap.request(zap.key, **other)[0] == REFUSED
    assert zap.authenticator.reply([b"r", b"", b"1.0"])[4] == REFUSED


@needs("permission bits")
def test_world_writable_key_folder_refuses_all_clients(zap: ZapSetup) -> None:
    (zap.folder / "clients").chmod(0o777)
    assert zap.request(zap.key)[0] == INTERNAL_ERROR
    assert "0777" in zap.reports[0][1]


@needs("permission bits")
def test_key_folder_errors_are_rate_limited_in_the_log(
    zap: ZapSetup, caplog: pytest.LogCaptureFixture
) -> None:
    (zap.folder / "clients").chmod(0o777)
    for _ in range(5):
        zap.request(zap.key)
    zap.clock.advance(1.5)
    zap.request(zap.key)
    assert [each.levelname for each in caplog.records] == ["ERROR"] * 2
    assert len(zap.reports) == 2


def test_refusals_are_counted_and_reported_once_per_second(zap: ZapSetup) -> None:
    for _ in range(5):
        zap.request(bytes(32))
    assert [(address, count) for address, _, count in zap.reports] == [("10.0.0.9", 1)]
    assert bytes(32).hex() in zap.reports[0][1]
    zap.clock.advance(1.5)
    zap.request(bytes(32))
    assert [count for _, _, count in zap.reports] == [1, 5]
    assert zap.authenticator.refused == 6
