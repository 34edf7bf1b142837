"""A light connection to a host, for a process that only has errands there.

Knows: how an address becomes a place to connect to, how long it waits, which option is wrong.
Does not know: who has errands and why, queues, deliveries.

It loads neither asyncio nor the application's room: a process that lives for one question pays for
little more than ZeroMQ. Spark's Python processes use it.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, cast

import msgspec

from embedq.broker.office import Office
from embedq.errors import InvalidOption, KeyRefused, NoHost
from embedq.ipc import protocol
from embedq.ipc.address import is_address, is_endpoint
from embedq.ipc.client.connection import Connection
from embedq.ipc.keys import ClientKeys, client_keys
from embedq.ipc.rpc import OnProgress, admin_proxy
from embedq.ipc.runtime_dir import HostInfo, find_host
from embedq.limits import LIMITS, Limits

#: Seconds that an errand waits for a host that is not there, or is being replaced.
HOST_TIMEOUT_S: Final = 30.0


@contextmanager
def connect_admin(
    address: str | os.PathLike[str],
    keys: str | os.PathLike[str] | None = None,
    *,
    host_timeout: float = HOST_TIMEOUT_S,
    name: str = "",
    limits: Limits = LIMITS,
) -> Iterator[Office]:
    """Connect to the host at `address` and give its office; leaving says goodbye.

    `address`: what `Broker` takes, the path of a database file on this machine or
    `tcp://host:port`; for the latter `keys` names the file of a client's secret key, or a folder
    with one. `patience_s`: seconds to wait for a host, at first and when it is replaced under a
    call. `name`: what the host shows of this process.

    This process never becomes the host. A child made by `fork` opens an office of its own: the one
    of its parent raises ForkedBroker there. Raises NoHost, KeyRefused, WrongVersion, InvalidOption
    and InsecurePermissions; calls raise what the host raises, NoHost, and HostGone for what must
    not be asked twice.
    """
    endpoint = os.fspath(address)
    remote = _remote_host(endpoint, keys)
    token = os.urandom(16)
    client_name = name or f"errand-{os.getpid()}@{socket.gethostname()}"
    hello = protocol.Hello(list(protocol.VERSIONS), token, client_name, os.getpid())
    connection = Connection(
        (lambda: remote) if remote is not None else (lambda: find_host(endpoint)),
        lambda: hello,
        host_timeout=host_timeout,
        max_bytes=limits.batch_bytes + protocol.OVERHEAD,
    )

    def invoke(method: str, args: bytes, idempotent: bool, progress: OnProgress | None) -> bytes:  # noqa: FBT001
        try:
            response = connection.request(
                lambda n, _: protocol.Call(n, method, msgspec.Raw(args)),
                idempotent=idempotent,
                progress=progress,
            )
        except NoHost as error:
            raise _no_host(endpoint, error) from error
        return bytes(cast("protocol.CallResult", response).value)

    try:
        _start(connection, endpoint, host_timeout)
        yield admin_proxy(invoke)
    finally:
        connection.close()


def _start(connection: Connection, endpoint: str, host_timeout: float) -> None:
    try:
        connection.start(host_timeout)
    except NoHost as error:
        raise _no_host(endpoint, error) from error
    except KeyRefused as error:
        raise KeyRefused(error.message, hint=f"{error.hint}; or set `keys` to another") from error


def _remote_host(endpoint: str, keys: str | os.PathLike[str] | None) -> HostInfo | None:
    """Return where a host on another machine is; None: `place` is a file here."""
    if not is_address(endpoint):
        if not endpoint or "://" in endpoint:
            raise _invalid_endpoint(endpoint)
        return None
    if not is_endpoint(endpoint, to_bind=False):
        raise _invalid_endpoint(endpoint)
    return HostInfo(None, 0, endpoint, _load_keys(endpoint, keys))


def _load_keys(endpoint: str, keys: str | os.PathLike[str] | None) -> ClientKeys:
    if not keys:
        raise InvalidOption(
            f"endpoint {endpoint}: a host on another machine asks for a key",
            hint="set `keys` to the file of the client's secret key, there on every machine",
            argument="keys",
        )
    return client_keys(keys)


def _invalid_endpoint(endpoint: str) -> InvalidOption:
    return InvalidOption(
        f"endpoint {endpoint!r} is no address of a host",
        hint="it is the path of a database file on this machine, or tcp://host:port",
        argument="endpoint",
    )


def _no_host(endpoint: str, error: NoHost) -> NoHost:
    """Return the error that says which address it is about, and what to change."""
    if is_address(endpoint):
        return NoHost(error.message, hint=f"{error.hint}; the address is the option `endpoint`")
    suffix = "" if Path(endpoint).exists() else ", and there is no such file"
    details: dict[str, Any] = {"path": endpoint}
    return NoHost(
        f"no process hosts {endpoint}{suffix}",
        hint="start the application that opens it, or correct the option `endpoint`",
        **details,
    )
