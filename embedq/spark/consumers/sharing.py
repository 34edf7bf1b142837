"""A session that several calls share, and what its factories and handlers have changed in it."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from embedq.spark.consumers import listings, state, subjects
from embedq.spark.consumers.application import Application
from embedq.spark.consumers.definitions import (
    Definition,
    Definitions,
    HandlerChanges,
    changed_keys,
    read_definitions,
    redefine,
    redefine_all,
)
from embedq.spark.consumers.inheritance import FactoryRecord
from embedq.spark.consumers.journal import Key
from embedq.spark.sessions import SESSION_LOCK, is_alive, is_connect
from embedq.support.locks import new_rlock

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

_log = logging.getLogger("embedq.spark")

#: The result of `own_definitions` for some sessions.
_Snapshot = dict["SharedSession", Definitions | None]
#: The sessions that have had a shared call. Unlike a `WeakSet`, any thread can list it.
WITH_CALLS: WeakValueDictionary[int, SharedSession] = WeakValueDictionary()


@dataclass
class _Period:
    """The state before a series of overlapping calls, whose changes cannot be told apart."""

    settings: state.Settings
    definitions: dict[Key, Definition] | None
    calls: int = 0

    def exclude(self, key: Key, now: Definitions) -> None:
        """Keep the current state of a definition from counting as a change of these calls."""
        if self.definitions is not None:
            self.definitions.pop(key, None)
            self.definitions.update({key: now[key]} if key in now else {})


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
        self.application = Application(session)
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
        self._common = {} if origin is None else read_definitions(session)
        self._factory_definitions: set[tuple[Key, Definition]] = set()
        #: The definitions that an isolated copy has from its parent.
        self._copied = self.definitions() if is_isolated else None
        #: The definitions of the `_watched` sessions that an isolated copy has received.
        self._followed: _Snapshot = {}

    @property
    def ancestors(self) -> list[SparkSession]:
        """The sessions from which this one was copied. The application can refer to them."""
        return [] if self._parent is None else [self._parent.session, *self._parent.ancestors]

    @property
    def _watched(self) -> list[SharedSession]:
        """The root, and the copies between it and this session that the application has used.

        A factory that caches its session also returns such a copy to the application.
        """
        if (parent := self._parent) is None:
            return []
        is_used = parent is self.root or parent.session in state.USED_OUTSIDE
        return [*parent._watched, parent] if is_used else parent._watched  # noqa: SLF001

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
        """Give an isolated copy the definitions that code outside the calls has changed."""
        root = self.root
        if self._copied is None or not root.application.is_available(root.originals.copy()):
            return
        if self._snapshot() != self._followed:
            with SESSION_LOCK:  # the definitions of a running factory are not yet known as its own
                self._follow(self._snapshot())

    def _snapshot(self) -> _Snapshot:
        return {each: each.own_definitions() for each in self._watched}

    def _follow(self, latest: _Snapshot) -> None:
        if (parent := self._parent) is None or latest == self._followed:
            return
        parent._follow(latest)  # noqa: SLF001
        with self._lock:
            self._exchange_definitions()
            if self._copied is not None:
                now = latest[parent] if parent is self.root else parent.own_definitions()
                if now is None:
                    return
                self._update_definitions(self._copied, now, parent._factory_definitions)  # noqa: SLF001
                self._copied = now
            self._followed = latest

    def _update_definitions(
        self, before: Definitions, now: Definitions, ignored: Collection[tuple[Key, Definition]]
    ) -> None:
        """Repeat the parent's changes, except those of factories. Never drop what one has made."""
        changes = {key: now.get(key) for key in changed_keys(before, now)}
        own = read_definitions(self.session) if changes else {}
        for key, wanted in list(changes.items()):
            is_kept = wanted is None and (key, own.get(key)) in self._factory_definitions
            if is_kept or (key, wanted or before[key]) in ignored:
                del changes[key]
        redefine_all(self.session, own, changes)

    def own_definitions(self) -> Definitions | None:
        """Return the definitions without the changes of shared calls, if they are known."""
        if self.application.session is not self.session:
            return read_definitions(self.application.session)
        with self._lock:
            now = self.definitions() if self._period is None else self._period.definitions
            return None if now is None else self._handler_changes.originals(now)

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
            if is_isolated:
                originals |= self.root.application.changes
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
                self._exclude_from_calls(key, now)

    def _exclude_from_calls(self, key: Key, now: Definitions) -> None:
        self._handler_changes.forget(key)
        if self._period is not None:
            self._period.exclude(key, now)

    def attributing(self, subject: Key) -> AbstractContextManager[None]:
        """Attribute a block's change of a setting or view to the application, not to a call."""
        kind, name = subject
        if not is_alive(self.session):
            return nullcontext()
        if kind == subjects.SETTING:
            return self._attributing_setting(name)
        return self._attributing_view(subject)

    @contextmanager
    def _attributing_setting(self, key: str) -> Iterator[None]:
        before, had_calls = state.read_setting(self.session, key), self._period is not None
        yield
        with self._lock:
            if not had_calls and self._period is None:  # `Application.observe` will find it
                return
            if (value := state.read_setting(self.session, key)) != before:
                self.application.assign(key, value)
                if self._period is not None:
                    self._period.settings = {**self._period.settings, key: value}

    @contextmanager
    def _attributing_view(self, view: Key) -> Iterator[None]:
        before = self.definitions()
        yield
        with self._lock:
            if before is not None and (now := self.definitions()) is not None:
                for kind, name in changed_keys(before, now):
                    if (kind, name.lower()) == view:
                        self._exclude_from_calls((kind, name), now)

    def forget_file_listings(self) -> None:
        """Let the session see what other sessions have written to its tables."""
        session: Any = self.session
        if not is_connect(session):
            session._jsparkSession.sessionState().catalog().invalidateAllCachedTables()  # noqa: SLF001
        elif id(self) in WITH_CALLS:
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
        WITH_CALLS[id(self)] = self
        with self._lock:
            self._exchange_definitions()
            if (period := self._period) is None:
                period = self._new_period()
                self.application.pause()
                self._period = period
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
                return _Period(settings, read_definitions(session))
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
                if target is self.session and self._period is not None:
                    self._period.exclude(key, found)
            self._common = found

    def _record_changes(self, period: _Period) -> None:
        left: state.Settings = {}
        try:
            left = state.changed_settings(state.read_settings(self.session), period.settings)
        finally:
            self.application.resume_after_calls(left)
        self.originals = {key: period.settings.get(key) for key in left} | self.originals
        if (before := period.definitions) is not None:
            self._handler_changes.record(before, read_definitions(self.session))


class Template(SharedSession):
    """The session from which the runs of one isolated handler are copied."""

    def __init__(self, parent: SharedSession, factory: FactoryRecord) -> None:
        """Copy the session of a factory. Its `fixed` settings do not follow the root."""
        super().__init__(state.template(parent.session), parent, is_isolated=True)
        self._factory = factory
        self._applied: dict[SharedSession, state.Settings] = {}
        self._database = state.read_database(self.session)
        self._set_definitions(self._copied or {})

    @property
    def ancestors(self) -> list[SparkSession]:
        """The sessions that this one follows. The last one is not a copy."""
        found, current = super().ancestors, self.root.application.session
        return found if current in found else [current, *found]

    @contextmanager
    def use(self) -> Iterator[SparkSession]:
        """Yield a copy for one run, with the settings that the application has changed."""
        with ExitStack() as stack:
            with self._lock:
                self._follow_settings()
                run = state.isolated(self.session, self._defined, self._database)
                session = stack.enter_context(run)
            if not is_connect(session):  # there it would also discard cached data
                listings.refresh(session, self.listings)
            yield session

    def _follow_settings(self) -> None:
        from pyspark.errors import AnalysisException  # noqa: PLC0415

        for each in self._watched:
            wanted = self._wanted_settings(each)
            if pending := dict(wanted.items() - self._applied.get(each, {}).items()):
                try:
                    state.write_settings(self.session, pending)
                except AnalysisException:
                    # The database has been dropped. The next run tries to select it again.
                    wanted.pop(state.DATABASE, None)
                self._applied[each], self._database = wanted, state.read_database(self.session)

    def _wanted_settings(self, source: SharedSession) -> dict[str, str | None]:
        """Return the values of the settings that the application has ever changed in a session."""
        changes, restored = source.application.observe()
        unchanged = {**restored, **source.originals, **self._factory.settings}
        wanted = {key: unchanged[key] for key in restored} | dict(changes)
        fixed = self._factory.fixed if source is self.root else ()
        return {key: value for key, value in wanted.items() if key not in fixed}

    def _update_definitions(
        self, before: Definitions, now: Definitions, ignored: Collection[tuple[Key, Definition]]
    ) -> None:
        super()._update_definitions(before, now, ignored)
        self._set_definitions(read_definitions(self.session))

    def _set_definitions(self, definitions: Definitions) -> None:
        self._defined = definitions
        self.listings = listings.in_views(self.session, definitions)


@cache  # warns once
def _warn_about_file_listings() -> None:
    _log.warning(
        "Spark handlers use several Connect sessions, so a shared one can miss what another "
        'writes to a table; remove spark_session="shared" from the handlers that read such a '
        "table, or run REFRESH TABLE in them"
    )
