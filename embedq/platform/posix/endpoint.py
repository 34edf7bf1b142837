"""The local endpoint on Linux and macOS: a Unix socket in a private folder."""

from __future__ import annotations

import _socket
import errno
import os
import struct
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

from embedq.platform.standard_descriptors import reserve_standard_descriptors
from embedq.platform.types import Location

assert sys.platform != "win32"  # noqa: S101

if TYPE_CHECKING:
    import socket

#: The size of `sun_path`, minus the terminating null byte.
MAX_SOCKET_PATH: Final[int] = 103 if sys.platform == "darwin" else 107
#: The temporary directory to use if the environment names none with a short path.
SHORT_FOLDERS: Final[tuple[str, ...]] = (
    ("/tmp", "/dev/shm") if sys.platform == "linux" else ("/tmp",)  # noqa: S108
)
#: The flag of `send` that prevents SIGPIPE, whose handler belongs to the application.
NO_SIGPIPE: Final[int] = getattr(_socket, "MSG_NOSIGNAL", 0)

#: The uid in Linux's `struct ucred` and in the `struct xucred` of macOS.
_PEER_USER: Final = struct.Struct("4xI")
_MAX_CREDENTIALS_BYTES: Final = 76
#: The macOS socket option for a peer's credentials.
_SOL_LOCAL: Final = 0
_LOCAL_PEERCRED: Final = 1


def allowed_user() -> int | None:
    """Return the only uid that may connect, or None if clients must present the host's key."""
    return os.getuid()


def bind_address(path: Path, /) -> str:
    """Return the ZeroMQ address to bind for a socket file."""
    return f"ipc://{path}"


def publish(_path: Path, _bound: Location, /) -> None:
    """Create the socket file after the address was bound, unless binding has created it."""


def locate(endpoint: str) -> Location:
    """Return the address of `ipc://SOCKET_FILE`. Raises OSError if that cannot be read."""
    return Location(endpoint)


def listen(path: Path, /) -> socket.socket:
    """Return a non-blocking listener on a Unix socket. An existing file is replaced."""
    import socket  # noqa: PLC0415  # slow to import

    reserve_standard_descriptors()
    listener = socket.socket(socket.AF_UNIX)
    try:
        path.unlink(missing_ok=True)
        listener.bind(str(path))
        listener.listen(socket.SOMAXCONN)
        listener.setblocking(False)
    except BaseException:
        listener.close()
        raise
    return listener


def is_allowed(connection: socket.socket, /) -> bool:
    """Return whether the peer is `allowed_user`, or only the folder's mode can ensure that."""
    if sys.platform == "linux":
        level = _socket.SOL_SOCKET
        option = _socket.SO_PEERCRED
    else:
        level = _SOL_LOCAL
        option = _LOCAL_PEERCRED
    try:
        credentials = connection.getsockopt(level, option, _MAX_CREDENTIALS_BYTES)
    except OSError as error:
        return error.errno in {errno.ENOPROTOOPT, errno.EOPNOTSUPP}
    user: int = _PEER_USER.unpack_from(credentials)[0]
    return user == allowed_user()


def send_descriptor(connection: socket.socket, fd: int, /) -> None:
    """Send a descriptor for `receive_sockets`, without the risk of SIGPIPE."""
    rights = (_socket.SOL_SOCKET, _socket.SCM_RIGHTS, struct.pack("i", fd))
    connection.sendmsg([b"+"], [rights], NO_SIGPIPE)


def connect(path: Path, timeout: float) -> socket.socket:
    """Return a plain connection to the endpoint, which opens no session."""
    import socket  # noqa: PLC0415  # slow to import

    probe = socket.socket(socket.AF_UNIX)
    try:
        probe.settimeout(timeout)
        probe.connect(str(path))
    except BaseException:
        probe.close()
        raise
    return probe
