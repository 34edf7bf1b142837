"""Discovery of the host of a PostgreSQL store, which publishes its address in the database."""

from __future__ import annotations

import ipaddress
import socket
from contextlib import suppress
from pathlib import Path
from typing import Final

from embedq.errors import EmbedqError, NoHost
from embedq.ipc.cipher import require_aes_siv
from embedq.ipc.keys import ClientKeys, pair_of
from embedq.platform.endpoint import connect
from embedq.platform.sockets import peer_pid
from embedq.storage.postgres.connection_errors import READ_ONLY
from embedq.storage.postgres.election import PublishedHost, find_host

#: A running host uses its database connection every second.
_SILENT_S: Final = 2.5
BIND_HINT: Final = (
    "free the port, or give that process an endpoint= with a free port and an address of its own "
    "machine or container; the outer address of a port mapping belongs in public_endpoint=, "
    "and endpoint='off' opens no port"
)


def reachable_host(url: str, folder: Path) -> tuple[PublishedHost, ClientKeys | None] | None:
    """Return the host if it accepts clients. The keys are None if it listens in `folder`.

    Raises EmbedqError if the database cannot be read.
    """
    host = find_host(url)
    require_aes_siv()  # a link can be needed after a deployment has replaced the installed files
    if host is None or not host.socket:
        return None
    if _listens_in(host, folder):
        return host, None
    source = f"the key in {url}"
    return host, ClientKeys(pair_of(host.client_secret), host.public_key, url, source)


def _listens_in(host: PublishedHost, folder: Path) -> bool:
    """Return whether the host's socket file is in `folder`. Other machines have the same path."""
    path = Path(host.socket.partition("://")[2])
    if path.parent != folder:
        return False
    with suppress(OSError), connect(path, 0) as probe:
        return peer_pid(probe.fileno()) in {None, host.pid}
    return False


def why_no_host(url: str, diagnosis: str = "") -> NoHost:
    """Return the error for a client that has not reached a host.

    Its detail `transient` is true if waiting for longer can help, `vacant` if no process holds the
    lock, and `unbound` if the host's TCP endpoint has failed. `diagnosis` is the reason why the
    client's last connection through PostgreSQL has ended, if it is known.
    """
    try:
        host = _find_host_if_writable(url)
    except EmbedqError as error:
        return NoHost(error.message, hint=error.hint)
    if host is None:
        hint = "start a process that has role='auto', which is the default"
        return NoHost(f"no process is hosting {url}", hint=hint, transient=True, vacant=True)
    return _why_unreachable(url, host, diagnosis)


def _find_host_if_writable(url: str) -> PublishedHost | None:
    """Like `find_host`, but raise the reason if no process can host a read-only database."""
    try:
        return find_host(url, writes=True)
    except EmbedqError as error:
        if error.hint == READ_ONLY.hint and (host := find_host(url)) is not None:
            return host
        raise


def _why_unreachable(url: str, host: PublishedHost, diagnosis: str) -> NoHost:
    subject = f"the host of {url}, {host.name},"
    if host.silent_s > _SILENT_S:
        hint = "retry; PostgreSQL soon releases its lock, and another process takes over"
        return NoHost(f"{subject} does not respond", hint=hint, transient=True)
    if not host.socket:
        hint = "retry; if this persists, see its log, or wait for a database copy to finish"
        return NoHost(f"{subject} does not accept connections yet", hint=hint, transient=True)
    if host.public_key and not host.endpoint:
        return NoHost(
            f"{subject} cannot listen on its TCP endpoint",
            hint=f"its log has the address and the reason; {BIND_HINT}",
            transient=True,
            unbound=True,
        )
    return NoHost(
        f"{subject} has not responded, directly or through PostgreSQL"
        + (diagnosis and f": {diagnosis}"),
        hint="retry; if this persists, see its log, and check that PostgreSQL has a free "
        "connection for each process",
        transient=True,
    )


def _address_of(endpoint: str) -> str:
    return endpoint.removeprefix("tcp://").rpartition(":")[0].strip("[]")


def default_endpoint(local_address: str | None) -> str:
    """Return the endpoint with any free port on the address by which PostgreSQL is reached."""
    return _endpoint(local_address or "127.0.0.1", "0")


def published_endpoint(bound: str, local_address: str | None) -> str:
    """Return the address at which other machines reach an endpoint, which can be a wildcard."""
    if not ipaddress.ip_address(_address_of(bound)).is_unspecified:
        return bound
    port = bound.rpartition(":")[2]
    if local_address is None or ipaddress.ip_address(local_address).is_loopback:
        return _endpoint(socket.gethostname(), port)
    return _endpoint(local_address, port)


def _endpoint(address: str, port: str) -> str:
    return f"tcp://[{address}]:{port}" if ":" in address else f"tcp://{address}:{port}"
