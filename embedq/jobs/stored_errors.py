"""Store an exception as JSON, and build an equivalent one in a later run of the job.

No stored text is executed, and no `__init__` is called. A class is looked up among those that are
loaded, and its module is imported only if the application has imported the package.
"""

from __future__ import annotations

import importlib
import math
import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from itertools import islice
from typing import Any, Final, NoReturn, TypeVar, cast
from uuid import UUID

import msgspec

from embedq.jobs.stored_objects import (
    StoredHeaders,
    StoredObject,
    attributes_of,
    object_fields,
    public_headers,
)

T = TypeVar("T")

_TEXT_CHARS: Final = 4096
_ITEMS: Final = 100
_DEPTH: Final = 6
#: The characters of an error, where each value counts as 16 more. Later values become None.
_TOTAL_CHARS: Final = 1 << 16
_MAIN: Final = frozenset({"__main__", "__mp_main__"})
#: Marks the classes that this module creates.
_SUBSTITUTE: Final = "_embedq_substitute"
_CONVERTED: Final[dict[str, type]] = {
    cls.__name__: cls for cls in (datetime, date, timedelta, Decimal, UUID)
}
_PARSERS: Final[dict[str, Callable[[str], object]]] = {
    "bytes": lambda text: text.encode("latin-1"),
    "int": lambda text: int(text, 16),
    "float": float,
}
_CONTAINERS: Final[dict[str, Callable[[Any], object]]] = {
    cls.__name__: cls for cls in (list, tuple, set, frozenset, dict)
}


def encode_error(error: BaseException) -> bytes:
    """Return the class, message, arguments, attributes and cause of an exception as JSON."""
    return msgspec.json.encode(_Encoder().error(error, 0))


def decode_error(data: bytes, refuse: Callable[[str], NoReturn]) -> BaseException:
    """Return a stored exception. Damaged data raises ValueError, LookupError or TypeError.

    `refuse` is called with the reason, now or when the job reads a part that was not stored.
    """
    stored = msgspec.json.decode(data)
    module, name = stored["class"][0]
    if not _classes(BaseException, module, name) and module in sys.modules and "<" not in name:
        refuse(
            f"its class {module}.{name} is not defined; keep that name as an alias of the class"
        )
    return _error(stored)  # type: ignore[no-any-return]


class _Encoder:
    """Converts values to JSON. A value that JSON lacks becomes an object that names its type."""

    def __init__(self) -> None:
        self._remaining = _TOTAL_CHARS

    def error(self, error: BaseException, depth: int) -> dict[str, object]:
        classes = [cls for cls in type(error).__mro__ if issubclass(cls, BaseException)]
        stored: dict[str, object] = {
            "class": [_name(cls) for cls in classes if _SUBSTITUTE not in vars(cls)],
            "text": self._text(_safe_str(error)),
        }
        if isinstance(error, BaseExceptionGroup):
            members = error.exceptions[:_ITEMS] if depth < _DEPTH else [Exception()]
            stored["members"] = [self.error(each, depth + 1) for each in members]
            stored["args"] = [self._text(error.message)]
        else:
            stored["args"] = [self.value(each, depth + 1) for each in error.args[:_ITEMS]]
        if _is_pydantic_error(type(error)):
            details = error.errors(include_url=False)  # type: ignore[attr-defined]
            stored["pydantic"] = self.value([getattr(error, "title", ""), details], 0)
        attributes = islice(attributes_of(error), _ITEMS)
        stored["attributes"] = {name: self.value(value, depth + 1) for name, value in attributes}
        stored["cause"] = self.value(error.__cause__, depth + 1)
        return stored

    def value(self, value: object, depth: int) -> object:
        self._remaining -= 16
        if depth <= _DEPTH and self._remaining > 0:
            with suppress(Exception):  # the application's classes can override anything
                return self._convert(value, depth)
        return None

    def _convert(self, value: Any, depth: int) -> object:  # noqa: ANN401, C901, PLR0911
        if isinstance(value, Enum):
            plain = self.value(value.value, depth + 1)
            return {"class": [_name(type(value))], "enum": plain}
        if value is None or isinstance(value, bool):
            return value
        if isinstance(value, int):
            return int(value) if value.bit_length() < 64 else {"int": hex(value)}  # noqa: PLR2004
        if isinstance(value, float):
            return float(value) if math.isfinite(value) else {"float": repr(float(value))}
        if isinstance(value, str):
            return self._text(value)
        if isinstance(value, bytes | bytearray):
            return {"bytes": self._text(value[:_TEXT_CHARS].decode("latin-1"))}
        if isinstance(value, BaseException):
            return self.error(value, depth)
        for name, cls in _CONVERTED.items():
            if isinstance(value, cls):
                return {name: msgspec.to_builtins(value)}
        for name, container in _CONTAINERS.items():
            if isinstance(value, container):  # type: ignore[arg-type]
                items = islice(value.items() if name == "dict" else value, _ITEMS)
                return {name: [self.value(each, depth + (name != "dict")) for each in items]}
        if callable(getattr(value, "items", None)):
            pairs = islice(public_headers(value), _ITEMS)
            return {"headers": [self.value(each, depth) for each in pairs]}
        fields = islice(object_fields(value), _ITEMS)
        return {"object": {name: self.value(each, depth + 1) for name, each in fields}}

    def _text(self, text: str) -> str:
        self._remaining -= min(len(text), _TEXT_CHARS)
        return text[:_TEXT_CHARS].encode("utf-8", "backslashreplace").decode()


def _name(cls: type) -> tuple[str, str]:
    return str(cls.__module__), cls.__qualname__


def _safe_str(error: BaseException) -> str:
    with suppress(Exception):
        return str(error)
    return ""


def _value(stored: Any) -> object:  # noqa: ANN401
    if not isinstance(stored, dict):
        return stored
    with suppress(Exception):  # for example, a redaction has changed a number
        return _typed_value(stored)
    return None


def _typed_value(stored: dict[str, Any]) -> object:  # noqa: PLR0911
    if "enum" in stored:
        plain = _value(stored["enum"])
        return next((cls(plain) for cls in _classes(Enum, *stored["class"][0])), plain)
    if "class" in stored:
        return _error(stored)
    ((kind, content),) = stored.items()
    if kind in _CONTAINERS:
        return _CONTAINERS[kind](map(_value, content))
    if kind in _CONVERTED:
        return msgspec.convert(content, _CONVERTED[kind])
    if kind == "headers":
        return StoredHeaders(map(_value, content))  # type: ignore[arg-type]
    if kind == "object":
        return StoredObject({name: _value(each) for name, each in content.items()})
    return _PARSERS[kind](content)


def _is_pydantic_error(cls: type) -> bool:
    return any(each.__module__.startswith("pydantic_core") for each in cls.__mro__) and hasattr(
        cls, "from_exception_data"
    )


def _error(stored: dict[str, Any]) -> Any:  # noqa: ANN401
    """Build the exception with its own class, or else with its nearest base class."""
    for module, name in stored["class"]:
        classes = _classes(BaseException, module, name)
        # Each call of a function creates its local classes again. Any of them may be the one that
        # the job catches.
        for bases in (tuple(classes), tuple(classes[:1])) if classes else ():
            with suppress(Exception):
                return _with_message(bases, stored)
    return Exception(stored["text"])


def _with_message(bases: tuple[type[BaseException], ...], stored: dict[str, Any]) -> BaseException:
    """Return an instance of `bases`, or of a subclass if its message would be another."""
    text, error = stored["text"], _instance(bases[0], stored)
    if len(bases) == 1 and _safe_str(error) == text:
        return error
    module, name = _name(bases[0])
    namespace = {"__module__": module, "__qualname__": name, "__str__": lambda _: text}
    try:
        return _instance(type(bases[0].__name__, bases, {**namespace, _SUBSTITUTE: True}), stored)
    except TypeError:  # the class cannot have subclasses
        return error


def _instance(cls: Any, stored: dict[str, Any]) -> BaseException:  # noqa: ANN401
    args = tuple(map(_value, stored["args"]))
    if issubclass(cls, BaseExceptionGroup):
        members = [_error(each) for each in stored["members"]]
        error = BaseExceptionGroup.__new__(cls, str(args[0]), members)
        args = (*args, members)
    elif _is_pydantic_error(cls):  # it has no other constructor
        title, details = cast("Any", _value(stored["pydantic"]))
        custom = importlib.import_module("pydantic_core").PydanticCustomError
        lines = [
            each | {"type": custom(each["type"], each["msg"], each.get("ctx"))} for each in details
        ]
        error = cls.from_exception_data(title, lines)
    else:
        builtin = next(base for base in cls.__mro__ if base.__module__ == "builtins")
        try:
            error = builtin.__new__(cls)
        except TypeError:  # a class of an extension module
            error = cls.__new__(cls)
    fields = {"args": args, "__cause__": _value(stored["cause"])}
    for name, value in (fields | {k: _value(v) for k, v in stored["attributes"].items()}).items():
        with suppress(Exception):
            object.__setattr__(error, name, value)  # also for a frozen dataclass
    return error  # type: ignore[no-any-return]


def _classes(root: type[T], module: str, name: str) -> list[type[T]]:
    """Return the subclasses of `root` with a name, the newest first."""
    if module not in sys.modules and module.partition(".")[0] in sys.modules:
        with suppress(Exception):  # a package can import its modules on first use
            if not module.endswith("__main__"):
                importlib.import_module(module)
    found: object = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    if isinstance(found, type) and issubclass(found, root):
        return [found]
    classes: dict[type[T], None] = {}
    remaining = [root]
    while remaining:
        remaining += type.__subclasses__(cls := remaining.pop())
        # A script has another module name in a worker process, and when it is imported.
        is_in_module = cls.__module__ == module or not _MAIN.isdisjoint((module, cls.__module__))
        if cls.__qualname__ == name and is_in_module and _SUBSTITUTE not in vars(cls):
            classes[cls] = None
    return list(islice(classes, _ITEMS))
