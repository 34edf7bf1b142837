"""A lightweight client for `Admin` calls, used by short-lived processes such as Spark tasks.

It imports neither asyncio nor `embedq.app`, to keep startup fast.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from embedq.broker.admin import Admin
from embedq.errors import InvalidOption, KeyRefused, NoHost
from embedq.ipc import protocol
from embedq.ipc.address import is_address, is_endpoint
from embedq.ipc.client.connection import Connection
from embedq.ipc.client.request_errors import is_outcome_unknown, with_unknown_outcome
from embedq.ipc.keys import client_keys
from embedq.ipc.rpc import OnProgress, admin_proxy
from embedq.ipc.runtime_dir import HostInfo, check_user, find_host
from embedq.support.database_url import hide_password, is_postgres_url, without_credentials
from embedq.version import __version__

HOST_TIMEOUT_S: Final = 30.0


@contextmanager
def connect_admin(
    address: str | os.PathLike[str],
    keys: str | os.PathLike[str] | None = None,
    *,
    host_timeout: float = HOST_TIMEOUT_S,
    name: str = "",
) -> Iterator[Admin]:
    """Connect to a host and yield a proxy for its `Admin`. This process never becomes the host.

    Calls raise the host's errors, NoHost, or HostGone if a non-idempotent call was interrupted. A
    forked child must open its own connection.

    Args:
        address: A database path, a PostgreSQL URL or `tcp://host:port`.
        keys: For TCP, the client's secret key file, a folder that contains one, or `env:NAME`.
        host_timeout: Seconds to wait for a host, initially and during a failover.
        name: The client name shown in the host's events.

    Raises:
        NoHost: No host responded in time.
        KeyRefused: The host does not allow the key.
        WrongVersion: The host runs another release of embedq.
        InvalidOption: The address or the keys are invalid.
        InsecurePermissions: Other users can access the keys.
    """
    endpoint = os.fspath(address)
    url = hide_password(endpoint, "endpoint") if is_postgres_url(endpoint) else None
    endpoint = url or endpoint
    remote = None if url else _remote_host(endpoint, keys)
    if remote is None:
        check_user(endpoint)
    token = os.urandom(16)
    client_name = name or f"admin-{os.getpid()}@{socket.gethostname()}"
    hello = protocol.Hello(__version__, token, client_name, os.getpid())
    connection = Connection(
        (lambda: remote) if remote is not None else (lambda: find_host(endpoint)),
        lambda: hello,
        host_timeout=host_timeout,
        url=url,
    )

    def invoke(method: str, args: bytes, idempotent: bool, progress: OnProgress | None) -> bytes:  # noqa: FBT001
        try:
            return connection.call(method, args, idempotent, progress)
        except NoHost as error:
            if not is_outcome_unknown(error):
                raise _no_host(endpoint, error) from error
            if is_address(endpoint):  # the error already names it
                raise
            raise with_unknown_outcome(_no_host(endpoint, error)) from error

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
        raise KeyRefused(
            error.message, hint=f"{error.hint}; or set `keys` to another key"
        ) from error


def _remote_host(endpoint: str, keys: str | os.PathLike[str] | None) -> HostInfo | None:
    """Return the host for a TCP address, or None if `endpoint` is a database path."""
    if not is_address(endpoint):
        if not endpoint or "://" in endpoint:
            raise _invalid_endpoint(endpoint)
        return None
    if not is_endpoint(endpoint, to_bind=False):
        raise _invalid_endpoint(endpoint)
    if not keys:
        raise InvalidOption(
            f"endpoint {endpoint} requires a client key",
            hint="set `keys` to the client's secret key file, which must exist on every machine, "
            "or to env:NAME for a key in an environment variable",
            argument="keys",
        )
    return HostInfo(None, 0, endpoint, client_keys(keys))


def _invalid_endpoint(endpoint: str) -> InvalidOption:
    return InvalidOption(
        f"invalid endpoint {without_credentials(endpoint)!r}",
        hint="use the path of a local database file, a PostgreSQL URL, or tcp://host:port",
        argument="endpoint",
    )


def _no_host(endpoint: str, error: NoHost) -> NoHost:
    """Add the endpoint and the name of the option to a NoHost error."""
    if is_address(endpoint):
        return NoHost(error.message, hint=f"{error.hint}; the `endpoint` option sets the address")
    if "pid" in error.details or is_postgres_url(endpoint):  # it already states the cause
        return error
    suffix = "" if Path(endpoint).exists() else ", and the file does not exist"
    details: dict[str, Any] = {"path": endpoint}
    return NoHost(
        f"no process is hosting {endpoint}{suffix}",
        hint="start the application that opens it, or correct the `endpoint` option",
        **details,
    )
