"""Find the cause of a failed connection in its message, because libpq reports no error code."""

from __future__ import annotations

from typing import Final, NamedTuple

from embedq.errors import EmbedqError, InvalidOption, StoreBusy


class Cause(NamedTuple):
    """Why a connection has failed."""

    hint: str
    #: Whether the same URL can work later without a change by the user.
    is_temporary: bool = False
    #: Whether a server that serves other connections has responded.
    is_running: bool = True

    def error(self, url: str, message: str) -> EmbedqError:
        """Return the error for libpq's `message`."""
        text = f"cannot connect to {url}: {' '.join(message.split())}"
        if self.is_temporary:
            return StoreBusy(text, hint=self.hint)
        return InvalidOption(text, hint=self.hint, argument="path")


INVALID_URL: Final = Cause(
    "correct the URL; it accepts libpq's parameters and schema=", is_running=False
)
READ_ONLY: Final = Cause(
    "connect to the primary server, and check its free disk space and the setting "
    "default_transaction_read_only of the database and the role",
    is_temporary=True,
    is_running=False,
)
_LOGIN: Final = Cause("check the role, and its password in the URL, PGPASSWORD or the pgpass file")
_CERTIFICATE_HINT: Final = "check sslmode, sslrootcert, sslcert and the host name in the URL"
_LIMIT: Final = Cause(
    "close other connections, or raise max_connections or the connection limit of the role; "
    "embedq needs up to 8 for the host, and 1 for each other process",
    is_temporary=True,
)
#: The causes by a part of the message. The first match applies.
_CAUSES: Final = {
    "authentication failed": _LOGIN,
    "no password supplied": _LOGIN,
    "not permitted to log in": Cause("use ALTER ROLE name LOGIN", is_temporary=True),
    "certificate file": Cause(_CERTIFICATE_HINT),
    "does not exist": Cause(
        "correct the URL, or create what is missing with createdb or createuser"
    ),
    "does not support SSL": Cause("enable ssl on the server, or change sslmode in the URL"),
    "pg_hba.conf": Cause("allow this role and address in the server's pg_hba.conf"),
    "permission denied for database": Cause("use GRANT CONNECT ON DATABASE name TO role"),
    "certificate": Cause(_CERTIFICATE_HINT, is_temporary=True),
    "too many": _LIMIT,
    "slots are reserved": _LIMIT,
    "no more connections": _LIMIT,
    "session is read-only": READ_ONLY,
    "hot standby mode": READ_ONLY,
    "the database system is": Cause(
        "wait until the server accepts connections", is_temporary=True, is_running=False
    ),
    # libpq puts two spaces after the severity of a server's message, which can be translated.
    ":  ": Cause(
        "the server is running, but has refused the connection; check the role, its password, "
        "the database, pg_hba.conf and the connection limits",
        is_temporary=True,
    ),
}
_UNREACHABLE: Final = Cause(
    "check that PostgreSQL is running at this address", is_temporary=True, is_running=False
)


def cause_of(message: str) -> Cause:
    """Return the cause for the message of an OperationalError."""
    return next((cause for text, cause in _CAUSES.items() if text in message), _UNREACHABLE)


def is_running(error: EmbedqError) -> bool:
    """Return whether the error of a connection shows that its server is running."""
    return any(error.hint == cause.hint for cause in _CAUSES.values() if cause.is_running)


def is_refusal(error: EmbedqError) -> bool:
    """Return whether the server has refused this process, but may accept another one."""
    return is_running(error) and error.hint != _LIMIT.hint


def is_outage(error: BaseException) -> bool:
    """Return whether an error means that the server may have gone down."""
    if not isinstance(error, StoreBusy) or is_running(error):
        return False
    return error.message.startswith(("cannot connect to ", "lost the connection to "))
