"""The settings that code outside factories and calls has changed in a session."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from embedq.spark.consumers import state
from embedq.spark.sessions import default_session, is_alive, is_connect
from embedq.support.locks import new_rlock

if TYPE_CHECKING:
    from pyspark.sql import SparkSession


class Application:
    """Watches the settings of one session.

    A change between `pause` and `resume` belongs to other code, unless it is passed to `assign`.
    """

    def __init__(self, session: SparkSession) -> None:
        self.session = session
        #: The latest value that the application has given to each setting. It is never mutated.
        self.changes: state.Settings = {}
        #: The settings that it has changed and set back, with their values. It is never mutated.
        self._restored: state.Settings = {}
        #: For each changed setting, the value that the application found, and `changes` back then.
        self._found: dict[str, tuple[str | None, state.Settings]] = {}
        #: The settings that shared calls have changed. Setting one back is also a choice.
        self._left_by_calls: set[str] = set()
        self._known: state.Settings = state.read_settings(session)
        self._pauses = 0
        self._lock = new_rlock()

    def settings(self) -> state.Settings:
        """Return the settings of the session, with the values that the application chose."""
        return {**state.read_settings(self.session), **self.changes}

    def is_available(self, configured: Iterable[str]) -> bool:
        """Return whether there is a running session, and replace one that has ended.

        A Connect copy outlives its original, as if each test has its own session. The successor
        lacks the settings that factories and handlers have `configured`, which is no change.
        """
        if not is_connect(self.session) or is_alive(self.session):
            return True
        successor = default_session()
        if successor is None or successor in state.COPIES or not is_alive(successor):
            return False
        with self._lock:
            self.session = successor
            self._ignore(configured)
        return True

    def observe(self) -> tuple[state.Settings, state.Settings]:
        """Update and return `changes`, and the settings that the application has only restored."""
        with self._lock:
            if not self._pauses and is_alive(self.session):
                now = state.read_settings(self.session)
                for key, before in state.changed_settings(self._known, now).items():
                    self._record(key, before, now.get(key))
                self._known = now
            return self.changes, self._restored

    def assign(self, key: str, value: str | None) -> None:
        """Record a change that is known to be the application's, even during a pause."""
        with self._lock:
            self._record(key, self._known.get(key), value)
            self._known = {**self._known, key: value}

    def _record(self, key: str, before: str | None, value: str | None) -> None:
        """Record a change. Restoring a value that a factory has left does not choose it."""
        found, earlier = self._found.setdefault(key, (before, self.changes))
        changes, restored = {**self.changes, key: value}, dict(self._restored)
        restored.pop(key, None)
        if value == found and key not in self._left_by_calls:
            del self._found[key]
            if key in earlier:
                changes[key] = earlier[key]
            else:
                restored[key] = changes.pop(key)
        self.changes, self._restored = changes, restored

    def pause(self) -> None:
        """Stop observing, because a factory or a shared call can change the session."""
        with self._lock:
            self.observe()
            self._pauses += 1

    def resume(self, changed: Iterable[str]) -> None:
        """End a pause, during which a factory has `changed` settings."""
        with self._lock:
            self._pauses -= 1
            self._ignore(changed)

    def resume_after_calls(self, left: state.Settings) -> None:
        """End a pause for shared calls. `left` has the values that they have changed."""
        with self._lock:
            self._pauses -= 1
            self._left_by_calls.update(left)
            self._known = {**self._known, **left}

    def restart(self) -> None:
        """Treat all changes since the last observation as those of other code."""
        with self._lock:
            if is_alive(self.session):
                self._known = state.read_settings(self.session)

    def _ignore(self, keys: Iterable[str]) -> None:
        if (ignored := set(keys)) and is_alive(self.session):
            now = state.read_settings(self.session)
            for key in ignored & state.changed_settings(self._known, now).keys():
                self._found.pop(key, None)
            self._known = {**self._known, **{key: now.get(key) for key in ignored}}
