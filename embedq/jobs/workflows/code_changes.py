"""Compare the loaded code with the code that has written a journal.

The rules are in docs/internals/workflows.md.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable, Mapping
from types import CodeType, FrameType, FunctionType
from typing import Any, Final

from embedq.jobs.workflows.callers import module_kind
from embedq.jobs.workflows.code_digest import PYTHON, digest, loaded_digests, wrapped_functions
from embedq.storage.read.journal import CodeDigest, StoredCode

#: The module and the name under which the job's own function is stored. Both can change.
_OWN: Final = ""
#: Unrelated functions of one module can have these names.
_ANONYMOUS: Final = ("<lambda>", "<genexpr>", "<listcomp>", "<setcomp>", "<dictcomp>", "_")


def _application_function(function: object) -> FunctionType | None:
    """Return the function that an application has written for a job."""
    if callable(function):
        function = inspect.unwrap(function)
    for each in wrapped_functions(function):
        if module_kind(each.__globals__.get("__name__")) == "application":
            return each
    return None


class CodeRecord:
    """The digests of the functions that call the steps and waits of a job."""

    def __init__(self, stored: StoredCode, function: object, *, has_entries: bool) -> None:
        self._function = own = _application_function(function)
        self._stored = set(stored.functions if stored.python == PYTHON else ())
        #: The functions that this run has found among the callers, by the `id` of their code.
        self._seen: dict[int, tuple[CodeType, CodeDigest]] = {}
        if own is not None:
            found = CodeDigest(_OWN, _OWN, digest(own.__code__), is_named=True)
            self._seen[id(own.__code__)] = (own.__code__, found)
        self.is_changed = any(map(self._differs, self._stored))
        #: Whether the run has started with entries that other code may have written.
        self.has_other_entries = self.is_changed or (has_entries and not self._stored)
        #: Whether the stored digests describe the loaded code, so that others can be added.
        self.is_current = not self.has_other_entries

    def _differs(self, stored: CodeDigest) -> bool:
        if stored.name == _OWN:
            own = self._function
            return own is not None and digest(own.__code__) != stored.digest
        namespace = self._namespace(stored.module)
        if not stored.is_named or namespace is None:  # the job may import the module later
            return False
        return stored.digest not in loaded_digests(namespace, stored.name)

    def _namespace(self, module: str) -> Mapping[str, Any] | None:
        if module == _OWN:
            return None if self._function is None else self._function.__globals__
        return getattr(sys.modules.get(module), "__dict__", None)

    def note(self, frames: Iterable[FrameType]) -> bool:
        """Record the callers of a step or wait. Return whether all of them were stored."""
        is_stored = True
        for frame in frames:
            code = frame.f_code
            if id(code) not in self._seen:
                self._seen[id(code)] = (code, self._describe(frame))
                if self._replaces_stored(self._seen[id(code)][1]):
                    self.is_changed, self.has_other_entries, self.is_current = True, True, False
            is_stored = is_stored and self._seen[id(code)][1] in self._stored
        return is_stored

    def _describe(self, frame: FrameType) -> CodeDigest:
        name, value = frame.f_code.co_qualname, digest(frame.f_code)
        module = _OWN
        if frame.f_globals is not self._namespace(_OWN):
            module = str(frame.f_globals.get("__name__")).replace("__mp_main__", "__main__")
        is_named = value in loaded_digests(self._namespace(module) or {}, name)
        return CodeDigest(module, name, value, is_named)

    def _replaces_stored(self, found: CodeDigest) -> bool:
        """Return whether a caller has the name of a stored function, but other code."""
        if found.name.rpartition(".")[2] in _ANONYMOUS:
            return False
        digests = {
            each.digest
            for each in list(self._stored)
            if each.name == found.name
            and (each.module == found.module or self._namespace(each.module) is None)
        }
        return bool(digests) and found.digest not in digests

    def _all_seen(self) -> list[CodeDigest]:
        return [found for _, found in list(self._seen.values())]

    def unsaved(self) -> StoredCode | None:
        """Return the digests that the next entry of the journal adds to the stored ones."""
        new = [each for each in self._all_seen() if each not in self._stored]
        return StoredCode(PYTHON, new) if new and self.is_current else None

    def note_saved(self, saved: StoredCode | None) -> None:
        """Record that the result of `unsaved` is stored."""
        if saved is not None:
            self._stored.update(saved.functions)

    def adopt(self) -> StoredCode:
        """Treat the loaded code as that of the journal. Return what replaces the stored code."""
        self._stored = set(functions := self._all_seen())
        self.is_changed, self.is_current = False, True
        return StoredCode(PYTHON, functions)
