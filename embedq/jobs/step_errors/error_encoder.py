"""Convert an exception to JSON, and record which of its parts are omitted.

A value that JSON lacks becomes an object with one key that names its type. A value that needs its
class has the keys "class", "kind" and "enum". The last one holds the plain content for every kind,
because stored data of 0.4.0 used this form only for enumerations.
"""

from __future__ import annotations

import base64
import math
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from itertools import count, islice
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType, NoneType
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec

from embedq.clock import SystemClock
from embedq.jobs.step_errors.http_headers import is_credential, without_credentials
from embedq.jobs.step_errors.omitted import (
    CREDENTIAL,
    SUBSTITUTE,
    NotStoredError,
    Omitted,
    OmittedError,
    OmittedStream,
    StoredObject,
    checked,
)
from embedq.jobs.step_errors.stored_objects import (
    CONVERTERS,
    attributes_of,
    builtin_base,
    confidential_names,
    declared_class,
    http_properties,
    inherits,
    is_http_message,
    is_record,
    original_class,
    short_name,
    spark_error_results,
)
from embedq.support.imports import imported_module

#: The size of an error's values as JSON. Its messages and type names have the same limit each.
LIMIT_BYTES: Final = 1 << 20
#: The size of the messages, names and short attributes together.
_OUTLINE_BYTES: Final = 2 * LIMIT_BYTES
#: Bounds the time that is spent on parts that turn out to be too large.
_WORK_BYTES: Final = 6 * LIMIT_BYTES
#: A larger value is stored once, even if the error refers to it several times.
_COPY_BYTES: Final = 4096
_SHORT_CHARS: Final = 200
#: The size of the keys and punctuation in the JSON of each exception.
_ERROR_KEYS_BYTES: Final = 96
_DEPTH: Final = 50
#: How long the rest of a response body may take to arrive, in a thread and in an event loop.
BODY_TIMEOUT_S, LOOP_BODY_TIMEOUT_S = 5.0, 1.0

TOO_LARGE: Final = "exceeds the limit of 1 MiB for a stored error"
UNSUPPORTED: Final = "has a type that cannot be stored"
_TOO_DEEP: Final = "contains itself or is nested too deeply to be stored"
CONFIDENTIAL: Final = "is not stored because it can contain credentials"
_INCOMPLETE: Final = "is a response body that was too large or arrived too late to be stored"

CONVERTED: Final[dict[str, type]] = {
    cls.__name__: cls for cls in (datetime, date, timedelta, Decimal, UUID)
}
_SCALARS: Final = (NoneType, bool, int, float, str)
_IDENTITIES: Final = (object, FunctionType, BuiltinFunctionType, MethodType, ModuleType)
_INTERNAL: Final = ("__", "_embedq_")
_Json = dict[str, Any]


class _Scope(NamedTuple):
    """Where a value is."""

    depth: int = 0
    #: The message of the error can contain the value, so an object's `repr` is stored.
    is_argument: bool = False
    #: The value belongs to a library's object. The objects that it refers to keep no attributes.
    is_internal: bool = False


class _Seen(NamedTuple):
    """An encoded value. Keeping `value` prevents the reuse of its `id`."""

    value: object
    stored: _Json
    size: float


class Encoder:
    """Encodes one exception."""

    def __init__(self) -> None:
        self._size = self._tags = self._outline = self._work = 0
        self._seen: dict[int, _Seen] = {}
        self._numbers = count()
        self._deadline: float | None = None

    def encode(self, error: BaseException) -> bytes:
        """Return the JSON of an exception. One that cannot be replayed has the key "refused"."""
        try:
            return msgspec.json.encode(self._error(error, _Scope()))
        except Exception as failure:  # noqa: BLE001  # the application's classes can raise anything
            stored = {"class": _class_names(error), "text": "", "args": [], "attributes": {}}
            with suppress(Exception):
                stored["text"] = _printable(str(error)[:_COPY_BYTES])
            return msgspec.json.encode(stored | {"cause": None, "refused": _reason(failure)})

    # Limits

    def _count(self, size: int, tags: int = 0) -> None:
        """Count bytes of data, and bytes that name the type of a container."""
        self._size += size
        self._tags += tags
        self._work += size + tags
        self._require(0)

    def _written(self) -> int:
        return self._size + self._tags + self._outline

    def _require(self, size: int) -> None:
        is_full = max(self._size + size, self._tags) > LIMIT_BYTES + _COPY_BYTES
        if is_full or self._work > _WORK_BYTES:
            raise NotStoredError(TOO_LARGE)

    def _count_outline(self, stored: object) -> None:
        self._outline += len(msgspec.json.encode(stored)) + 2
        if self._outline > _OUTLINE_BYTES:
            raise NotStoredError(TOO_LARGE)

    def _part(self, encode: Callable[[], object]) -> Any:  # noqa: ANN401
        """Return a part that is stored either whole or not at all."""
        size, tags, outline, seen = self._size, self._tags, self._outline, len(self._seen)
        try:
            return encode()
        except Exception as failure:  # noqa: BLE001
            self._work += self._outline - outline
            self._size, self._tags, self._outline = size, tags, outline
            while len(self._seen) > seen:
                self._seen.popitem()
            self._count_outline(stored := {"omitted": _reason(failure)})
            return stored

    def _field(self, value: Any, scope: _Scope) -> Any:  # noqa: ANN401
        """Encode an argument or attribute. A short one does not depend on the size of others."""
        if type(value) in _SCALARS and (type(value) is not str or len(value) <= _SHORT_CHARS):
            with suppress(UnicodeError):
                if not isinstance(stored := _scalar(value), dict):
                    self._count_outline(stored)
                    return stored
        return self._part(partial(self._value, value, scope))

    def _fields(self, attributes: _Json, scope: _Scope, omitted: dict[str, str]) -> _Json:
        """Return the attributes that can be stored, and add the others to `omitted`."""
        fields = {}
        self._count_outline([list(attributes), list(omitted.values())])
        for name, value in attributes.items():
            if name not in omitted:
                stored = self._field(value, scope)
                if isinstance(stored, dict) and stored.keys() == {"omitted"}:
                    omitted[name] = stored["omitted"]
                else:
                    fields[name] = stored
        return fields

    # Errors

    def _error(self, error: BaseException, outer: _Scope) -> _Json:
        if type(error) is OmittedError:
            repr(error)  # raises NotStoredError with the original reason
        stored: _Json = {"class": _class_names(error), "id": next(self._numbers)}
        self._count_outline(stored)
        self._outline += _ERROR_KEYS_BYTES
        self._seen[id(error)] = _Seen(error, stored, math.inf)
        scope = _Scope(outer.depth + 1)
        start = self._written()
        arguments = scope._replace(is_argument=True)
        omitted: dict[str, str] = {}
        self._add_text(error, stored, omitted)
        stored["generated"] = self._generated_classes(type(error), scope)
        # A value that is also an argument is encoded only once, and then needs its `repr`.
        args = BaseException.args.__get__(error)  # type: ignore[attr-defined]
        attributes = self._error_attributes(error)
        shared = _shared_with_args(attributes, args)
        fields = self._fields(shared, arguments, omitted)
        if isinstance(error, AttributeError) and attributes.get("obj") is not None:
            fields["obj"] = self._part(partial(self._reference, attributes["obj"]))
        others = {k: v for k, v in attributes.items() if k not in shared and k not in fields}
        fields |= self._fields(others, scope, omitted)
        stored["attributes"] = {name: fields[name] for name in attributes if name in fields}
        if isinstance(error, BaseExceptionGroup):
            stored["members"] = [self._value(each, scope) for each in error.exceptions]
            stored["args"] = [self._value(error.message, scope)]
            if args != (error.message, list(error.exceptions)):
                stored["group_args"] = [self._field(each, arguments) for each in args]
        else:
            stored["args"] = [self._field(each, arguments) for each in args]
        if inherits(type(error), "pydantic_core.ValidationError"):
            details: Any = error
            stored["pydantic"] = self._part(
                lambda: self._value([details.title, details.errors()], arguments)
            )
        if inherits(type(error), "pyspark.PySparkException"):
            stored["results"] = self._fields(spark_error_results(error), scope, {})
        stored["cause"] = self._field(error.__cause__, scope)
        context = error.__context__
        if context is not None:
            stored["context"] = self._part(partial(self._value, context, scope, may_copy=False))
        if error.__suppress_context__:
            stored["suppress_context"] = True
        if omitted:
            stored["omitted"] = omitted
        self._seen[id(error)] = _Seen(error, stored, self._written() - start)
        return stored

    def _add_text(self, error: BaseException, stored: _Json, omitted: dict[str, str]) -> None:
        try:
            text = str(error)
        except Exception as failure:  # noqa: BLE001
            text, omitted["__str__"] = "", _reason(failure)
        available = LIMIT_BYTES + _COPY_BYTES - self._outline
        size = len(msgspec.json.encode(_printable(text[: 2 * LIMIT_BYTES])))
        if size > max(available, _SHORT_CHARS):
            # The start is only displayed. It is long enough to be redacted before it is shortened.
            text = text[: 4 * _COPY_BYTES] if available > LIMIT_BYTES // 2 else ""
            omitted["__str__"] = TOO_LARGE
        stored["text"] = _printable(text)
        self._count_outline(stored["text"])
        if stored["text"] != text and "__str__" not in omitted:
            stored["exact_text"] = self._field(text, _Scope())

    def _generated_classes(self, cls: type, scope: _Scope) -> _Json:
        """Return the members of each class in the MRO that an import does not define."""
        classes: _Json = {}
        for base in reversed(cls.__mro__):
            module, name = class_name(base)
            if declared_class(imported_module(module), name) is None:
                members = {k: v for k, v in vars(base).items() if not k.startswith(_INTERNAL)}
                others = {k: UNSUPPORTED for k, v in members.items() if type(v) not in _SCALARS}
                constants = self._fields(members, scope, others)
                classes[name] = {"attributes": constants, "omitted": others}
        return classes

    @staticmethod
    def _error_attributes(error: BaseException) -> _Json:
        attributes = attributes_of(error)
        for name in vars(type(error)).get(SUBSTITUTE, ()):  # the error has been replayed
            attributes[name] = getattr(error, name)
        if inherits(type(error), "urllib.HTTPError"):  # it caches the methods of its file
            methods = {k for k, v in attributes.items() if type(v) is FunctionType}
            return {k: v for k, v in attributes.items() if k not in {"_closer", *methods}}
        return attributes

    # Values

    def _value(self, value: Any, scope: _Scope, *, may_copy: bool = True) -> Any:  # noqa: ANN401
        cls = type(value)
        if cls in _SCALARS and (cls is not str or len(value) <= _COPY_BYTES):
            return self._scalar(value)
        if (seen := self._seen.get(id(value))) is not None:
            is_copied = may_copy and seen.size <= _COPY_BYTES
            self._count(int(seen.size) if is_copied else 16)
            return seen.stored if is_copied else {"ref": seen.stored["id"]}
        if scope.depth > _DEPTH:
            raise NotStoredError(_TOO_DEEP)
        if issubclass(cls, BaseException):
            return self._error(value, scope)
        start = self._written()
        stored = self._convert(value, _Scope(scope.depth + 1, *scope[1:]))
        size = self._written() - start
        if size > _COPY_BYTES and not (isinstance(stored, dict) and "kind" in stored):
            stored = self._typed("shared", object, stored)
        if isinstance(stored, dict) and "kind" in stored:
            stored["id"] = next(self._numbers)
            self._seen[id(value)] = _Seen(value, stored, size)
        return stored

    def _scalar(self, value: object) -> object:
        self._require(len(value) if isinstance(value, str | bytes) else 0)
        stored = _scalar(value)
        self._count(len(msgspec.json.encode(stored)) + 1)
        return stored

    def _typed(self, kind: str, cls: type, plain: object, **details: object) -> _Json:
        stored: _Json = {"kind": kind, "class": [class_name(cls)]}
        self._count(len(msgspec.json.encode(stored)) + 24 + 12 * len(details))
        return stored | {"enum": plain} | details

    def _items(self, items: Iterable[object], scope: _Scope, *, is_pair: bool = False) -> object:
        """Encode a list. One that contains JSON objects is stored under the key "list"."""
        self._count(*(0, 2) if is_pair else (2, 1))
        stored = [self._value(each, scope) for each in items]
        if any(type(each) is dict for each in stored):
            self._count(0, 9)
            return {"list": stored}
        return stored

    def _convert(self, value: Any, scope: _Scope) -> object:  # noqa: ANN401, C901, PLR0911
        cls = original_class(value)
        if cls in (str, bytes):
            return self._scalar(value)
        if cls in (list, tuple, set, frozenset, dict):
            self._require(2 * len(value))
            if cls is list:
                return self._items(value, scope)
            self._count(2, len(cls.__name__) + 6)
            if cls is dict:
                return {"dict": [self._items(pair, scope, is_pair=True) for pair in value.items()]}
            return {cls.__name__: [self._value(each, scope) for each in value]}
        if issubclass(cls, StoredObject):
            self._count(len(msgspec.json.encode(stored := value._embedq_stored)))  # noqa: SLF001
            return self._typed("replayed", object, None, replayed=stored)
        if cls in (Omitted, OmittedStream):
            checked(value) if cls is Omitted else value.read()  # raises NotStoredError
        if issubclass(cls, Enum):
            return self._typed("enum", cls, self._value(value.value, scope))
        if issubclass(cls, type):
            return self._typed("class", value, None)
        if cls in CONVERTED.values() and (
            cls is not datetime or (value.tzinfo in (None, UTC) and not value.fold)
        ):
            self._count(len(cls.__name__) + 5)
            return {cls.__name__: self._scalar(msgspec.to_builtins(value))}
        if cls in _IDENTITIES:
            self._count(len(UNSUPPORTED) + 16)
            return {"omitted": UNSUPPORTED}
        return self._object(value, cls, scope)

    # Objects

    def _object(self, value: Any, cls: type, scope: _Scope) -> object:  # noqa: ANN401
        if (converter := CONVERTERS.get(short_name(cls))) is not None:
            try:
                data = converter.to_data(value)
            except AttributeError:  # a time zone that has no name
                return self._reference(value, scope)
            plain = self._part(partial(self._fallback, value, scope))
            stored = self._typed("converted", cls, plain, data=self._value(data, scope))
            if _has_items(value) and any(is_credential(name) for name, _ in value.items()):
                stored["lacks_credentials"] = True
            return stored
        if is_record(cls):
            # A reference to the object from one of its attributes is omitted.
            self._seen[id(value)] = _Seen(value, {"omitted": _TOO_DEEP}, 80)
            return self._record(value, cls, scope)
        if scope.is_internal:
            return self._reference(value, scope)
        if isinstance(value, Mapping):
            return self._mapping(value, scope)
        attributes = attributes_of(value)
        omitted = dict.fromkeys(confidential_names(cls, attributes), CONFIDENTIAL)
        omitted |= {k: "is a private attribute" for k in attributes if k.startswith("_")}
        attributes = dict(http_properties(value, attributes)) | attributes
        headers = attributes.get("headers") if "headers" not in omitted else None
        if isinstance(headers, Mapping):
            del attributes["headers"]
        fields = self._fields(attributes, _Scope(scope.depth, is_internal=True), omitted)
        if isinstance(headers, Mapping):
            fields["headers"] = self._field(headers, scope)
        texts = self._texts(value, scope)
        return self._typed("object", cls, {"object": fields}, omitted=omitted, **texts)

    def _fallback(self, value: Any, scope: _Scope) -> object:  # noqa: ANN401
        """Return what replaces a converted mapping if its class is not defined in a replay."""
        if _has_items(value):
            headers = without_credentials(islice(value.items(), 100))
            return {"headers": [self._items(each, scope) for each in headers]}
        return None

    def _record(self, value: Any, cls: type, scope: _Scope) -> _Json:  # noqa: ANN401
        attributes, properties = attributes_of(value), {}
        omitted = dict.fromkeys(confidential_names(cls, attributes), CONFIDENTIAL)
        if is_http_message(cls):
            scope = _Scope(scope.depth, is_internal=True)
            properties = dict(http_properties(value, attributes))
            attributes.pop("_text", None)  # httpx decodes the content again
            if inherits(cls, "httpx.Response"):
                with suppress(RuntimeError):  # httpx2 keeps it in the stream, which is not stored
                    attributes["_elapsed"] = value.elapsed
            if inherits(cls, "http.HTTPResponse") and value.fp is not None:
                attributes["fp"] = self._body(value)
                if attributes["fp"] is None:
                    omitted["fp"] = _INCOMPLETE
        if (base := builtin_base(cls)) is None:
            fields = self._fields(properties | attributes, scope, omitted)
            details = {"omitted": omitted, "properties": list(properties)}
            return self._typed("record", cls, {"object": fields}, **details)
        plain = self._value(_content(value, base), scope)
        fields = self._fields(attributes, scope, omitted)
        return self._typed("subclass", cls, plain, attributes=fields, omitted=omitted)

    def _body(self, response: Any) -> bytes | None:  # noqa: ANN401
        from embedq.jobs.step_errors.http_bodies import copy_body  # noqa: PLC0415  # imports ssl

        if self._deadline is None:
            self._deadline = SystemClock.monotonic() + _body_timeout()
        return copy_body(response, LIMIT_BYTES, self._deadline)

    def _mapping(self, mapping: Mapping[Any, Any], scope: _Scope) -> _Json:
        self._require(2 * len(mapping))
        inner, keys = _Scope(scope.depth, is_internal=True), dict.fromkeys(mapping)
        hidden = [key for key in keys if CREDENTIAL.search(str(key))]
        items = [self._items(pair, inner) for pair in mapping.items() if pair[0] not in hidden]
        swapped = (key.swapcase() for key in keys if isinstance(key, str))
        return self._typed(
            "mapping",
            type(mapping),
            {"headers": items},
            keys=self._items(keys if hidden else (), inner),
            ignores_case=any(key not in keys and key in mapping for key in swapped),
            **self._texts(mapping, _Scope() if hidden else scope),
        )

    def _reference(self, value: object, scope: _Scope = _Scope()) -> object:  # noqa: B008
        """Encode only the class of an object and the names of its attributes."""
        if type(value) in _SCALARS or issubclass(type(value), Omitted):
            return self._value(value, scope)
        self._count(len(msgspec.json.encode(names := list(attributes_of(value)))))
        texts = self._texts(value, scope)
        return self._typed("object", type(value), {"object": {}}, names=names, **texts)

    def _texts(self, value: object, scope: _Scope) -> dict[str, str]:
        texts = {}
        if scope.is_argument:
            for convert in (repr, str):
                with suppress(Exception):
                    text = convert(value)
                    if len(text) <= _COPY_BYTES and _printable(text) == text:
                        texts[convert.__name__] = text
        self._count(len(msgspec.json.encode(texts)))
        return texts


def class_name(cls: type) -> tuple[str, str]:
    """Return the module and qualified name of a class."""
    return str(cls.__module__), cls.__qualname__


def _has_items(value: object) -> bool:
    return callable(getattr(value, "items", None))


def _shared_with_args(attributes: _Json, args: tuple[object, ...]) -> _Json:
    """Return the attributes of an error whose values are also among its arguments."""
    return {k: v for k, v in attributes.items() if any(v is each for each in args)}


def _class_names(error: BaseException) -> list[tuple[str, str]]:
    bases = (cls for cls in type(error).__mro__ if issubclass(cls, BaseException))
    return list(dict.fromkeys(map(class_name, bases)))


def _reason(failure: Exception) -> str:
    if isinstance(failure, NotStoredError):
        return str(failure)
    return _TOO_DEEP if isinstance(failure, RecursionError) else UNSUPPORTED


def _printable(text: str) -> str:
    return text.encode("utf-8", "backslashreplace").decode()


def _scalar(value: Any) -> object:  # noqa: ANN401
    cls = type(value)
    if cls is int and value.bit_length() >= 64:  # noqa: PLR2004
        return {"int": hex(value)}
    if cls is float and not math.isfinite(value):
        return {"float": repr(value)}
    if cls is bytes:
        stored = {"bytes": value.decode("latin-1")}
        is_compact = len(msgspec.json.encode(stored)) <= max(6 * _COPY_BYTES, len(value) * 4 // 3)
        return stored if is_compact else {"base64": base64.b64encode(value).decode()}
    if cls is str and not value.isascii() and _printable(value) != value:
        data = value.encode("utf-8", "surrogatepass").decode("latin-1")
        return {"kind": "text", "class": [class_name(str)], "enum": None, "data": data}
    return value


def _content(value: Any, base: Any) -> object:  # noqa: ANN401
    """Return an instance of a subclass as one of its built-in base, ignoring overrides."""
    if issubclass(base, dict):
        return dict(base.items(value))
    if base in (list, tuple, set, frozenset):
        return base(base.__iter__(value))
    return base.__getnewargs__(value)[0]


def _body_timeout() -> float:
    if (asyncio := imported_module("asyncio")) is None:
        return BODY_TIMEOUT_S
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return BODY_TIMEOUT_S
    return LOOP_BODY_TIMEOUT_S
