"""The local endpoint on Windows, where ZeroMQ has no Unix sockets: a loopback port with CURVE.

The socket file is a private regular file with the address and the host's public key. A CURVE
handshake requires that key and never transmits it, so only a reader of the file can connect.
"""

from __future__ import annotations

import errno
import os
import re
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

from embedq.platform.files import NO_FOLLOW, open_descriptor
from embedq.platform.types import Location

assert sys.platform == "win32"  # noqa: S101

if TYPE_CHECKING:
    import socket

MAX_SOCKET_PATH: Final[int] = 32767
SHORT_FOLDERS: Final[tuple[str, ...]] = ()
NO_SIGPIPE: Final[int] = 0

_SCHEME: Final = "ipc://"
_HOST: Final = "127.0.0.1"
_CONTENT: Final = re.compile(r"(tcp://127\.0\.0\.1:\d{1,5}) ([0-9a-f]{64})\n")
_MAX_BYTES: Final = 256


def allowed_user() -> int | None:
    return None


def bind_address(_path: Path, /) -> str:
    return f"tcp://{_HOST}:0"


def publish(path: Path, bound: Location, /) -> None:
    fd = open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | NO_FOLLOW, 0o600)
    with open(fd, "wb") as file:  # noqa: PTH123
        file.write(f"{bound.address} {(bound.key or b'').hex()}\n".encode())


def locate(endpoint: str) -> Location:
    if not endpoint.startswith(_SCHEME):
        return Location(endpoint)
    path = endpoint.removeprefix(_SCHEME)
    with open(open_descriptor(path, os.O_RDONLY | NO_FOLLOW), "rb") as file:  # noqa: PTH123
        found = _CONTENT.fullmatch(file.read(_MAX_BYTES).decode("ascii", "replace"))
    if found is None:
        raise OSError(errno.ECONNREFUSED, "the file does not contain an address yet", path)
    return Location(found[1], bytes.fromhex(found[2]))


def listen(path: Path, /) -> socket.socket:
    raise OSError(errno.EAFNOSUPPORT, "Unix sockets are not supported on Windows", str(path))


def is_allowed(_connection: socket.socket, /) -> bool:
    return False


def send_descriptor(_connection: socket.socket, _fd: int, /) -> None:
    raise OSError(errno.EAFNOSUPPORT, "Unix sockets are not supported on Windows")


def connect(path: Path, timeout: float) -> socket.socket:
    import socket  # noqa: PLC0415  # slow to import

    port = int(locate(f"{_SCHEME}{path}").address.rpartition(":")[2])
    return socket.create_connection((_HOST, port), timeout or 1.0)
