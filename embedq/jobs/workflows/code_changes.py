"""Compare the loaded code with the code that has written a journal.

The rules are in docs/internals/workflows.md.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from types import CodeType, FrameType, FunctionType
from typing import Any, Final

from embedq.jobs.workflows.callers import module_kind
from embedq.jobs.workflows.code_digest import (
    PYTHON,
    digest,
    function_digest,
    live_digests,
    loaded_digests,
    text_digest,
    wrapped_functions,
)
from embedq.jobs.workflows.name_constants import constant_text, constants_of, is_part_of
from embedq.storage.read.journal import CodeDigest, StoredCode
from embedq.support.frames import variables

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
        self._seen: dict[int, tuple[CodeType, list[CodeDigest]]] = {}
        #: The texts of their constants by module and path, until one is part of a step's name.
        self._constants: dict[tuple[str, str], str] = {}
        #: The constants that have been part of a name.
        self._naming: dict[tuple[str, str], CodeDigest] = {}
        if own is not None:
            found = CodeDigest(_OWN, _OWN, function_digest(own), is_named=True)
            self._seen[id(own.__code__)] = (own.__code__, [found])
            self._add_constants(own.__code__, own.__globals__)
        self.is_changed = any(map(self._differs, self._stored))
        #: Whether the run has started with entries that other code may have written.
        self.has_other_entries = self.is_changed or (has_entries and not self._stored)
        #: Whether the stored digests describe the loaded code, so that others can be added.
        self.is_current = not self.has_other_entries

    def _differs(self, stored: CodeDigest) -> bool:
        if stored.name == _OWN:
            own = self._function
            return own is not None and function_digest(own) != stored.digest
        namespace = self._namespace(stored.module)
        if not stored.is_named or namespace is None:  # the job may import the module later
            return False
        if (text := constant_text(namespace, stored.name)) is not None:
            return stored.digest != text_digest(text)
        return stored.digest not in loaded_digests(namespace, stored.name)

    def _namespace(self, module: str) -> Mapping[str, Any] | None:
        if module == _OWN:
            return None if self._function is None else self._function.__globals__
        return getattr(sys.modules.get(module), "__dict__", None)

    def note(self, frames: Sequence[FrameType]) -> bool:
        """Record the callers of a step or wait. Return whether all of them were stored."""
        is_stored = True
        for frame in frames:
            code = frame.f_code
            if id(code) not in self._seen:
                found = self._describe(frame)
                self._seen[id(code)] = (code, [found, *self._aliases(frame, frames)])
                self._add_constants(code, frame.f_globals)
                if self._replaces_stored(found, frame):
                    self.is_changed, self.has_other_entries, self.is_current = True, True, False
            is_stored = is_stored and self._seen[id(code)][1][0] in self._stored
        return is_stored

    def _add_constants(self, code: CodeType, namespace: Mapping[str, Any]) -> None:
        module = self._module(namespace)
        for path, text in constants_of(code, namespace):
            self._constants[module, path] = text

    def note_name(self, name: str) -> None:
        """Record the constants of the callers that are part of the name of a step or wait."""
        if not self._constants:
            return
        for key, text in self._constants.copy().items():
            if is_part_of(text, name):
                self._naming.setdefault(key, CodeDigest(*key, text_digest(text), is_named=True))
                self._constants.pop(key, None)

    def _describe(self, frame: FrameType) -> CodeDigest:
        name, value = frame.f_code.co_qualname, digest(frame.f_code)
        module = self._module(frame.f_globals)
        return self._look_up(module, name, value) or CodeDigest(module, name, value, False)

    def _module(self, namespace: Mapping[str, Any]) -> str:
        if namespace is self._namespace(_OWN):
            return _OWN
        return str(namespace.get("__name__")).replace("__mp_main__", "__main__")

    def _look_up(self, module: str, name: str, code_digest: str) -> CodeDigest | None:
        """Return the digest of the function with a name, if that has the given code."""
        for full, code in loaded_digests(self._namespace(module) or {}, name).items():
            if code == code_digest:
                return CodeDigest(module, name, full, is_named=True)
        return None

    def _aliases(self, frame: FrameType, stack: Sequence[FrameType]) -> Iterator[CodeDigest]:
        """Yield a function as the modules of a stack import it, and as its object inherits it."""
        code = frame.f_code
        names = {code.co_qualname}
        modules = {self._module(each.f_globals) for each in stack} | {_OWN}
        if code.co_argcount and code.co_varnames[0] in {"self", "cls"}:
            receiver = variables(frame).get(code.co_varnames[0])
            owner = receiver if isinstance(receiver, type) else type(receiver)
            names.add(f"{owner.__qualname__}.{code.co_name}")
            modules.add(self._module(self._namespace(owner.__module__) or {}))
        for module, name in product(sorted(modules), sorted(names)):
            if (found := self._look_up(module, name, digest(code))) is not None:
                yield found

    def _replaces_stored(self, found: CodeDigest, frame: FrameType) -> bool:
        """Return whether a caller has the name of a stored function, but other code."""
        digests = {
            each.digest
            for each in list(self._stored)
            if each.name == found.name
            and (each.module == found.module or self._namespace(each.module) is None)
        }
        if not digests or found.digest in digests:
            return False
        if found.name.rpartition(".")[2] not in _ANONYMOUS:
            return True
        if "<locals>" in found.name:  # the digest of its outer function includes it
            return False
        digests.difference_update(each.digest for each in self._all_seen())
        live = live_digests(frame.f_globals, found.name) if digests else set()
        return found.digest in live and not digests <= live  # `gc.freeze` hides all of them

    def _all_seen(self) -> list[CodeDigest]:
        functions = (each for _, found in list(self._seen.values()) for each in found)
        return [*dict.fromkeys(functions), *self._naming.copy().values()]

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
