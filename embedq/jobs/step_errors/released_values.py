"""The objects and mappings in errors that 0.4.0 has stored. They behave as in that release."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any


class ReleasedObject(SimpleNamespace):
    """The public data of an object."""

    __hash__ = object.__hash__  # type: ignore[assignment]

    def __eq__(self, other: object) -> bool:
        return vars(self) == getattr(other, "__dict__", None)

    def __bool__(self) -> bool:  # a response of requests is false unless it is `ok`
        return "status_code" not in vars(self) or bool(vars(self).get("ok", True))


class ReleasedHeaders(dict[Any, Any]):
    """The items of a mapping, except credentials. Keys ignore case."""

    def _key(self, key: object) -> object:
        return next((each for each in self if str(each).lower() == str(key).lower()), key)

    def __getitem__(self, key: object) -> object:
        return super().__getitem__(self._key(key))

    def __contains__(self, key: object) -> bool:
        return super().__contains__(self._key(key))

    def get(self, key: object, default: object = None) -> object:
        """Return the value for `key`, or `default`."""
        return super().get(self._key(key), default)
