"""Sockets on Linux and macOS."""

from __future__ import annotations

import errno
import os
import select
import socket
import struct
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from embedq.platform.standard_descriptors import reserve_standard_descriptors
from embedq.platform.types import Poller, PollSet, TcpTraffic

assert sys.platform != "win32"  # noqa: S101

if TYPE_CHECKING:
    import asyncio

#: The events of a `Poller` and of a `PollSet`.
READABLE: Final[int] = select.POLLIN
WRITABLE: Final[int] = select.POLLOUT
#: The `loop_factory` of an event loop that supports `add_reader`.
SELECTOR_LOOP: Final[Callable[[], asyncio.AbstractEventLoop] | None] = None
#: The number of sockets that such a loop can wait for.
MAX_LOOP_SOCKETS: Final[int] = sys.maxsize
HAS_UNIX_SOCKETS: Final[bool] = True
#: Whether `unacknowledged_bytes` can read the send queue of a TCP socket.
REPORTS_TCP_ACKS: Final[bool] = sys.platform in {"linux", "darwin"}

#: Linux `struct ucred`: pid, uid, gid.
_CREDENTIALS: Final = struct.Struct("3i")
#: Linux `struct tcp_info`, up to `tcpi_last_data_recv` in milliseconds.
_TCP_INFO: Final = struct.Struct("52xI")
#: Its fields `tcpi_bytes_acked`, `tcpi_bytes_received` and `tcpi_notsent_bytes`.
_TCP_TRAFFIC: Final = struct.Struct("120xQQ8xI")
_MAX_MESSAGE_BYTES: Final = 1 << 16
_MAX_SOCKETS: Final = 64
#: Linux `struct ifreq` with a `sockaddr_in`: the name of an interface, and its IPv4 address.
_INTERFACE_REQUEST: Final = struct.Struct("16s4x4s16x")
_SIOCGIFADDR: Final = 0x8915
#: The macOS socket option for the number of bytes in the send buffer.
_SO_NWRITE: Final = 0x1024


def new_poller() -> Poller:
    """Return a poller that gevent can patch, and that accepts descriptors above 1023."""
    return select.poll()


def new_poll_set() -> PollSet | None:
    """Return a set of sockets that can be polled, or None if the platform has no epoll."""
    return select.epoll(1) if hasattr(select, "epoll") else None


def new_packet_socket() -> socket.socket:
    """Return a non-blocking Unix socket that keeps the boundaries of packets.

    Raises OSError wherever `new_poll_set` returns None, which includes gevent.
    """
    if not hasattr(select, "epoll"):
        raise OSError(errno.EPROTONOSUPPORT, "packet sockets need Linux, without gevent")
    reserve_standard_descriptors()
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    sock.setblocking(False)
    return sock


def unix_family() -> int:
    """Return the address family of Unix sockets. Raises OSError if the platform has none."""
    return socket.AF_UNIX


def allow_rebinding(sock: socket.socket) -> None:
    """Let a listener bind a port with closed connections, but not one that is in use."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def can_list_interfaces() -> bool:
    """Return whether this process may list the network interfaces, which needs netlink on Linux.

    systemd's `RestrictAddressFamilies`, AppArmor and SELinux can forbid it.
    """
    if sys.platform == "linux":
        try:
            socket.if_nameindex()
        except OSError:
            return False
    return True


def interface_address(name: str, /) -> str | None:
    """Return the IPv4 address of a network interface without netlink, or None if it is unknown."""
    import fcntl  # noqa: PLC0415  # see `is_supported`

    if sys.platform != "linux":
        return None
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            response = fcntl.ioctl(
                probe, _SIOCGIFADDR, _INTERFACE_REQUEST.pack(name.encode(), b"")
            )
        except OSError:
            return None
    found, address = _INTERFACE_REQUEST.unpack(response)
    is_truncated = found.rstrip(b"\0") != name.encode()
    return None if is_truncated else socket.inet_ntoa(address)


def reset_at_close(sock: socket.socket, *, on: bool) -> None:
    """Make closing the socket, also by process death, send RST instead of FIN.

    Connections inherit this from the listening socket, so it also covers those not yet accepted.
    """
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", on, 0))
    except OSError as error:
        if error.errno != errno.EINVAL:  # on macOS, the peer has already reset the connection
            raise


def readable_bytes(fd: int) -> int:
    """Return the number of bytes that a socket has received and that have not been read."""
    import fcntl  # noqa: PLC0415  # see `is_supported`
    import termios  # noqa: PLC0415

    return int.from_bytes(fcntl.ioctl(fd, termios.FIONREAD, bytes(4)), sys.byteorder)


def end_segment(fd: int, data: bytes) -> int:
    """Send bytes that later output must not join in a TCP segment, and return how many were sent.

    Only Linux can keep them apart. Elsewhere, and after an error, the result is 0.
    """
    if sys.platform != "linux":
        return 0
    # This class is not replaced by gevent, and with this type it ignores `setdefaulttimeout`.
    sock = socket.SocketType(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=fd)
    try:
        return sock.send(data, socket.MSG_EOR)
    except OSError:
        return 0
    finally:
        sock.detach()


def is_disconnected(sock: socket.socket) -> bool:
    """Return whether a TCP connection is over, without consuming its error."""
    try:
        sock.getpeername()
    except OSError:
        return True
    return False


def unacknowledged_bytes(
    sock: socket.socket, *, has_sent_eof: bool, has_failed: bool
) -> int | None:
    """Return how many bytes of a TCP socket's output the peer has not acknowledged.

    Args:
        sock: The socket.
        has_sent_eof: Whether its output was shut down. Linux counts the FIN as a byte.
        has_failed: Whether it has reported an error, or this function has returned None.

    Returns:
        The number, or 0 if the kernel does not support the request. None on macOS after an error,
        which can empty the send buffer. Linux keeps the number.
    """
    import fcntl  # noqa: PLC0415  # see `is_supported`
    import termios  # noqa: PLC0415

    if sys.platform != "linux":
        return _send_buffer_bytes(sock, has_failed=has_failed)
    try:
        response = fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4))  # also SIOCOUTQ
    except OSError:
        return 0
    return max(0, int.from_bytes(response, sys.byteorder) - has_sent_eof)


def _send_buffer_bytes(sock: socket.socket, *, has_failed: bool) -> int | None:
    try:
        count = sock.getsockopt(socket.SOL_SOCKET, _SO_NWRITE)
    except OSError as error:
        return 0 if error.errno == errno.ENOPROTOOPT else None
    return None if has_failed or sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) else count


def is_send_buffer_full(fd: int) -> bool:
    """Return whether an open socket is not writable."""
    poller = new_poller()
    poller.register(fd, WRITABLE)
    return not poller.poll(0)


def seconds_since_receive(fd: int) -> float | None:
    """Return how long ago a TCP socket last received data, or None if that is unavailable."""
    fields = _tcp_info(fd, _TCP_INFO)
    return None if fields is None else fields[0] / 1000


def tcp_traffic(fd: int, /) -> TcpTraffic | None:
    """Return the counters of a TCP socket, or None if they are unavailable."""
    fields = _tcp_info(fd, _TCP_TRAFFIC)
    return None if fields is None else TcpTraffic(*fields)


def _tcp_info(fd: int, layout: struct.Struct) -> tuple[int, ...] | None:
    if sys.platform != "linux":
        return None
    try:
        with socket.socket(fileno=os.dup(fd)) as copy:
            info = copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, layout.size)
    except OSError:
        return None
    return layout.unpack(info) if len(info) == layout.size else None


def peer_pid(fd: int) -> int | None:
    """Return the pid of a Unix socket's peer, or None if it is unavailable.

    Unlike the pid that a client reports, the result is valid in this pid namespace.
    """
    if sys.platform != "linux":
        return None
    try:
        with socket.socket(fileno=os.dup(fd)) as copy:
            credentials = copy.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    except OSError:
        return None
    pid: int = _CREDENTIALS.unpack(credentials)[0]
    return pid if pid > 0 else None


def send_sockets(channel: socket.socket, sockets: Sequence[socket.socket], _pid: int, /) -> None:
    """Send sockets to the process at the other end of a socket pair."""
    socket.send_fds(channel, [b"+"], [each.fileno() for each in sockets])


def receive_sockets(channel: socket.socket) -> list[int] | bytes:
    """Return the descriptors from `send_sockets`, or another message, which is empty at EOF."""
    message, descriptors, _, _ = socket.recv_fds(channel, _MAX_MESSAGE_BYTES, _MAX_SOCKETS)
    for each in descriptors:
        os.set_inheritable(each, False)
    return descriptors or message


def share_with_child(_sock: socket.socket, _pid: int, _pipe: int, /) -> None:
    """Complete `pass_to_child` for a socket once the child has started, using a pipe to it."""


def inherited_socket(number: int, _pipe: int, /) -> int:
    """Return the descriptor of a socket from `share_with_child`, before other use of the pipe."""
    return number
