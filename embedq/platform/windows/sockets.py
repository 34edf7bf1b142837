"""Sockets on Windows."""

from __future__ import annotations

import errno
import os
import select
import socket
import struct
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from embedq.platform.types import Poller, PollSet, TcpTraffic

assert sys.platform == "win32"  # noqa: S101

if TYPE_CHECKING:
    import asyncio

READABLE: Final[int] = 1
WRITABLE: Final[int] = 4
#: The FD_SETSIZE of Python's `select`, which raises ValueError for more sockets.
MAX_LOOP_SOCKETS: Final[int] = 512
HAS_UNIX_SOCKETS: Final[bool] = False
REPORTS_TCP_ACKS: Final[bool] = False

_MAX_MESSAGE_BYTES: Final = 1 << 16


def _selector_loop() -> asyncio.AbstractEventLoop:
    import asyncio  # noqa: PLC0415  # slow to import

    return asyncio.SelectorEventLoop()


SELECTOR_LOOP: Final[Callable[[], asyncio.AbstractEventLoop] | None] = _selector_loop


class _SelectPoller:
    def __init__(self) -> None:
        self._events: dict[int, int] = {}

    def register(self, fd: int, events: int, /) -> None:
        self._events[fd] = events

    def unregister(self, fd: int, /) -> None:
        del self._events[fd]

    def poll(self, milliseconds: float | None = None, /) -> list[tuple[int, int]]:
        readers = [fd for fd, events in self._events.items() if events & READABLE]
        writers = [fd for fd, events in self._events.items() if events & WRITABLE]
        seconds = None if milliseconds is None or milliseconds < 0 else milliseconds / 1000
        readers, writers, failed = select.select(readers, writers, writers, seconds)
        ready = dict.fromkeys(readers, READABLE)
        for fd in (*writers, *failed):
            ready[fd] = ready.get(fd, 0) | WRITABLE
        return list(ready.items())


def new_poller() -> Poller:
    return _SelectPoller()


def new_poll_set() -> PollSet | None:
    return None


def new_packet_socket() -> socket.socket:
    raise OSError(errno.EAFNOSUPPORT, "Python has no Unix sockets on Windows")


def unix_family() -> int:
    raise OSError(errno.EAFNOSUPPORT, "Python has no Unix sockets on Windows")


def allow_rebinding(_sock: socket.socket, /) -> None:
    """Set no option, because the default already keeps other users from binding the address.

    SO_REUSEADDR would let them bind it. SO_EXCLUSIVEADDRUSE would make a restart fail until every
    connection of the previous listener has ended, which a client can delay indefinitely.
    """


def can_list_interfaces() -> bool:
    return True


def interface_address(_name: str, /) -> str | None:
    return None


def reset_at_close(sock: socket.socket, *, on: bool) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("HH", on, 0))


def readable_bytes(fd: int) -> int:
    if not select.select([fd], [], [], 0)[0]:
        return 0
    sock = socket.socket(fileno=fd)
    try:
        return len(sock.recv(1 << 20, socket.MSG_PEEK))  # Python does not expose FIONREAD
    except OSError:
        return 0
    finally:
        sock.detach()


def end_segment(_fd: int, _data: bytes, /) -> int:
    return 0


def is_disconnected(_sock: socket.socket, /) -> bool:
    return False


def unacknowledged_bytes(
    _sock: socket.socket,
    /,
    *,
    has_sent_eof: bool,  # noqa: ARG001
    has_failed: bool,  # noqa: ARG001
) -> int | None:
    return 0


def is_send_buffer_full(fd: int) -> bool:
    try:
        return not select.select([], [fd], [], 0)[1]
    except OSError:
        return False


def seconds_since_receive(_fd: int, /) -> float | None:
    return None


def tcp_traffic(_fd: int, /) -> TcpTraffic | None:
    return None


def peer_pid(_fd: int, /) -> int | None:
    return None


def send_sockets(channel: socket.socket, sockets: Sequence[socket.socket], pid: int, /) -> None:
    channel.sendall(b"+%s\n" % b" ".join(each.share(pid).hex().encode() for each in sockets))


def receive_sockets(channel: socket.socket) -> list[int] | bytes:
    message = channel.recv(_MAX_MESSAGE_BYTES)
    if not message.startswith(b"+"):
        return message
    while not message.endswith(b"\n"):
        if not (part := channel.recv(_MAX_MESSAGE_BYTES)):
            return b""
        message += part
    shared = [socket.fromshare(bytes.fromhex(each)) for each in message[1:].decode().split()]
    for each in shared:
        each.set_inheritable(False)
    return [each.detach() for each in shared]


def share_with_child(sock: socket.socket, pid: int, pipe: int, /) -> None:
    """Use WSADuplicateSocket, because not every Winsock provider accepts an inherited handle."""
    with suppress(OSError):  # the child has exited
        os.write(pipe, sock.share(pid).hex().encode() + b"\n")


def inherited_socket(_number: int, pipe: int, /) -> int:
    with open(pipe, "rb", buffering=0, closefd=False) as stream:
        return socket.fromshare(bytes.fromhex(stream.readline().decode())).detach()
