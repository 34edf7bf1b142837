"""Finds transports through package entry points."""

from __future__ import annotations

from importlib.metadata import entry_points
from typing import Final, cast

from embedq.errors import InvalidOption, TransportNotFound, short_repr
from embedq.net.server import Transport

#: The name of an entry point in this group is the URL scheme of its transport.
ENTRY_POINTS: Final = "embedq.transports"
_REQUIRED_ATTRIBUTES: Final = {"name": str, "default_port": int, "has_login": bool}


def find_transport(name: str) -> Transport:
    """Load the transport for a URL scheme.

    Raises:
        TransportNotFound: No such transport is installed, or importing it failed.
        InvalidOption: The entry point does not refer to a transport.
    """
    found = {point.name: point for point in entry_points(group=ENTRY_POINTS)}
    point = found.get(name)
    if point is None:
        known = ", ".join(sorted(found)) or "none"
        raise TransportNotFound(f"unknown protocol {name!r}; installed protocols: {known}")
    try:
        transport = point.load()
    except Exception as error:
        raise TransportNotFound(
            f"cannot load protocol {name!r} from {point.value}: {type(error).__name__}: {error}",
            hint="fix or reinstall the package that provides it; see docs/internals/transports.md",
        ) from error
    return check_transport(transport, f"entry point {name!r} ({point.value})")


def check_transport(candidate: object, source: str) -> Transport:
    """Return `candidate` if it implements `Transport`. Raises InvalidOption otherwise."""
    missing = [
        name
        for name, kind in _REQUIRED_ATTRIBUTES.items()
        if not isinstance(getattr(candidate, name, None), kind)
    ]
    if isinstance(candidate, type) or not callable(getattr(candidate, "open", None)):
        missing.append("open")
    if missing:
        raise InvalidOption(
            f"{source} must be a Transport, but {short_repr(candidate)} "
            f"lacks {', '.join(missing)}",
            hint=(
                "pass an instance with name, default_port, has_login and open; "
                "omit transport= for installed protocols"
            ),
            argument="transport",
        )
    return cast("Transport", candidate)
