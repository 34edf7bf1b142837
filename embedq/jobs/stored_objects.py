"""What a stored error keeps of the objects that it refers to, such as an HTTP response."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from types import MemberDescriptorType, NoneType
from typing import Any, Final, NoReturn
from uuid import UUID

import msgspec

_SCALARS: Final = (str, bytes, int, float, Enum, NoneType, date, timedelta, Decimal, UUID)
#: The properties of HTTP responses that `except` blocks commonly read. They perform no I/O.
_RESPONSE_FIELDS: Final = ("headers", "ok", "reason_phrase", "is_client_error", "is_server_error")
_CREDENTIAL: Final = re.compile("authorization|cookie|key|token|secret|password", re.IGNORECASE)


class StoredObject:
    """The data of an object, as attributes."""

    def __init__(self, fields: dict[str, object]) -> None:
        if isinstance(body := fields.get("content"), bytes):
            self.text, self.json = (
                body.decode(errors="replace"),
                partial(msgspec.json.decode, body),
            )
        vars(self).update(fields)

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"{name!r} is not available, because this object belongs to the stored error of a "
            "step; read the value inside the step, and raise an exception that contains it"
        )

    def __eq__(self, other: object) -> bool:
        return vars(self) == getattr(other, "__dict__", None)

    __hash__ = object.__hash__

    def __repr__(self) -> str:
        return f"StoredObject({vars(self)})"


class StoredHeaders(dict[Any, Any]):
    """The items of a mapping that is not a dict. As with HTTP headers, keys ignore case."""

    def _key(self, key: object) -> object:
        return next((each for each in self if str(each).lower() == str(key).lower()), key)

    def __getitem__(self, key: object) -> object:
        return super().__getitem__(self._key(key))

    def __contains__(self, key: object) -> bool:
        return super().__contains__(self._key(key))

    def get(self, key: object, default: object = None) -> object:
        """Return the value for `key`, or `default`."""
        return super().get(self._key(key), default)


def public_headers(mapping: Any) -> Iterator[tuple[object, object]]:  # noqa: ANN401
    """Yield the items of a mapping, except those whose names suggest credentials."""
    return ((key, value) for key, value in mapping.items() if not _CREDENTIAL.search(str(key)))


def attributes_of(value: object) -> Iterator[tuple[str, object]]:
    """Yield the instance attributes of an object, including slots such as `OSError.errno`."""
    for name, each in getattr(value, "__dict__", {}).items():
        if isinstance(name, str) and name.isidentifier():
            yield name, each
    for cls in type(value).__mro__:
        for name, member in vars(cls).items():
            is_slot = isinstance(member, MemberDescriptorType) and not name.startswith("__")
            if not is_slot or cls is BaseExceptionGroup or not hasattr(value, name):
                continue
            # A slot of a built-in class reads as None while it is not set.
            if (each := getattr(value, name)) is not None or cls.__module__ != "builtins":
                yield name, each


def object_fields(value: Any) -> Iterator[tuple[str, object]]:  # noqa: ANN401
    """Yield the public data of an object. Connections and other nested objects are omitted."""
    stored = dict(attributes_of(value))
    if "method" in stored and "headers" in stored:  # the rest of a request can be confidential
        stored = {"method": stored["method"]}
    for name, each in stored.items():
        is_data = isinstance(each, (*_SCALARS, list, tuple, set, frozenset, dict))
        if not name.startswith("_") and (is_data or is_dataclass(each)):
            yield name, each
    if isinstance(body := stored.get("_content"), bytes):  # a body that has been read
        yield "content", body
    if "status_code" in stored or "method" in stored:
        with suppress(Exception):
            yield "url", str(value.url)
    for name in _RESPONSE_FIELDS if "status_code" in stored else ():
        with suppress(Exception):
            yield name, getattr(value, name)
