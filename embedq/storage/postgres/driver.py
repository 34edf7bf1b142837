"""Connect with psycopg, refuse unsuitable servers, and translate PostgreSQL's errors."""

from __future__ import annotations

import os
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from embedq.errors import (
    EmbedqError,
    InvalidOption,
    MissingExtra,
    StorageError,
    StoreBusy,
    StoreFailed,
    StoreFull,
    UnsupportedOption,
)
from embedq.platform.shell import quote
from embedq.platform.sockets import READABLE, new_poller
from embedq.platform.standard_descriptors import reserve_standard_descriptors
from embedq.storage.postgres import connection_errors
from embedq.support.database_url import DatabaseUrl, parse_url
from embedq.support.extras import install_hint

if TYPE_CHECKING:
    import psycopg

OLDEST_SERVER: Final = 15
#: Seconds after which either side gives up a connection on which the other side is silent.
SILENCE_S: Final = 7
#: Seconds in which a server must accept a connection, or respond to a trivial query.
RESPONSE_S: Final = 3
#: An expression that differs between servers, and between runs of a server.
SERVER_ID: Final = "CAST(extract(epoch FROM pg_postmaster_start_time()) AS TEXT)"
#: The URL, libpq's environment variables and a service file can override these.
_DEFAULTS: Final = {
    "connect_timeout": str(RESPONSE_S),
    "fallback_application_name": "embedq",
    "keepalives_idle": "2",
    "keepalives_interval": "1",
    "keepalives_count": str(SILENCE_S - 2),
    "tcp_user_timeout": str(SILENCE_S * 1000),
    "target_session_attrs": "read-write",
}
#: With other traffic, a transaction pooler keeps a connection in its session by chance.
_POOLER_PROBES: Final = 10
NO_RESPONSE: Final = "the server does not respond, or has been replaced"
#: The exception class and hint by SQLSTATE, or by its first two characters.
_ERRORS: Final[dict[str, tuple[type[StorageError], str]]] = {
    "53100": (StoreFull, "free disk space on the PostgreSQL server"),
    "53": (StoreBusy, "check the resources of the PostgreSQL server, then retry"),
    "55P03": (StoreBusy, "end the transaction that has locked one of embedq's tables"),
    "57014": (StoreBusy, "retry the call"),
    "40": (StoreBusy, "retry the call"),
    "42501": (
        StoreFailed,
        (
            "if the schema exists, have its owner run GRANT USAGE ON SCHEMA {schema} TO {role}; "
            "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {schema} TO {role}; "
            "GRANT USAGE, SELECT ON ALL SEQUENCES IN SCHEMA {schema} TO {role}; "
            "GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA {schema} TO {role}; otherwise, have the "
            "database's owner run CREATE SCHEMA {schema} AUTHORIZATION {role}"
        ),
    ),
    "42P01": (StoreFailed, "restore the schema, or check the URL"),
    "XX": (StoreFailed, "see the log of the PostgreSQL server"),
    "58": (StoreFailed, "see the log of the PostgreSQL server"),
}
#: The addresses that lead to a server session of their own, although through a proxy.
_session_proxies: set[str] = set()
#: For each address, the host and port that accepted the latest connection.
_latest_servers: dict[str, tuple[str, str]] = {}


def connect(url: DatabaseUrl, *, writes: bool = False) -> psycopg.Connection[Any]:
    """Open a connection in autocommit mode. Unless it `writes`, the database can be read-only.

    Raises:
        StoreBusy: The server cannot be reached.
        UsageError: The URL, the server or the installed packages are unsuitable.
    """
    connection = _connect(url, writes=writes)
    try:
        _check_server(connection, url)
    except BaseException:
        connection.close()
        raise
    return connection


def failover_delay_s(url: DatabaseUrl) -> float:
    """Return how long the other servers of a URL can delay a connection by not responding."""
    import psycopg  # noqa: PLC0415

    hosts = psycopg.conninfo.conninfo_to_dict(url.address).get("host")
    return RESPONSE_S * str(hosts).count(",")


def _connect(url: DatabaseUrl, *, writes: bool = False) -> psycopg.Connection[Any]:
    try:
        return _connect_with(url, _DEFAULTS)
    except StoreBusy as error:
        if writes or error.hint != connection_errors.READ_ONLY.hint:
            raise
    # A server that accepts writes is preferred, because a former primary can be read-only.
    return _connect_with(url, _DEFAULTS | {"target_session_attrs": "primary"})


def _configured(address: str) -> dict[str, str]:
    """Return the values that the URL, the environment or a service file have for `_DEFAULTS`."""
    import psycopg  # noqa: PLC0415

    # libpq resolves the options before it rejects the port, so this opens no connection.
    conninfo = psycopg.conninfo.make_conninfo(address, port="0")
    probe = psycopg.pq.PGconn.connect_start(conninfo.encode())
    try:
        return {
            each.keyword.decode(): each.val.decode()
            for each in probe.info
            if each.val and each.keyword.decode() in _DEFAULTS
            if each.val != each.compiled or (each.envvar or b"").decode() in os.environ
        }
    finally:
        probe.finish()


def _connect_with(url: DatabaseUrl, defaults: dict[str, str]) -> psycopg.Connection[Any]:
    try:
        import psycopg  # noqa: PLC0415  # optional, and slow to import
    except ImportError as error:
        raise MissingExtra(
            f"{url.public} needs psycopg 3, which cannot be imported",
            hint=f"{install_hint(['psycopg', 'cryptography'])}, or pip install "
            f"{quote('.[postgres]')} in a clone of embedq",
            packages=["psycopg"],
        ) from error
    reserve_standard_descriptors()
    try:
        given = psycopg.conninfo.conninfo_to_dict(url.address)
        options: dict[str, Any] = defaults | _configured(url.address)
        options |= {**given, **url.secrets, "client_encoding": "UTF8"}
        options |= _server_order(options, _latest_servers.get(url.address))
        connection = psycopg.connect(autocommit=True, prepare_threshold=None, **options)
    except psycopg.Error as error:
        message, cause = str(error), connection_errors.INVALID_URL
        if isinstance(error, psycopg.OperationalError):
            cause = connection_errors.cause_of(message)
    else:
        _latest_servers[url.address] = connection.info.host, str(connection.info.port)
        return connection
    # Raised here, because psycopg's exception refers to the connection and its password.
    raise cause.error(url.public, message)


def _server_order(options: dict[str, Any], first: tuple[str, str] | None) -> dict[str, str]:
    """Move a server to the front of the list, so that a failed one delays only one connection."""
    hosts, ports = (options.get(name, "").split(",") for name in ("host", "port"))
    if len(ports) == 1:
        ports *= len(hosts)
    if first is None or len(hosts) == 1 or len(ports) != len(hosts) or "hostaddr" in options:
        return {}
    servers = sorted(
        zip(hosts, ports, strict=True), key=lambda at: at not in {first, (first[0], "")}
    )
    lists = zip(("host", "port"), zip(*servers, strict=True), strict=True)
    return {name: ",".join(values) for name, values in lists if name in options}


def _select(connection: psycopg.Connection[Any], url: DatabaseUrl, expression: str) -> str:
    """Return the value of an expression. Raises StoreBusy unless the server responds promptly."""
    pg, poller = connection.pgconn, new_poller()
    value = None
    try:
        poller.register(pg.socket, READABLE)
        pg.send_query(f"SELECT {expression}".encode())
        while True:
            while pg.is_busy():
                if not poller.poll(RESPONSE_S * 1000):
                    raise lost_connection(url.public, NO_RESPONSE)
                pg.consume_input()
            if (result := pg.get_result()) is None:
                break
            value = result.get_value(0, 0) if result.ntuples else None
    except connection.OperationalError as error:
        raise lost_connection(url.public, str(error)) from None
    if value is None:
        raise lost_connection(url.public, pg.error_message.decode(errors="replace"))
    return value.decode()


def is_current(url: DatabaseUrl, server_id: str | None) -> bool:
    """Return whether a new connection leads to the server that has this `SERVER_ID`."""
    try:
        with closing(_connect(url)) as connection:
            return _select(connection, url, SERVER_ID) == server_id
    except EmbedqError as error:
        return connection_errors.is_running(error)


def _check_server(connection: psycopg.Connection[Any], url: DatabaseUrl) -> None:
    version = connection.info.server_version // 10_000
    if version < OLDEST_SERVER:
        raise UnsupportedOption(
            f"embedq requires PostgreSQL {OLDEST_SERVER} or later; {url.public} runs {version}",
            hint="upgrade the server",
        )
    encoding = connection.info.parameter_status("server_encoding")
    if encoding not in {"UTF8", "SQL_ASCII"}:
        raise InvalidOption(
            f"the database of {url.public} has the encoding {encoding}, but embedq requires UTF8",
            hint="use a database that was created with ENCODING 'UTF8'",
            argument="path",
        )
    if url.address not in _session_proxies and _shares_sessions(connection, url):
        raise InvalidOption(
            f"{url.public} is a connection pooler in transaction mode, but embedq needs server "
            "sessions of its own to hold an advisory lock",
            hint="connect to PostgreSQL directly, or to a pooler in session mode; a process that "
            "only enqueues can instead pass transaction= to each call, with an outbox that a "
            "worker also declares (see docs/postgresql.md#poolers-and-functions)",
            argument="path",
        )


def is_session_proxy(url: str) -> bool:
    """Return whether an earlier connection has shown that a URL leads to a pooler."""
    return parse_url(url).address in _session_proxies


def _shares_sessions(connection: psycopg.Connection[Any], url: DatabaseUrl) -> bool:
    """Return whether a pooler moves the connection between sessions, or lends them to others."""
    session = partial(_select, url=url, expression="pg_backend_pid()")
    first = session(connection)
    if first == str(connection.info.backend_pid):  # a proxy reports a pid of its own
        return False
    with closing(_connect(url)) as other:
        for _ in range(_POOLER_PROBES):
            if session(connection) != first or session(other) == first:
                return True
    if session(connection) != first:
        return True
    _session_proxies.add(url.address)
    return False


def lost_connection(url: str, reason: str) -> StoreBusy:
    """Return the error for a connection that has ended."""
    return StoreBusy(
        f"lost the connection to {url}: {' '.join(reason.split())}",
        hint="check that PostgreSQL is running and reachable",
    )


def translate(url: str, code: str, text: str) -> StorageError:
    """Return the error for a statement that the server has refused."""
    kind, hint = _ERRORS.get(code) or _ERRORS.get(code[:2]) or (StorageError, "")
    message = f"{url}: PostgreSQL refused the operation: {text} (SQLSTATE {code})"
    user, at, _ = url.removeprefix("postgresql://").partition("/")[0].partition("@")
    hint = hint.format(schema=parse_url(url).schema, role=user if at else "ROLE")
    return kind(message, hint=hint or "report this as an embedq bug")
