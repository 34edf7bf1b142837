"""Rotation of the CURVE key that the clients of a PostgreSQL store share."""

from __future__ import annotations

import time
from contextlib import closing
from typing import Final

from embedq.clock import SystemClock
from embedq.errors import StoreBusy, UnsupportedOption
from embedq.storage.database import translate_server_errors
from embedq.storage.postgres import election, schema
from embedq.storage.postgres.connection import PostgresConnection

#: Stored data of an earlier format must be migrated before its secret can be rotated.
_SINCE_FORMAT: Final = 5
_TIMEOUT_S: Final = 30.0
_POLL_S: Final = 0.1
#: No process looks for the old host with the new secret, because this also withdraws its address.
_ROTATE: Final = f"UPDATE host SET client_secret={schema.NEW_SECRET},endpoint='',socket=''"


def rotate_secret(url: str) -> None:
    """Replace the secret, and wait until the host that accepts the old one has stepped down.

    Raises:
        UnsupportedOption: The store has not been migrated yet.
        StoreBusy: That host still holds the lock.
    """
    with translate_server_errors(), closing(PostgresConnection(url, writes=True)) as db:
        _rotate(db)


def _rotate(db: PostgresConnection) -> None:
    if schema.version_of(db) < _SINCE_FORMAT:
        raise UnsupportedOption(
            f"{db.url} has the format of embedq 0.4.0, whose host cannot change its secret",
            hint="restart the application with this release, and then run the command again",
        )
    db.execute(_ROTATE).fetchone()
    deadline = SystemClock.monotonic() + _TIMEOUT_S
    # Only a host that has the new secret can publish an address.
    while (host := election.current_host(db)) is not None and not host.socket:
        if SystemClock.monotonic() > deadline:
            raise StoreBusy(
                f"the client secret was replaced, but {host.name} may still accept the old one",
                hint="restart that process",
            )
        time.sleep(_POLL_S)
