"""Keep the values of HTTP headers that carry credentials out of a stored error."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

from embedq.jobs.step_errors.omitted import NOT_STORED, Omitted, substitute_class

_CREDENTIAL_HEADERS: Final = frozenset(
    {"authorization", "cookie", "proxy-authorization", "set-cookie", "set-cookie2"}
)
#: The methods with which the header classes of urllib, requests and httpx look up a name.
_LOOKUPS: Final = ("__getitem__", "get", "get_all", "get_list")


def is_credential(name: object) -> bool:
    """Return whether the header with a name carries a credential."""
    if isinstance(name, bytes):
        name = name.decode("latin-1")
    return isinstance(name, str) and name.lower() in _CREDENTIAL_HEADERS


def without_credentials(headers: Iterable[tuple[Any, Any]]) -> list[tuple[Any, Any]]:
    """Return the names and values of headers, with a fixed text instead of each credential."""
    return [(name, _text_like(value) if is_credential(name) else value) for name, value in headers]


def _text_like(value: object) -> str | bytes:
    return NOT_STORED.encode() if type(value) is bytes else NOT_STORED


def class_with_placeholders(cls: type, placeholder: Callable[[str], Omitted]) -> type:
    """Return a subclass of a header class whose lookups return a credential's `placeholder`."""

    def override(method: Callable[..., object]) -> Callable[..., object]:
        def look_up(headers: Any, *args: Any, **kwargs: object) -> object:  # noqa: ANN401
            found = method(headers, *args, **kwargs)
            if not (args and is_credential(args[0])):
                return found
            if type(found) is list:
                return [placeholder(args[0]) if each == NOT_STORED else each for each in found]
            return placeholder(args[0]) if _is_replaced(found) else found

        return look_up

    lookups: dict[str, object] = {
        name: override(getattr(cls, name)) for name in _LOOKUPS if hasattr(cls, name)
    }
    lookups |= _listings(cls, placeholder)
    return substitute_class((cls,), {}, lookups)  # type: ignore[no-any-return]


def _listings(cls: Any, placeholder: Callable[[str], Omitted]) -> dict[str, object]:  # noqa: ANN401
    """Return replacements for the methods of a header class that list all values."""

    def replaced(pairs: Iterable[tuple[str, object]]) -> list[tuple[str, object]]:
        return [
            (name, placeholder(name) if is_credential(name) and _is_replaced(value) else value)
            for name, value in pairs
        ]

    def items(headers: object) -> Iterable[tuple[str, object]]:
        found = cls.items(headers)
        return replaced(found) if type(found) is list else dict(replaced(found)).items()

    def values(headers: object) -> Iterable[object]:
        found = items(headers)
        return [value for _, value in found] if type(found) is list else dict(found).values()

    def multi_items(headers: object) -> list[tuple[str, object]]:
        return replaced(cls.multi_items(headers))

    methods = (items, values, multi_items)
    return {each.__name__: each for each in methods if hasattr(cls, each.__name__)}


def _is_replaced(value: object) -> bool:
    return type(value) is str and NOT_STORED in value  # httpx joins the values
