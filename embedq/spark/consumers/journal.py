"""The latest command that has defined each view and function of a Spark Connect session.

The server lists only the names of the views, and cannot copy a function to another session.
"""

# ruff: noqa: ANN401

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

#: A kind, which is `VIEW` or a kind of function, and a name.
Key = tuple[str, str]
VIEW: Final = "view"
#: The key of a command that can have replaced any view.
ANY_VIEW: Final = (VIEW, "")
_serials: Final = count(1)


@dataclass(frozen=True, eq=False)
class Entry:
    """A command that has defined a view or function."""

    #: Executes the command in another session, if that is possible.
    repeat: Callable[[Any], object] | None = None
    #: Whether the server stores a query plan, which can differ if the command is repeated.
    has_plan: bool = True
    serial: int = field(default_factory=lambda: next(_serials))


#: Stands for a command that preceded the first call of a handler.
_UNKNOWN: Final = Entry(serial=0)


@dataclass
class Journal:
    """The entries of one session. Names are in lower case."""

    entries: dict[Key, Entry] = field(default_factory=dict)
    #: Returns the session, if it is known.
    session: Callable[[], Any] = lambda: None

    def copy(self) -> Journal:
        """Return the journal of a clone."""
        return Journal(self.entries.copy())

    def view(self, name: str) -> Entry:
        """Return the entry of a view that exists."""
        return self.entries.get((VIEW, name.lower())) or self.entries.get(ANY_VIEW, _UNKNOWN)

    def add_view(self, name: str, entry: Entry) -> None:
        """Add the entry of a view. Without a name, it replaces those of all views."""
        if not name:
            self.entries = {key: x for key, x in self.entries.copy().items() if key[0] != VIEW}
        self.entries[VIEW, name] = entry

    def discard(self, key: Key, entry: Entry) -> None:
        """Remove an entry, unless a later one has replaced it."""
        if (removed := self.entries.pop(key, entry)) is not entry:
            self.entries.setdefault(key, removed)


#: The journal of each client.
JOURNALS: Final[WeakKeyDictionary[Any, Journal]] = WeakKeyDictionary()


def journal_of(session: Any) -> Journal:
    """Return the journal of a session."""
    journal = JOURNALS.setdefault(session.client, Journal())
    journal.session = ref(session)
    return journal
