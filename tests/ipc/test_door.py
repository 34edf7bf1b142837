"""The host's ROUTER socket and ZAP authenticator."""

from __future__ import annotations

import asyncio
import select
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import zmq

from embedq.ipc.host.router import RouterSocket, local_router

LARGE = bytes(1 << 20)


@contextmanager
def opened(endpoint: str, read: Any) -> Iterator[RouterSocket]:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    door = local_router(context, 64 << 20)
    door.open(endpoint, read, lambda door: list(door.monitor_events()))
    try:
        yield door
    finally:
        door.close()
        context.term()


@contextmanager
def dealer(endpoint: str) -> Iterator[zmq.Socket[bytes]]:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    with context.socket(zmq.DEALER) as socket:
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.RCVHWM, 1)
        socket.connect(endpoint)
        yield socket
    context.term()


async def filled(door: RouterSocket, address: bytes) -> None:
    """Send to a client that is not reading until its queue stays full."""
    refused = 0
    while refused < 10:
        refused = 0 if door.send(address, LARGE) else refused + 1
        await asyncio.sleep(0.01)


def is_signalled(door: RouterSocket) -> bool:
    """Wait for the descriptor to signal input, without running the event loop."""
    poll = select.poll()
    poll.register(door._socket.fileno(), select.POLLIN)
    return bool(poll.poll(20_000))


def test_failed_send_does_not_lose_the_read_wakeup(tmp_path: Path) -> None:
    endpoint = f"ipc://{tmp_path / 's'}"

    async def scene() -> None:
        came: asyncio.Queue[tuple[bytes, bytes]] = asyncio.Queue()

        def read(door: RouterSocket) -> None:
            while (found := door.receive()) is not None:
                address, (body,) = found
                came.put_nowait((address, body.bytes))

        with opened(endpoint, read) as door, dealer(endpoint) as slow, dealer(endpoint) as other:
            slow.send(b"slow")
            address, _ = await asyncio.wait_for(came.get(), 20)
            other.send(b"first")
            await asyncio.wait_for(came.get(), 20)
            await filled(door, address)
            other.send(b"second")
            assert is_signalled(door)
            assert not door.send(address, LARGE)  # consumes the edge trigger
            assert (await asyncio.wait_for(came.get(), 20))[1] == b"second"

    asyncio.run(scene())
