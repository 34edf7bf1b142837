"""Which objects a stored error can rebuild, and how their state is read and written.

Only classes that hold data are rebuilt. An instance of any other class could own a resource.
"""

from __future__ import annotations

import io
import json
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import datetime, time, timezone
from functools import partial
from types import GetSetDescriptorType, MemberDescriptorType, ModuleType, SimpleNamespace
from typing import Any, Final, NamedTuple

import msgspec

from embedq.jobs.step_errors.http_headers import without_credentials
from embedq.jobs.step_errors.omitted import SUBSTITUTE

#: The classes whose subclasses are stored as their content and their attributes.
_MUTABLE: Final = (OrderedDict, defaultdict, dict, list, set)
_IMMUTABLE: Final = (str, bytes, int, float, tuple, frozenset)
_RESPONSES: Final = frozenset({"requests.Response", "httpx.Response"})
_REQUESTS: Final = frozenset({"requests.PreparedRequest", "requests.Request", "httpx.Request"})
#: The properties of HTTP responses that `except` blocks commonly read. They perform no I/O.
_RESPONSE_FIELDS: Final = ("headers", "ok", "reason_phrase", "is_client_error", "is_server_error")
_NOT_STATE: Final = frozenset({"__dict__", "__weakref__"})


class Converter(NamedTuple):
    """Converts a value to plain data, and the class and that data back to the value."""

    to_data: Callable[[Any], object]
    from_data: Callable[[Any, Any], object] = lambda cls, data: cls(data)


def short_name(cls: type) -> str:
    """Return the package and name of a class, which do not change when a library moves it."""
    package = str(cls.__module__).partition(".")[0].lstrip("_")
    return f"{'httpx' if package == 'httpx2' else package}.{cls.__qualname__}"  # a fork of httpx


def inherits(cls: type, *names: str) -> bool:
    """Return whether a class has a base with one of the short names. This imports nothing."""
    return any(short_name(each) in names for each in cls.__mro__)


def declared_class(module: object, name: str) -> type | None:
    """Return the class with a qualified name in a module, without calling any of its code."""
    found = module
    for part in name.split("."):
        found = vars(found).get(part) if isinstance(found, ModuleType | type) else None
    return found if isinstance(found, type) else None


def _time_data(value: datetime | time) -> object:
    if value.tzinfo is None or type(value.tzinfo) is timezone:
        return [value.isoformat(), value.fold, None]
    return [value.replace(tzinfo=None).isoformat(), value.fold, value.tzinfo.key]  # type: ignore[attr-defined]


def _time(cls: Any, data: list[Any]) -> object:  # noqa: ANN401
    from zoneinfo import ZoneInfo  # noqa: PLC0415  # slow to import

    value = cls.fromisoformat(data[0]).replace(fold=data[1])
    return value if data[2] is None else value.replace(tzinfo=ZoneInfo(data[2]))


def _message_data(message: Any) -> object:  # noqa: ANN401
    return [list(map(list, without_credentials(message.raw_items()))), message.get_payload()]


def _message(cls: Any, data: list[Any]) -> object:  # noqa: ANN401
    message = cls()
    for name, value in data[0]:
        message.set_raw(name, value)
    message.set_payload(data[1])
    return message


def _buffer(cls: type[io.BytesIO], data: list[Any] | None) -> object:
    buffer = cls(data[0] if data else b"")
    if data:
        buffer.seek(data[1])
    else:
        buffer.close()
    return buffer


_PATHS: Final = ("PosixPath", "WindowsPath", "PurePosixPath", "PureWindowsPath")
_ADDRESSES: Final = ("IPv4Address", "IPv6Address", "IPv4Network", "IPv6Network")
CONVERTERS: Final[dict[str, Converter]] = {
    **{f"pathlib.{name}": Converter(str) for name in _PATHS},
    **{f"ipaddress.{name}": Converter(str) for name in _ADDRESSES},
    "builtins.bytearray": Converter(bytes),
    "builtins.complex": Converter(repr),
    "builtins.range": Converter(lambda v: [v.start, v.stop, v.step], lambda _, d: range(*d)),
    "collections.deque": Converter(lambda v: [list(v), v.maxlen], lambda _, d: deque(*d)),
    "datetime.datetime": Converter(_time_data, _time),
    "datetime.time": Converter(_time_data, _time),
    "email.Message": Converter(_message_data, _message),
    "fractions.Fraction": Converter(str),
    "http.HTTPMessage": Converter(_message_data, _message),
    "httpx.Headers": Converter(lambda headers: without_credentials(headers.raw)),
    "httpx.URL": Converter(str),
    "io.BytesIO": Converter(lambda v: None if v.closed else [v.getvalue(), v.tell()], _buffer),
    "requests.CaseInsensitiveDict": Converter(lambda v: dict(without_credentials(v.items()))),
}


def builtin_base(cls: type) -> Any:  # noqa: ANN401
    """Return the built-in scalar or container that a class extends, or None."""
    return next((each for each in (*_MUTABLE, *_IMMUTABLE) if issubclass(cls, each)), None)


def is_http_message(cls: type) -> bool:
    """Return whether a class is a request or response of requests, httpx or `http.client`."""
    return inherits(cls, *_REQUESTS, *_RESPONSES) or short_name(cls) == "http.HTTPResponse"


def is_record(cls: type) -> bool:
    """Return whether the instances of a class are rebuilt from their attributes."""
    is_data = (
        is_dataclass(cls)
        or hasattr(cls, "__attrs_attrs__")
        or issubclass(cls, SimpleNamespace | msgspec.Struct)
        or inherits(cls, "pydantic.BaseModel")
        or builtin_base(cls) is not None
    )
    return (is_data and not hasattr(cls, "__del__")) or is_http_message(cls)


def original_class(value: object) -> type:
    """Return the class of a value, or the class that it had before it was replayed."""
    return next(cls for cls in type(value).__mro__ if SUBSTITUTE not in vars(cls))


def _slots(cls: type) -> dict[str, Any]:
    """Return the descriptors of the state that is not in `__dict__`, such as `OSError.errno`."""
    has_getters = issubclass(cls, BaseException)
    return {
        name: member
        for base in reversed(cls.__mro__)
        if base not in (object, BaseException, BaseExceptionGroup)
        for name, member in vars(base).items()
        if name not in _NOT_STATE
        and (
            type(member) is MemberDescriptorType
            or (has_getters and type(member) is GetSetDescriptorType)
        )
    }


def attributes_of(value: object) -> dict[str, Any]:
    """Return the instance attributes of an object, including its slots."""
    found = {k: v for k, v in getattr(value, "__dict__", {}).items() if isinstance(k, str)}
    for name, member in _slots(type(value)).items():
        with suppress(AttributeError):
            each = member.__get__(value)
            # A slot of a built-in class reads as None while it is not set.
            if each is not None or member.__objclass__.__module__ != "builtins":
                found[name] = each
    return found


def set_attributes(value: object, attributes: dict[str, Any]) -> dict[str, Any]:
    """Set attributes, also on a frozen object. Return those that are read-only and differ."""
    slots, rejected = _slots(type(value)), {}
    for name, each in attributes.items():
        try:
            if name in slots:
                slots[name].__set__(value, each)
            else:
                vars(value)[name] = each
        except (AttributeError, TypeError):
            current = getattr(value, name, None)
            if current is not each and (type(current) is not type(each) or current != each):
                rejected[name] = each
    return rejected


def is_slot(cls: type, name: str) -> bool:
    """Return whether an attribute of a class is stored outside `__dict__`."""
    return name in _slots(cls)


def new_record(cls: Any, content: object, attributes: dict[str, Any]) -> object:  # noqa: ANN401
    """Create an instance for `set_attributes`. `content` is that of a built-in base class."""
    if issubclass(cls, msgspec.Struct):  # it has no other constructor
        return cls(**{name: attributes[name] for name in cls.__struct_fields__})
    if (base := builtin_base(cls)) in _IMMUTABLE:
        try:
            return base.__new__(cls, content)
        except TypeError:  # a class of an extension module
            return cls(content)
    if base is None:
        modules = {"builtins", "types", "_io"}
        return next(each for each in cls.__mro__ if each.__module__ in modules).__new__(cls)
    record = base.__new__(cls)
    if issubclass(base, dict):
        for key, each in content.items():  # type: ignore[attr-defined]
            base.__setitem__(record, key, each)
    else:
        base.__init__(record, content)
    return record


def confidential_names(cls: type, attributes: dict[str, Any]) -> set[str]:
    """Return the attributes of an HTTP request or a connection that can contain credentials."""
    if inherits(cls, "psycopg.FinishedPGconn"):
        return attributes.keys() & {"password", "info"}
    is_request = inherits(cls, *_REQUESTS) or (
        {"method", "headers"} <= attributes.keys() and not is_record(cls)
    )
    present = {name for name, each in attributes.items() if each is not None}
    return present - {"method", "url"} if is_request else set()


def spark_error_results(error: BaseException) -> dict[str, object]:
    """Return the results of the methods that describe an error of PySpark by asking its JVM."""
    results = {}
    # From PySpark 4.0, `getErrorClass` is a deprecated alias of `getCondition`.
    condition = "getCondition" if hasattr(error, "getCondition") else "getErrorClass"
    for name in (condition, "getSqlState", "getMessageParameters", "getMessage"):
        with suppress(Exception):  # the JVM has exited, or this version lacks the method
            results[name] = getattr(error, name)()
    return results


def with_body_members(fields: dict[str, Any]) -> dict[str, Any]:
    """Add `text` and `json` to the fields of an HTTP response whose class is unknown."""
    if type(body := fields.get("content")) is not bytes:
        return fields
    text = body.decode(fields.get("encoding") or "utf-8", "replace")
    return {"text": text, "json": partial(json.loads, body)} | fields


def http_properties(value: Any, attributes: dict[str, Any]) -> Iterator[tuple[str, object]]:  # noqa: ANN401
    """Yield the properties of an HTTP response, for a process that lacks its class."""
    if "status_code" not in attributes:
        return
    if isinstance(body := attributes.get("_content"), bytes):  # a body that has been read
        yield "content", body
    for name in ("url", *_RESPONSE_FIELDS):
        with suppress(Exception):
            if name not in attributes:
                yield name, getattr(value, name)
