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
            is_replaced = type(found) is str and NOT_STORED in found  # httpx joins the values
            return placeholder(args[0]) if is_replaced else found

        return look_up

    lookups: dict[str, object] = {
        name: override(getattr(cls, name)) for name in _LOOKUPS if hasattr(cls, name)
    }
    return substitute_class((cls,), {}, lookups)  # type: ignore[no-any-return]
