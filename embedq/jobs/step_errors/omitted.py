"""Placeholders for the missing parts of a stored error. They can be formatted, but not used."""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, NoReturn

from embedq.jobs.step_errors.substitutions import Substitutions

#: Marks the classes that `substitute_class` creates, and lists the attributes that they replace.
SUBSTITUTE: Final = "_embedq_substitute"
#: The names of mapping keys whose values are not stored.
CREDENTIAL: Final = re.compile("authorization|cookie|key|token|secret|password", re.IGNORECASE)
#: The text of a placeholder.
NOT_STORED: Final = "<not stored>"
_REMEDY: Final = (
    "read the value inside the step, and raise an exception that contains only what the job needs"
)
_OPERATORS: Final = "add sub mul matmul truediv floordiv mod divmod pow lshift rshift and or xor"
_SPECIAL_METHODS: Final = (
    *(side + name for name in _OPERATORS.split() for side in ("", "r")),
    *("eq", "ne", "lt", "le", "gt", "ge", "hash", "bool", "neg", "pos", "abs", "invert", "round"),
    *("int", "float", "complex", "index", "bytes", "buffer", "fspath", "call", "reduce_ex"),
    *("len", "iter", "next", "reversed", "contains", "getitem", "setitem", "delitem"),
    *("enter", "exit", "aenter", "aexit", "aiter", "anext", "await"),
)
_is_inspecting: ContextVar[bool] = ContextVar("embedq_inspecting_error", default=False)


class NotStoredError(Exception):
    """A part cannot be stored or restored. The argument completes the phrase "the part ..."."""


@contextmanager
def inspecting() -> Iterator[None]:
    """Make placeholders raise `NotStoredError`, because the reader is not the job."""
    token = _is_inspecting.set(True)
    try:
        yield
    finally:
        _is_inspecting.reset(token)


class Reader(NamedTuple):
    """The run of a job that replays an error."""

    #: Refuses the replay with a reason.
    refuse: Callable[[str], NoReturn]
    #: Returns whether the job's function has exited. Its error is then only reported.
    has_exited: Callable[[], bool] = bool
    step: str = ""
    substitutions: Substitutions = Substitutions()

    def warn(self, problem: str) -> None:
        """Record that the error differs from the one in the earlier run."""
        self.substitutions.warnings.add((self.step, problem))


class Refusal(NamedTuple):
    """Why the part at `path`, such as "error.response", cannot be read."""

    reader: Reader
    path: str
    reason: str

    def __call__(self, suffix: str) -> NoReturn:
        """Refuse a read. `suffix` names the attribute or item that the job needs."""
        if _is_inspecting.get():
            raise NotStoredError(self.reason)
        if self.reader.has_exited():  # a read can no longer change what the job does
            raise AttributeError(f"{self.path}{suffix} {self.reason}")
        self.reader.refuse(f"the job reads {self.path}{suffix}, which {self.reason}; {_REMEDY}")

    def warn(self) -> None:
        """Record that the job can see a placeholder without a refusal."""
        substitutions = self.reader.substitutions
        substitutions.placeholder = substitutions.placeholder or (self.reader.step, self.path)
        self.log()

    def log(self) -> None:
        """Record a warning that a placeholder replaces the part."""
        self.reader.warn(
            f"a placeholder replaces {self.path}, which {self.reason}; if a branch or a result "
            f"depends on it, {_REMEDY}"
        )

    def text(self) -> str:
        """Return the text that is shown for the part."""
        if _is_inspecting.get():
            raise NotStoredError(self.reason)
        self.warn()
        return NOT_STORED


class Omitted:
    """A value that was not stored. Every operation except formatting refuses the replay."""

    __slots__ = ("_embedq_refuse",)

    def __init__(self, refuse: Refusal) -> None:
        self._embedq_refuse = refuse

    @property  # type: ignore[misc]
    def __class__(self) -> type:  # `isinstance` reads it, as `logging` does for every argument
        self._embedq_refuse.text()
        return type(self)

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401
        self._embedq_refuse(f".{name}")

    def _embedq_explain(self) -> str:
        """Return why the value cannot be encoded as JSON."""
        refusal = self._embedq_refuse
        return f"it contains {refusal.path}, which {refusal.reason}; {_REMEDY}"

    def __repr__(self) -> str:
        return self._embedq_refuse.text()

    def __format__(self, spec: str) -> str:
        return self._embedq_refuse.text() if spec else str(self)


def _refuse_operation(self: Omitted, *_: object, **__: object) -> NoReturn:
    self._embedq_refuse("")


for _name in _SPECIAL_METHODS:
    setattr(Omitted, f"__{_name}__", _refuse_operation)


def checked(value: object) -> Any:  # noqa: ANN401
    """Return a value, unless it was omitted."""
    if type(value) is Omitted:
        _refuse_operation(value)
    return value


class StoredObject(Omitted):
    """The stored attributes of an object that cannot be rebuilt.

    `stored` is its JSON, and `cls` is None if the class is unknown.
    """

    __slots__ = ("_embedq_class", "_embedq_fields", "_embedq_stored")

    def __init__(
        self, refuse: Refusal, stored: dict[str, Any], cls: type | None, fields: dict[str, Any]
    ) -> None:
        super().__init__(refuse)
        self._embedq_stored, self._embedq_class, self._embedq_fields = stored, cls, fields

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return self._embedq_class or super().__class__

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401
        if name in self._embedq_fields:
            return checked(self._embedq_fields[name])
        if self._embedq_class is None or {name, "__getattr__"} & {*self.__dir__()}:
            self._embedq_refuse(f".{name}")
        raise AttributeError(f"{self._embedq_class.__name__!r} object has no attribute {name!r}")

    def __dir__(self) -> list[str]:
        return [*{*self._embedq_fields, *dir(self._embedq_class or object)}]

    def __bool__(self) -> bool:
        if self._embedq_class is None and "status_code" in self._embedq_fields:
            return bool(self._embedq_fields.get("ok", True))  # only requests defines `ok`
        if self._embedq_class is None or {"__bool__", "__len__"} & {*self.__dir__()}:
            self._embedq_refuse("")
        return True

    def __repr__(self) -> str:
        return self._embedq_stored.get("repr") or super().__repr__()

    def __str__(self) -> str:
        return self._embedq_stored.get("str") or super().__repr__()


class StoredMapping(StoredObject):
    """The items of a mapping that cannot be rebuilt, such as the headers of an HTTP library."""

    __slots__ = ("_embedq_items",)

    def __init__(
        self, refuse: Refusal, stored: dict[str, Any], cls: type | None, items: list[Any]
    ) -> None:
        super().__init__(refuse, stored, cls, {})
        self._embedq_items = items

    def _find(self, key: object) -> list[object]:
        if isinstance(key, str) and self._embedq_stored.get("ignores_case", True):
            found = [v for k, v in self._embedq_items if str(k).lower() == key.lower()]
        else:
            found = [v for k, v in self._embedq_items if k == key]
        if len(found) > 1:  # libraries differ in how they combine repeated keys
            self._embedq_refuse(f"[{key!r}]")
        return found

    def __getitem__(self, key: object) -> object:
        if found := self._find(key):
            return checked(found[0])
        raise KeyError(key)

    def __contains__(self, key: object) -> bool:
        return bool(self._find(key))

    def __iter__(self) -> Iterator[object]:
        return iter(self.keys())

    def __len__(self) -> int:
        return len(self.keys())

    def __bool__(self) -> bool:
        return bool(self._embedq_items)

    def get(self, key: object, default: object = None) -> object:
        """Return the value for `key`, or `default`."""
        return checked(found[0]) if (found := self._find(key)) else default

    def keys(self) -> Any:  # noqa: ANN401
        """Return the keys."""
        return {key: self._find(key) for key, _ in self._embedq_items}.keys()

    def values(self) -> Any:  # noqa: ANN401
        """Return the values."""
        return {key: self[key] for key in self}.values()

    def items(self) -> Any:  # noqa: ANN401
        """Return the keys and values."""
        return {key: self[key] for key in self}.items()


class OmittedError(Exception):
    """A cause or context that cannot be replayed."""

    def __init__(self, refuse: Refusal) -> None:
        self._embedq_refuse = refuse

    def __getattribute__(self, name: str) -> Any:  # noqa: ANN401
        if not name.startswith("_"):  # a traceback reads only the special attributes
            self._embedq_refuse(f".{name}")
        return super().__getattribute__(name)

    def __repr__(self) -> str:
        return self._embedq_refuse.text()

    __str__ = __repr__


class OmittedStream(io.BufferedIOBase):
    """A response body that was not stored. It can be closed, but not read."""

    def __init__(self, placeholder: Omitted) -> None:
        self._placeholder = placeholder

    def read(self, *_: object) -> NoReturn:
        """Refuse the replay."""
        _refuse_operation(self._placeholder)

    read1 = readline = readinto = peek = seek = tell = fileno = read

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401
        return object.__getattribute__(self, name) if name[0] == "_" else self.read()


def substitute_class(
    bases: tuple[type, ...], attributes: dict[str, object], namespace: dict[str, object]
) -> Any:  # noqa: ANN401
    """Return a subclass with other attributes that has the name of its base and is equal to it."""
    base = bases[0]
    comparison = {
        "__eq__": lambda cls, other: other is cls or any(other is each for each in bases),
        "__hash__": lambda _: hash(base),
    }
    members = {
        "__module__": base.__module__,
        "__qualname__": base.__qualname__,
        "__class__": property(lambda _: base),
        SUBSTITUTE: list(attributes),
        **namespace,
    }
    metaclass = type("Substitute", (type(base),), comparison)
    cls = metaclass(str(members["__qualname__"]).rpartition(".")[2], bases, members)
    for name, value in attributes.items():
        setattr(cls, name, value)
    return cls
