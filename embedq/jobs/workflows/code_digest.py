"""Digests of loaded functions. They ignore file names, line numbers and docstrings."""

from __future__ import annotations

import dis
import gc
import re
import sys
from bisect import bisect_left
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from hashlib import blake2b
from itertools import pairwise, zip_longest
from types import CodeType, FunctionType
from typing import Any, Final

#: Digests are comparable only between interpreters that compile a function in the same way.
PYTHON: Final = (
    f"{sys.implementation.cache_tag}{getattr(sys, 'abiflags', '')}-{sys.flags.optimize}"
)

#: These instructions only mark a line, or extend the argument of the next one.
_PADDING: Final = frozenset({"NOP", "NOT_TAKEN", "EXTENDED_ARG"})
#: Python 3.13 and later fuse two of these if they are on the same line.
_FUSIBLE: Final = re.compile("(LOAD_FAST|STORE_FAST)(?:_BORROW)?(?=$|_LOAD_FAST|_STORE_FAST)")
_JUMPS: Final = frozenset({*dis.hasjrel, *dis.hasjabs})
#: The attributes in which decorators, methods, properties and jobs keep their function.
_WRAPPED: Final = ("__wrapped__", "__func__", "func", "fget", "function")
_WRAPPERS_MAX: Final = 50


@lru_cache(maxsize=4096)
def digest(code: CodeType) -> str:
    """Return the digest of a function, including the functions that it defines."""
    bytecode = dis.Bytecode(code)
    kept = [each for each in bytecode if each.opname not in _PADDING]
    offsets = [each.offset for each in kept for _ in _unfused(each)]
    parts: list[object] = []
    for each, following in pairwise([*kept, None]):
        assert each is not None  # noqa: S101
        if following is not None and following.argval == "__firstlineno__":  # of a class body
            continue
        if each.opcode in _JUMPS:
            parts.append((each.opname, bisect_left(offsets, each.argval)))
        elif each.opcode in dis.hasconst:
            parts.append((each.opname, _constant(code.co_consts[each.arg or 0])))
        else:
            parts += _unfused(each)
    for entry in getattr(bytecode, "exception_entries", ()):
        parts += (bisect_left(offsets, each) for each in (entry.start, entry.end, entry.target))
    return _hash(parts)


def function_digest(function: FunctionType) -> str:
    """Like `digest`, but including the default values that are text, which can name a step."""
    defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    parts = [digest(function.__code__), *(each for each in defaults if type(each) is str)]
    return _hash(parts) if parts[1:] else parts[0]


def text_digest(text: str) -> str:
    """Return the digest of a constant."""
    return _hash(text)


def _hash(parts: object) -> str:
    return blake2b(ascii(parts).encode(), digest_size=8).hexdigest()


def _unfused(instruction: dis.Instruction) -> list[tuple[str, object]]:
    """Return the name and the argument of each plain instruction that an instruction performs."""
    names = _FUSIBLE.findall(instruction.opname) or [instruction.opname]
    values = instruction.argval if len(names) > 1 else [instruction.argval]
    return list(zip(names, values, strict=True))


def _constant(value: object) -> object:
    if isinstance(value, CodeType):
        return digest(value)
    if isinstance(value, frozenset):  # its order differs between processes
        return sorted(ascii(_constant(each)) for each in value)
    if isinstance(value, tuple):
        return tuple(map(_constant, value))
    return hex(value) if type(value) is int else ascii(value)  # decimal digits are limited


def wrapped_functions(value: object) -> Iterator[FunctionType]:
    """Yield a function, or those that a decorator's result wraps, the outermost first."""
    found = [value]
    for each in found:
        if isinstance(each, FunctionType):
            yield each
        inner: list[object] = []
        for name in _WRAPPED:
            with suppress(Exception):  # a proxy can raise anything
                inner.append(getattr(each, name, None))
        for cell in each.__closure__ or () if isinstance(each, FunctionType) else ():
            with suppress(ValueError):  # it is empty
                inner += [cell.cell_contents] * (type(cell.cell_contents) is FunctionType)
        known = set(map(id, (None, *found)))
        found += [one for one in inner if id(one) not in known][: _WRAPPERS_MAX - len(found)]


def loaded_digests(namespace: Mapping[str, Any], qualname: str) -> dict[str, str]:
    """Return the functions that a module has under a qualified name, also by inheritance.

    The result maps the `function_digest` of each one to the `digest` of its code.
    """
    defined, separator, inner = qualname.partition(".<locals>")
    outermost, *path = defined.split(".")
    value = namespace.get(outermost)
    for name in path:
        owner, value = _member(value, name)
        qualname = f"{getattr(owner, '__qualname__', '')}.{name}{separator}{inner}"
    if value is None:
        return {}
    functions = list(wrapped_functions(value))
    codes = [each.__code__ for each in functions]
    for code in codes:
        if qualname.startswith(f"{code.co_qualname}."):
            codes += [each for each in code.co_consts if isinstance(each, CodeType)]
    return {
        digest(code) if function is None else function_digest(function): digest(code)
        for code, function in zip_longest(codes, functions)
        if code.co_qualname == qualname
    }


def live_digests(namespace: Mapping[str, Any], qualname: str) -> set[str]:
    """Return both digests of each function of a module that has a name. It searches the heap."""
    functions = [each for each in gc.get_referrers(namespace) if type(each) is FunctionType]
    named = [each for each in functions if each.__code__.co_qualname == qualname]
    return {*map(function_digest, named), *(digest(each.__code__) for each in named)}


def _member(value: object, name: str) -> tuple[type | None, object]:
    """Return the class that defines an attribute of a class, and that attribute."""
    for owner in value.__mro__ if isinstance(value, type) else ():
        for each in (name, f"_{owner.__name__.lstrip('_')}{name}"):
            if each in vars(owner):
                return owner, vars(owner)[each]
    return None, None
