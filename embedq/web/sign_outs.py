"""The sessions that were signed out before they expired.

They are stored in the database, which all processes that serve a dashboard share.
"""

from __future__ import annotations

import logging
from contextlib import nullcontext

from embedq.access.observer import for_reading
from embedq.broker.backend import Backend
from embedq.errors import EmbedqError
from embedq.web.security import Session, oldest_valid_session
from embedq.web.source import Source

_log = logging.getLogger("embedq.web")


class SignOuts:
    """The sign-outs of one dashboard. Thread-safe. All methods may block."""

    def __init__(self, source: Source, *, read_only: bool) -> None:
        self._source = source
        self._read_only = read_only
        #: The sign-outs that could not be stored, which only this process knows.
        self._unstored: set[Session] = set()

    def contains(self, session: Session) -> bool:
        """Return whether a session was signed out. Raises EmbedqError if that is unknown."""
        return session in self._unstored or self._is_stored(session)

    def add(self, session: Session) -> bool:
        """End a session. Return whether the sign-out is stored for other processes."""
        self._unstored.add(session)
        try:
            problem = None if self._is_stored(session) else self._store(session)
        except EmbedqError as error:
            problem = error.message
        if problem is None:
            self._unstored.discard(session)
        else:
            _log.warning("a sign-out applies only to this process: %s", problem)
        return problem is None

    def _is_stored(self, session: Session) -> bool:
        return self._source.view(nullcontext).is_signed_out(session.id)

    def _store(self, session: Session) -> str | None:
        """Store a sign-out, or return why the dashboard must not open the database for it."""
        if (host := self._source.backend()) is not None:
            _record(host, session)
        elif self._read_only:
            return "the application is not running, and the dashboard is read-only"
        elif self._source.store().store.needs_migration:
            return "the application is not running, and its database has an earlier format"
        else:
            with self._source.writable() as backend:
                _record(for_reading(backend), session)
        return None


def _record(backend: Backend, session: Session) -> None:
    backend.admin.sign_out_add(session.id, session.issued * 1000, oldest_valid_session() * 1000)
