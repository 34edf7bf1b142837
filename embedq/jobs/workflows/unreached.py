"""The entries of a journal that a run has not reached yet."""

from __future__ import annotations

from collections.abc import Callable, Container

from embedq.storage.read.outline import Outline


class Unreached:
    """Compares an outline with the progress of a run.

    `reopened` are names without an entry. The code no longer leads to the `skipped` entries.
    """

    def __init__(
        self,
        outline: Outline,
        reopened: list[str],
        skipped: Container[str],
        is_reached: Callable[[str], bool],
    ) -> None:
        self._outline = outline
        self._is_reached = is_reached
        self._known = {*outline.parents, *outline.parents.values(), *reopened}
        self._remaining = [name for name in outline.finished if name not in skipped]

    def is_known(self, name: str) -> bool:
        """Return whether an earlier run has started a step or wait."""
        return name in self._known

    def finished(self, enclosing: Container[str] = ()) -> list[str]:
        """Return the finished entries at the top level, or directly in an `enclosing` step."""
        self._remaining = [name for name in self._remaining if not self._is_reached(name)]
        parents = self._outline.parents
        return [n for n in self._remaining if (outer := parents[n]) is None or outer in enclosing]

    def has_latest(self, enclosing: Container[str] = ()) -> bool:
        """Return whether an earlier run got further than this one has."""
        return not all(self._is_passed(name, enclosing) for name in self._outline.latest)

    def _is_passed(self, name: str | None, enclosing: Container[str]) -> bool:
        """Return whether the run has reached an entry, or has skipped it with its outer step."""
        seen: set[str] = set()
        while name is not None and name not in seen:
            if self._is_reached(name) and not (seen and name in enclosing):
                return True
            seen.add(name)
            name = self._outline.parents.get(name)
        return False
