"""A session that several calls share, and what its factories and handlers have changed in it."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from typing import TYPE_CHECKING, Any

from embedq.app.settings import TEST_DIRECTORY
from embedq.spark.consumers import state
from embedq.spark.consumers.definitions import (
    Definition,
    Definitions,
    HandlerChanges,
    Key,
    changed_keys,
    connect_checksums,
    copy_connect_view,
    read_definitions,
    redefine,
)
from embedq.spark.consumers.inheritance import FactoryRecord
from embedq.spark.sessions import SESSION_LOCK, default_session, is_alive, is_connect
from embedq.support.locks import new_rlock

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

_log = logging.getLogger("embedq.spark")

#: The sandbox, and the definitions of the application's session if they are known.
_ApplicationState = tuple[str | None, Definitions | None]


@dataclass
class _Period:
    """The state before a series of overlapping calls, whose changes cannot be told apart."""

    settings: state.Settings
    definitions: dict[Key, Definition] | None
    checksums: dict[Key, int] = field(default_factory=dict)
    calls: int = 0


class SharedSession:
    """The session of factories whose settings agree.

    If other settings were already in use, or a handler is isolated, it is a copy of `parent`.
    """

    def __init__(
        self,
        session: SparkSession,
        parent: SharedSession | None = None,
        *,
        is_isolated: bool = False,
    ) -> None:
        self.session = session
        self._parent = parent
        #: The session that is not a copy.
        self.root: SharedSession = self if parent is None else parent.root
        origin = None if parent is None or is_isolated else parent.origin or parent
        #: The session with which a shared copy has common definitions.
        self.origin: SharedSession | None = origin
        self.factories: list[FactoryRecord] = []
        #: The settings of the factories.
        self.settings: dict[str, str | None] = {}
        #: The values that settings had before a factory or handler changed them.
        self.originals: dict[str, str | None] = {}
        self._handler_changes: HandlerChanges = (
            HandlerChanges() if origin is None else origin._handler_changes  # noqa: SLF001
        )
        self._lock = new_rlock()
        self._period: _Period | None = None
        self._can_inspect = True
        self._has_had_calls = False
        self._common = {} if origin is None else read_definitions(session)
        self._factory_definitions: set[tuple[Key, Definition]] = set()
        #: The definitions that an isolated copy has from its parent.
        self._copied = self.definitions() if is_isolated else None
        self._followed: _ApplicationState = (os.environ.get(TEST_DIRECTORY), None)
        self._checksums = self._sandbox_checksums(self._copied or {})
        #: The Connect views that shared calls have left in sandboxes.
        self._handler_checksums: dict[Key, int] = {}

    @property
    def ancestors(self) -> list[SparkSession]:
        """The sessions from which this one was copied. The application can refer to them."""
        return [] if self._parent is None else [self._parent.session, *self._parent.ancestors]

    def _sandbox_checksums(self, views: Definitions) -> dict[Key, int]:
        """Return the checksums of Connect views, which only `follow_application` needs."""
        return connect_checksums(self.session, views) if TEST_DIRECTORY in os.environ else {}

    def add_factory(
        self, record: FactoryRecord, inherited: state.Settings, replaced: state.Settings
    ) -> None:
        """Add a factory that has `replaced` some values, and apply those that it has inherited."""
        # A running call may have changed a setting that was applied before.
        if missing := dict(inherited.items() - self.settings.items()):
            before = state.read_settings(self.session)
            state.write_settings(self.session, missing)
            self.originals = {key: before.get(key) for key in missing} | self.originals
        self.originals = {**replaced, **self.originals}
        self.settings |= record.settings
        self.factories.append(record)

    def follow_application(self) -> None:
        """Give an isolated copy the definitions that code outside the calls has changed.

        Connect does not reveal such a change cheaply, so its copies follow only in a new sandbox.
        """
        if self._parent is not None and self._application_state() != self._followed:
            with SESSION_LOCK:  # the definitions of a running factory are not yet known as its own
                self._follow(self._application_state())

    def _application_state(self) -> _ApplicationState:
        """Return a value that changes with the sandbox and the definitions of the application."""
        is_watched = self._copied is not None and not is_connect(self.session)
        return os.environ.get(TEST_DIRECTORY), self.root.definitions() if is_watched else None

    def _follow(self, latest: _ApplicationState) -> None:
        if self._parent is None or latest == self._followed:
            return
        self._parent._follow(latest)  # noqa: SLF001
        with self._lock:
            self._exchange_definitions()
            if self._copied is not None:
                self._copied = self._update_definitions(self._parent, self._copied)
            self._followed = latest

    def _update_definitions(self, parent: SharedSession, before: Definitions) -> Definitions:
        """Repeat the parent's changes, except those of factories, and return its definitions."""
        if is_alive(parent.session):
            source = parent.blank_copy(is_isolated=True)
        elif (successor := default_session()) is not None and is_alive(successor):
            source = state.copy(successor)  # a Connect copy outlives the session of one test
        else:
            return before
        try:
            now, own = read_definitions(source), read_definitions(self.session)
            checksums = connect_checksums(source, now)
            known = self._checksums.items() | parent._handler_checksums.items()
            replaced = {key for key, _ in checksums.items() - known}
            from_own_factory = {key for key, _ in self._factory_definitions}
            for key in {*changed_keys(before, now), *replaced} - from_own_factory:
                if (key, now.get(key) or before[key]) in parent._factory_definitions:
                    continue
                if is_connect(source) and key in now:
                    copy_connect_view(source, self.session, key[1])
                else:
                    redefine(self.session, own.get(key), now.get(key))
            self._checksums = checksums
            return now
        finally:
            state.close(source)

    def blank_copy(self, *, is_isolated: bool) -> SparkSession:
        """Return a copy without the settings of factories and handlers.

        A copy for sharing keeps the settings that Spark does not define, such as a catalog's, and
        the views and functions of handlers.
        """
        with self._lock:
            session, changes = state.copy(self.session), {}
            if self._period is not None:
                now = state.read_settings(session)
                changes = state.changed_settings(self._period.settings, now)
            if is_isolated:
                running_since = None if self._period is None else self._period.definitions
                self._handler_changes.undo(session, running_since)
            originals = changes | self.originals
            keys = [key for key in originals if is_isolated or state.is_modifiable(session, key)]
            state.write_settings(session, {key: originals[key] for key in keys})
        return session

    def definitions(self) -> Definitions | None:
        """Return the views and functions, or None unless the session could be inspected."""
        with suppress(Exception):  # `_new_period` reports the error
            return read_definitions(self.session) if self._can_inspect else None
        return None

    def keep_definitions(self, before: Definitions) -> None:
        """Attribute the changes since `before` to a factory, even if calls were running."""
        with self._lock:
            if (now := self.definitions()) is None:
                return
            for key in changed_keys(before, now):
                if key in now:
                    self._factory_definitions.add((key, now[key]))
                self._handler_changes.forget(key)
                if self._period is not None and (known := self._period.definitions) is not None:
                    known.pop(key, None)
                    known.update({key: now[key]} if key in now else {})

    def forget_file_listings(self) -> None:
        """Let the session see what other sessions have written to its tables."""
        session: Any = self.session
        if not is_connect(session):
            session._jsparkSession.sessionState().catalog().invalidateAllCachedTables()  # noqa: SLF001
        elif self._has_had_calls:
            _warn_about_file_listings()

    def conflicts_with(self, settings: state.Settings) -> bool:
        """Return whether a factory with `settings` needs another value, or default, of any."""
        keys = {key for key, _ in settings.items() ^ self.settings.items()}
        if not self.factories or not keys:
            return False
        blank = self.blank_copy(is_isolated=False)
        try:
            for key in keys:
                original = state.effective_setting(blank, key)
                values = {settings.get(key, original), self.settings.get(key, original)}
                if None in values:  # unsetting also removes the application's value
                    if state.is_modifiable(blank, key):
                        state.write_settings(blank, {key: None})
                    values.add(state.effective_setting(blank, key))
                if len(values - {None}) > 1:
                    return True
            return False
        finally:
            state.close(blank)

    @contextmanager
    def use(self) -> Iterator[SparkSession]:
        """Yield the session for one shared call, and record what the call changes in it."""
        session = self.session
        if state.COPIES and not is_connect(session):  # a running call may have written a table
            self.forget_file_listings()
        self._has_had_calls = True
        with self._lock:
            self._exchange_definitions()
            period = self._period = self._period or self._new_period()
            period.calls += 1
        try:
            yield session
        finally:
            with self._lock:
                period.calls -= 1
                if not period.calls:
                    self._period = None
                    self._record_changes(period)
                self._exchange_definitions()

    def _new_period(self) -> _Period:
        session = self.session
        settings = state.read_settings(session)
        try:
            if self._can_inspect:
                definitions = read_definitions(session)
                return _Period(settings, definitions, self._sandbox_checksums(definitions))
        except Exception as error:  # as on a server that is not Apache Spark
            if not is_alive(session):
                raise
            self._can_inspect = False
            _log.warning(
                "cannot list the views of the shared Spark session, so isolated runs can start "
                "with the views that shared calls have left: %s",
                error,
            )
        return _Period(settings, None)

    def _exchange_definitions(self) -> None:
        """Copy the definitions that have changed here or in the origin to the other session."""
        if self.origin is None or is_connect(self.session):
            return
        pair = (self.session, self.origin.session)
        for source, target in (pair, pair[::-1]):
            found = read_definitions(source)
            for key in changed_keys(self._common, found):
                redefine(target, self._common.get(key), found.get(key))
            self._common = found

    def _record_changes(self, period: _Period) -> None:
        changes = state.changed_settings(period.settings, state.read_settings(self.session))
        self.originals = changes | self.originals
        if (before := period.definitions) is not None:
            after = read_definitions(self.session)
            self._handler_changes.record(before, after)
            checksums = self._sandbox_checksums(after)
            self._handler_checksums.update(checksums.items() - period.checksums.items())


@cache  # warns once
def _warn_about_file_listings() -> None:
    _log.warning(
        "Spark handlers use several Connect sessions, so a shared one can miss what another "
        'writes to a table; remove spark_session="shared" from the handlers that read such a '
        "table, or run REFRESH TABLE in them"
    )
