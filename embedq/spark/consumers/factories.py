"""Call session factories, so that each handler runs with the settings of its own.

`getOrCreate()` applies a factory's settings to the one session of the process. A factory that
would change the settings of another receives a copy of that session instead.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, Final

from embedq.spark import sessions
from embedq.spark.consumers import state
from embedq.spark.consumers.inheritance import Factory, FactoryRecord, inherit
from embedq.spark.consumers.scope import Scope, wrap_catalogs
from embedq.spark.consumers.sharing import SharedSession
from embedq.spark.sessions import is_alive

if TYPE_CHECKING:
    from pyspark.sql import SparkSession
    from pyspark.sql.conf import RuntimeConfig

_CACHED_FUNCTION: Final[type[Any]] = type(functools.cache(object))
#: The sessions that factories have produced. `SESSION_LOCK` guards the list.
_shared: list[SharedSession] = []


def forget_file_listings(writer: SparkSession) -> None:
    """Let the other sessions see what one session has written to their tables."""
    for other in _shared:
        if other.session is not writer:
            other.forget_file_listings()


def _shared_session(session: SparkSession) -> SharedSession:
    for each in _shared:
        if each.session == session:  # it can be an alias
            return each
    _shared.append(SharedSession(session))
    return _shared[-1]


def _forget_unused_sessions() -> None:
    """Keep only the running sessions that have a factory, or are the root of one that has."""
    in_use = set()
    for shared in _shared:
        if shared.factories:
            in_use.add(shared)
            in_use.add(shared.root)
    _shared[:] = [each for each in _shared if each in in_use and is_alive(each.session)]


class FactoryCall(Scope):
    """One call of a factory, and the settings that it requests."""

    def __init__(
        self, factory: Factory, declared: Sequence[Factory], *, is_isolated: bool
    ) -> None:
        """Read the state before the call. `declared` has the factories of all handlers."""
        super().__init__(None)
        #: Set if `getOrCreate()` has raised because the session could not be copied.
        self.copy_error: Exception | None = None
        self._factory = factory
        self._is_isolated = is_isolated
        self._record = FactoryRecord(factory)
        self._other_factories = [each for each in declared if each != factory]
        #: The latest result of `getOrCreate()`.
        self._received: SparkSession | None = None
        #: The settings of a session that the factory has started.
        self._initial: Mapping[str, str] = {}
        _forget_unused_sessions()
        self._default = sessions.default_session()
        if self._default is not None:
            _shared_session(self._default)
        self._definitions = {each: each.definitions() for each in _shared}
        self._before = {each.session: state.read_settings(each.session) for each in _shared}
        self._existing = {id(session) for session in self._before}
        for shared in _shared:
            for record in shared.factories:
                self._existing.update(record.used)
        self._caches = [x for x in self._other_factories if isinstance(x, _CACHED_FUNCTION)]
        self._record.cached = {each: {} for each in self._newly_cached()}
        if self._other_factories:
            wrap_catalogs()
        self._hits = {each: each.cache_info().hits for each in self._caches}
        #: The cached factories that were used before the first `getOrCreate()`.
        self._called: list[Factory] = []

    @property
    def overwrites_dynamically(self) -> bool:
        """Whether the factory has selected dynamic partition overwrite."""
        return self._record.overwrites_dynamically

    @property
    def record(self) -> FactoryRecord:
        """What the factory has requested. It is complete after `finish`."""
        return self._record

    @contextmanager
    def pausing_applications(self) -> Iterator[None]:
        """Keep the settings that the factory names from counting as the application's changes."""

        def resume(shared: SharedSession) -> None:
            record = self._record
            keys = set(record.assigned)
            if shared.session == self.session or any(x is record for x in shared.factories):
                keys |= {*record.options, *record.settings}
            shared.application.resume(keys)

        existing = list(_shared)
        with ExitStack() as stack:
            for shared in existing:
                shared.application.pause()
                stack.callback(resume, shared)
            yield
            for shared in _shared:
                if shared not in existing:
                    shared.application.restart()

    @contextmanager
    def assigning(self, conf: RuntimeConfig, key: str, /) -> Iterator[None]:
        """Record that the factory names a setting, even if it does not change the value."""
        self._note_caches()
        yield
        values = self._record.assigned.setdefault(key, set())
        if key != state.DATABASE:  # reading it would load a catalog that may lack its settings
            self._record.latest[key] = conf.get(key, None)
            values.add(self._record.latest[key])

    def executing(self, session: SparkSession, sql: str, /) -> AbstractContextManager[None]:
        """Record the setting that a statement names."""
        key = state.named_setting(sql)
        return nullcontext() if key is None else self.assigning(session.conf, key)

    def _newly_cached(self) -> list[Factory]:
        """Return the factories whose `functools.cache` is full, and not yet in the record."""
        full = [each for each in self._caches if each.cache_info().currsize]
        return [each for each in full if each not in self._record.cached]

    def _note_caches(self) -> None:
        """Record the settings of a cached factory that this one has called, and may extend."""
        if self.session is not None:
            for each in self._newly_cached():
                named, _ = self._read_changes(self.session)
                # An earlier builder or a `conf.unset()` can belong to either factory.
                is_known = len(self._record.builders) == 1 and None not in named.values()
                self._record.cached[each] = named if is_known else None

    def _read_changes(self, session: SparkSession) -> tuple[state.Settings, state.Settings]:
        """Return the settings that the call has named or changed, and the values it replaced."""
        now = state.read_settings(session)
        replaced = state.changed_settings(self._before.get(session, now), now)
        keys = {*self._record.options, *self._record.assigned, *replaced}
        return {key: now.get(key) for key in keys}, replaced

    def get_or_create(
        self, options: Mapping[str, str], original: Callable[[], SparkSession]
    ) -> SparkSession:
        """Apply the options to a session on which no call needs other values."""
        self._note_caches()
        if not self._record.builders:
            self._called = [x for x, hits in self._hits.items() if x.cache_info().hits > hits]
        self._record.builders.append(options)
        self._record.latest.update(options)
        if self.session is None and self._default is not None and is_alive(self._default):
            try:
                self.session = self._select(_shared_session(self._default), options)
            except Exception as error:
                self.copy_error = error
                raise
            sessions.set_active(self.session)
        self.session = session = super().get_or_create(options, original)
        if session not in self._before:
            self._before[session] = state.read_settings(session)
            self._initial = options
        if self._received is None or self._received != session:
            # If another factory returns the object from a cache, it identifies this call.
            needs_alias = self._other_factories and id(session) in self._existing
            self._received = state.alias(session) if needs_alias else session
            self._record.used[id(self._received)] = self._received
        return self._received

    def _select(self, default: SharedSession, options: state.Settings) -> SparkSession:
        """Return a session to which the options can be applied without affecting any call."""
        family = [] if self._is_isolated else [x for x in _shared if default in (x, x.origin)]
        for each in family:
            if any(record.factory == self._factory for record in each.factories):
                return each.session
        for each in family:
            if not each.conflicts_with(options):
                return each.session
        return self._separate(default).session

    def _separate(self, shared: SharedSession) -> SharedSession:
        session = shared.blank_copy(is_isolated=self._is_isolated)
        separate = SharedSession(session, shared, is_isolated=self._is_isolated)
        self._before[session] = state.read_settings(session)
        self._definitions[separate] = separate.definitions()
        _shared.append(separate)
        return separate

    def finish(self, returned: SparkSession, handler: str, *, was_dynamic: bool) -> SharedSession:
        """Return the session for the calls of the factory, given its result. See `inherit`."""
        shared = _shared_session(returned)
        session = shared.session
        self._note_caches()
        self._transfer_settings(shared)
        named, replaced = self._read_changes(session)
        earlier = [x for each in _shared if each.root is shared.root for x in each.factories]
        kept = None if id(returned) in self._record.used else returned
        inherited = inherit(
            self._factory,
            named,
            earlier,
            kept,
            may_be_active=self.has_read_active_session,
            was_dynamic=was_dynamic,
            called=self._called,
        )
        if session is self.session:
            defaults = sessions.defaults_of(session)
            shared.originals |= {key: defaults.get(key) for key in self._initial}
        self._record.used[id(returned)] = returned
        self._record.created = self._record.used.keys() - self._existing
        self._record.complete({**inherited.settings, **named}, replaced, shared.originals)
        if (definitions := self._definitions.get(shared, {})) is not None:
            shared.keep_definitions(definitions)
        # The factory may have bypassed `_select` with `conf.set()` or a cached session.
        if shared.factories or (inherited.settings and shared is shared.root):
            state.write_settings(session, replaced)
            if self._needs_copy(shared):
                shared = self._separate(shared)
                replaced = {key: self._before[shared.session].get(key) for key in named}
            state.write_settings(shared.session, named)
        shared.add_factory(self._record, inherited.settings, replaced)
        self._record.find_fixed(shared.root.application.settings(), named, earlier)
        inherited.warn(self._factory, handler, shared.session)
        return shared

    def _transfer_settings(self, target: SharedSession) -> None:
        """Repeat what the factory has set in a copy, if it returns the session of a variable."""
        if self.session is None or self.session is target.session or not is_alive(self.session):
            return
        if _shared_session(self.session).root is target.root:
            values, changed = self._read_changes(self.session)
            _, changed_in_target = self._read_changes(target.session)
            keys = {*self._record.options, *changed} - changed_in_target.keys()
            state.write_settings(target.session, {key: values[key] for key in keys})

    def _needs_copy(self, shared: SharedSession) -> bool:
        if not shared.factories:  # inherited settings must not change the application's session
            return True
        return self._is_isolated or shared.conflicts_with(self._record.settings)
