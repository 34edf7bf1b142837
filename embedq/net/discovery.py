"""X."""

from __future__ import annotations

from importlib.metadata import entry_points
from typing import Final, cast

from embedq.errors import InvalidOption, TransportNotFound, shown
from embedq.net.server import Transport

#: The name of an entry point in this group is the URL scheme of its transport.
ENTRY_POINTS: Final = "embedq.transports"
#: What every transport says of itself.
_REQUIRED_ATTRIBUTES: Final = {"name": str, "default_port": int, "has_login": bool}


def find_transport(name: str) -> Transport:
    """Return a transport by its name. Raises TransportNotFound, which says what there is.

    Raises InvalidOption if what its entry point names is none.
    """
    found = {point.name: point for point in entry_points(group=ENTRY_POINTS)}
    point = found.get(name)
    if point is None:
        known = ", ".join(sorted(found)) or "none"
        raise TransportNotFound(f"there is no protocol {name!r}; installed are: {known}")
    try:
        transport = point.load()
    except Exception as error:
        raise TransportNotFound(
            f"the protocol {name!r} cannot be loaded from {point.value}: "
            f"{type(error).__name__}: {error}",
            hint="correct its package; docs/guide-transports.md says what an entry point names",
        ) from error
    return check_transport(transport, f"what the entry point {name!r} ({point.value}) names")


def check_transport(candidate: object, source: str) -> Transport:
    """Return a transport if it looks like one. Raises InvalidOption, which says what it lacks."""
    missing = [
        name
        for name, kind in _REQUIRED_ATTRIBUTES.items()
        if not isinstance(_attribute(candidate, name), kind)
    ]
    if isinstance(candidate, type) or not callable(_attribute(candidate, "open")):
        missing.append("open")
    if missing:
        raise InvalidOption(
            f"{source} is no Transport: {shown(candidate)} has no {', '.join(missing)}",
            hint="give an object, not its class, with name, default_port, has_login and open; "
            "leave transport= out for protocols that are installed",
            argument="transport",
        )
    return cast("Transport", candidate)


def _attribute(candidate: object, name: str) -> object:
    return getattr(candidate, name, None)
