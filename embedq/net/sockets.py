"""Binds the TCP and Unix sockets of listeners."""

from __future__ import annotations

import errno
import os
import socket
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from embedq.net.config import Endpoint
from embedq.platform.endpoint import MAX_SOCKET_PATH
from embedq.platform.permissions import restrict
from embedq.platform.retry import remove_file, replace_file
from embedq.platform.sockets import allow_rebinding, reset_at_close, unix_family
from embedq.platform.standard_descriptors import reserve_standard_descriptors

BACKLOG: Final = 512
#: The system's limit, minus the temporary suffix used while binding.
_MAX_PATH_BYTES: Final = MAX_SOCKET_PATH - 9
#: Attempts to find a port that is free on all addresses of a host.
_BIND_ATTEMPTS: Final = 20
_UNAVAILABLE: Final = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
#: Windows reports EACCES for a port that another user has bound on all addresses.
_IN_USE: Final = (errno.EADDRINUSE, errno.EACCES)
#: Idle seconds, seconds between probes, and probe count. Without keepalive, a client that lost
#: power would hold its messages indefinitely. Options that the platform lacks are skipped.
_KEEPALIVE_OPTIONS: Final = (
    ("TCP_KEEPIDLE", 60),
    ("TCP_KEEPALIVE", 60),  # the macOS name of TCP_KEEPIDLE
    ("TCP_KEEPINTVL", 15),
    ("TCP_KEEPCNT", 4),
)

#: If set, supplies sockets that another process has bound. See `embedq.net.shared_sockets`.
provider: Callable[[Endpoint, int], list[socket.socket]] | None = None


class ListeningSocket(socket.socket):
    """A socket that does not accept connections on descriptors 0 to 2."""

    def accept(self) -> tuple[socket.socket, Any]:
        """Accept a connection."""
        reserve_standard_descriptors()
        return super().accept()


def bind(endpoint: Endpoint, port: int, *, resets: bool = False) -> list[socket.socket]:
    """Return a listening socket for each address of the host. Raises OSError.

    Unavailable addresses are skipped if another one works. `resets` enables `reset_at_close` for
    TCP connections.
    """
    reserve_standard_descriptors()
    if provider is not None:
        borrowed = provider(endpoint, port)
        if endpoint.path is None:
            for sock in borrowed:
                reset_at_close(sock, on=resets)
        return borrowed
    if endpoint.path is not None:
        return [_bind_path(endpoint.path)]
    found = socket.getaddrinfo(
        endpoint.host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    addresses = list(dict.fromkeys(found))
    for _ in range(_BIND_ATTEMPTS - 1):
        try:
            return _bind_all(addresses, port, resets=resets)
        except OSError as error:
            # Retry only if the free port chosen for one address is in use on another.
            if error.errno not in _IN_USE or port or len(addresses) == 1:
                raise
    return _bind_all(addresses, port, resets=resets)


def _bind_all(
    addresses: Sequence[tuple[Any, ...]], port: int, *, resets: bool
) -> list[socket.socket]:
    bound: list[socket.socket] = []
    missing: OSError | None = None
    try:
        for family, kind, protocol, _, address in addresses:
            if port == 0 and bound:
                address = (address[0], bound[0].getsockname()[1], *address[2:])  # noqa: PLW2901
            try:
                bound.append(_bind_one(family, kind, protocol, address, resets=resets))
            except OSError as error:
                if error.errno not in _UNAVAILABLE:
                    raise
                missing = error
    except BaseException:
        for sock in bound:
            sock.close()
        raise
    if missing is not None and not bound:
        raise missing
    return bound


def _bind_one(
    family: int, kind: int, protocol: int, address: tuple[Any, ...], *, resets: bool
) -> socket.socket:
    sock = ListeningSocket(family, kind, protocol)
    try:
        allow_rebinding(sock)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        _keep_alive(sock)
        if resets:
            reset_at_close(sock, on=True)
        sock.bind(address)
        _listen(sock)
    except BaseException:
        sock.close()
        raise
    return sock


def _keep_alive(sock: socket.socket) -> None:
    """Enable TCP keepalive. Accepted connections inherit it."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _KEEPALIVE_OPTIONS:
        option = getattr(socket, name, None)
        if option is None:
            continue
        try:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)
        except OSError as error:
            if error.errno != errno.ENOPROTOOPT:  # Python has the option, but the system does not
                raise


def _listen(sock: socket.socket) -> None:
    sock.setblocking(False)
    sock.listen(BACKLOG)


def accept_waiting(sock: socket.socket) -> Iterator[socket.socket]:
    """Yield the connections in the backlog of a listening socket. Raises OSError."""
    for _ in range(2 * BACKLOG):  # some systems allow more than was requested
        try:
            yield sock.accept()[0]
        except BlockingIOError:
            return
        except ConnectionError:  # the client has reset the connection
            continue


def _bind_path(path: str) -> socket.socket:
    family = unix_family()
    if len(os.fsencode(path)) > _MAX_PATH_BYTES:
        raise OSError(errno.ENAMETOOLONG, f"socket path is longer than {_MAX_PATH_BYTES} bytes")
    _remove_stale_socket(path)
    sock = ListeningSocket(family, socket.SOCK_STREAM)
    try:
        # Bind under a temporary name and rename, so that the socket is already private and
        # listening when it appears at `path`.
        temporary = f"{path}.{os.getpid()}"
        remove_file(temporary, missing_ok=True)
        sock.bind(temporary)
        try:
            restrict(Path(temporary))
            _listen(sock)
            replace_file(temporary, path)
        except BaseException:
            remove_file(temporary, missing_ok=True)
            raise
    except BaseException:
        sock.close()
        raise
    return sock


def _remove_stale_socket(path: str) -> None:
    """Remove a socket file that has no listener. Raises OSError for any other existing file."""
    try:
        mode = os.lstat(path).st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(mode):
        raise OSError(errno.EEXIST, "the path exists and is not a socket")
    with socket.socket(unix_family(), socket.SOCK_STREAM) as probe:
        probe.settimeout(1.0)
        try:
            probe.connect(path)
        except ConnectionRefusedError:
            remove_file(path, missing_ok=True)
        else:
            raise OSError(errno.EADDRINUSE, "the socket is already in use")


def file_id(path: str) -> tuple[int, int]:
    """Return the device and inode of a socket file."""
    found = os.lstat(path)
    return found.st_dev, found.st_ino


def remove(path: str, expected_id: tuple[int, int]) -> None:
    """Remove a socket file, unless it has been replaced."""
    with suppress(FileNotFoundError):
        if file_id(path) == expected_id:
            remove_file(path)
