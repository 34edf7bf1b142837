"""Provide a handler with the session of its factory, and replace that session if it is lost."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Final, NoReturn
from weakref import WeakValueDictionary

from embedq.errors import SparkFailed
from embedq.spark import sessions, settings, stale_objects
from embedq.spark.consumers import state
from embedq.spark.consumers.factories import FactoryCall, forget_file_listings
from embedq.spark.consumers.inheritance import Factory
from embedq.spark.consumers.scope import entered, wrap_global_objects
from embedq.spark.consumers.sharing import SharedSession, Template
from embedq.spark.sessions import SESSION_LOCK, is_alive

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

_log = logging.getLogger("embedq.spark")

#: How often a factory may return a stopped session. The application may be replacing it.
_MAX_STOPPED_SESSIONS: Final = 5
#: The providers of all handlers. Unlike a `WeakSet`, it can be listed while a thread adds one.
_providers: WeakValueDictionary[int, SessionProvider] = WeakValueDictionary()


class SessionUnavailable(Exception):
    """The session factory raised or returned a stopped session."""


def check_submit() -> None:
    """Raise SparkFailed if this process has outlived its spark-submit."""
    if settings.has_submit_exited():
        raise SparkFailed(
            "the JVM of spark-submit has exited, and this process cannot start another",
            hint="run spark-submit again, for example from a process supervisor",
        )


def _declared_providers() -> list[SessionProvider]:
    providers = [reference() for reference in _providers.valuerefs()]
    return [each for each in providers if each is not None]


class SessionProvider:
    """Caches the result of the application's session factory until the session is lost."""

    def __init__(self, factory: Factory, *, is_isolated: bool) -> None:
        self.factory, self._is_isolated = factory, is_isolated
        self._source: SharedSession | None = None
        self._stopped_sessions = 0
        #: Whether the factory has selected dynamic overwrite, which a helper may do only once.
        self.was_dynamic = False
        _providers[id(self)] = self

    def get(self, handler: str) -> SharedSession:
        """Return a live session for `use`, calling the factory if needed.

        Raises:
            SessionUnavailable: A later call may succeed.
            SparkFailed: This process cannot get a session anymore.
        """
        source = self._source
        if source is not None and is_alive(source.session):
            return source
        with SESSION_LOCK:
            if self._source is None or self._source is source:  # no other thread has replaced it
                self._source = self._create(handler)
            return self._source

    def is_running(self) -> bool:
        """Return whether the session that `get` last returned is alive."""
        return self._source is not None and is_alive(self._source.session)

    def _create(self, handler: str) -> SharedSession:
        sessions.discard_lost_session()
        if self._source is not None and sessions.default_session() is None:
            stale_objects.reset_functions()  # the JVM may have outlived their context
        providers = _declared_providers()
        factories = [each.factory for each in providers]
        call = FactoryCall(self.factory, factories, is_isolated=self._is_isolated)
        if self._is_isolated:
            wrap_global_objects()
        with call.pausing_applications():
            shared = self._call_factory(call, providers, handler)
        if not self._is_isolated:
            return shared
        if not state.can_copy(shared.session):
            raise SparkFailed(
                f"cannot give each run of {handler} its own session: with Spark Connect, that "
                "requires PySpark 4.1 or later",
                hint='upgrade PySpark and the server, or pass spark_session="shared" to let the '
                "calls share their views and settings",
            )
        return Template(shared, call.record)

    def _call_factory(
        self, call: FactoryCall, providers: list[SessionProvider], handler: str
    ) -> SharedSession:
        stale_objects.take_error()  # checking a lost session also raises it
        try:
            with entered(call):
                session = self.factory()
        except Exception as error:
            self.was_dynamic |= call.overwrites_dynamically
            check_submit()
            if stale_objects.take_error() is not None:
                self._reject_stopped_session()
            if call.copy_error is not None:  # the factory is not the cause
                raise call.copy_error from None
            text = f"{type(error).__name__}: {error}"
            raise SessionUnavailable(f"the session factory failed: {text}") from error
        if not is_alive(session):
            self._reject_stopped_session()
        self._stopped_sessions = 0
        peers = [each for each in providers if each.factory == self.factory]
        shared = call.finish(session, handler, was_dynamic=any(x.was_dynamic for x in peers))
        for each in peers:
            each.was_dynamic = call.overwrites_dynamically
        return shared

    def _reject_stopped_session(self) -> NoReturn:
        self._stopped_sessions += 1
        text = "the session factory did not return a running session"
        remedy = "it must call embedq.spark.session() or getOrCreate() each time"
        if self._stopped_sessions >= _MAX_STOPPED_SESSIONS:
            raise SparkFailed(text, hint=f"restart the process; to recover without that, {remedy}")
        raise SessionUnavailable(f"{text}; {remedy}")

    @contextmanager
    def use(self, source: SharedSession, handler: str) -> Iterator[SparkSession]:
        """Yield the session for one call of a handler."""
        source.follow_application()
        stack = ExitStack()
        session = stack.enter_context(source.use())
        try:
            yield session
        finally:
            try:
                stack.close()
                forget_file_listings(session)
            except Exception:  # noqa: BLE001 - the outcome of the call stands
                if is_alive(source.session):
                    _log.exception("cannot clean up the Spark session of %s", handler)
