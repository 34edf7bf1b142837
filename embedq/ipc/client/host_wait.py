"""Waiting for a PostgreSQL store to get a host, without a login for each attempt."""

import copy
import random
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from embedq.clock import SystemClock
from embedq.errors import EmbedqError, NoHost
from embedq.storage.database import ServerError
from embedq.storage.postgres import driver, election
from embedq.storage.postgres.connection import PostgresConnection

#: A wait ends with a full lookup after this time, because the URL may lead to another server.
_MAX_WAIT_S: Final = 30.0
#: The connections that waiting processes leave to the next host. A pooler's limit is unknown.
_HOST_CONNECTIONS: Final = 8
_SETTINGS: Final = {"lock_timeout": "1s", "idle_session_timeout": f"{driver.SILENCE_S}s"}


class HostWait:
    """Polls the `host` row on one connection, and calls `on_vacant` unless a host is starting."""

    def __init__(self, url: str, on_vacant: Callable[[], object], interval_s: float) -> None:
        self._url = url
        self._interval_s = interval_s
        self._on_vacant = on_vacant
        self._db: PostgresConnection | None = None
        self._ends_at = 0.0
        self._error: NoHost | None = None

    def pause_s(self, waited_s: float) -> float:
        """Return the time until the next attempt. It is well below the grace periods of a host."""
        pause_s = min(max(waited_s / 8, self._interval_s), 5 * self._interval_s)
        return pause_s * random.SystemRandom().uniform(0.75, 1.25)

    def begin(self) -> None:
        """Start to wait, after a lookup has found no host."""
        self._ends_at = SystemClock.monotonic() + _MAX_WAIT_S

    def continues(self, *, is_stopping: bool) -> bool:
        """Poll once. Return False if the caller must look the host up, as one that stops must."""
        with suppress(EmbedqError, ServerError, OSError):  # the lookup reports the error
            if not is_stopping and SystemClock.monotonic() < self._ends_at and self._poll():
                return True
        self.end()
        return False

    def _poll(self) -> bool:
        self._db = self._db or PostgresConnection(self._url, _SETTINGS)
        self._db.timeout_s = driver.RESPONSE_S
        has_session, free_connections = self._db.execute(election.VACANCY).fetchone()
        host = election.current_host(self._db) if has_session else None
        is_vacant = host is None and not election.is_reserved(self._db)
        if free_connections < _HOST_CONNECTIONS or driver.is_session_proxy(self._url):
            self._db.close()
            self._db = None
        if is_vacant:
            self._on_vacant()
        return host is None or not host.socket

    def explain(self, find_reason: Callable[[], NoHost]) -> NoHost:
        """Return the result of `find_reason`, which logs in. It is reused until the wait ends."""
        self._error = self._error or find_reason()
        return copy.copy(self._error)

    def end(self) -> None:
        """Stop waiting, and close the connection."""
        if self._db is not None:
            self._db.close()
        self._ends_at, self._db, self._error = 0.0, None, None
