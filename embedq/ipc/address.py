"""Validation of `tcp://host:port` addresses, and recognition of `env:NAME` key locations."""

from __future__ import annotations

import os
import re
from typing import Final

from embedq.errors import InvalidOption

#: A host name, an IPv4 address, a bracketed IPv6 address or "*", followed by the port.
_ADDRESS: Final = re.compile(
    r"tcp://(\*|\[[0-9A-Fa-f:.]+(?:%\w+)?\]|[A-Za-z0-9_.-]+):([0-9]{1,5})"
)
_PORTS: Final = 1 << 16
#: The prefix of a `keys` value that names an environment variable instead of a path.
KEY_VARIABLE: Final = "env:"
_KEY: Final = r"secret=[0-9a-fA-F]{64}|^[0-9a-fA-F]{64}$"


def is_address(text: str) -> bool:
    """Return whether `text` is intended as a TCP address rather than a file path."""
    return text.startswith(("tcp:/", "tcp:\\"))


def is_endpoint(text: str, *, to_bind: bool) -> bool:
    """Return whether `text` is a valid TCP address.

    With `to_bind`, also accept "*" (all interfaces) and port 0 (any free port).
    """
    found = _ADDRESS.fullmatch(text)
    if found is None:
        return False
    host, port = found[1], int(found[2])
    return port < _PORTS and (to_bind or (port > 0 and host != "*"))


def is_key_variable(keys: object) -> bool:
    """Return whether a `keys` value names an environment variable rather than an existing path."""
    return isinstance(keys, str) and keys.startswith(KEY_VARIABLE) and not os.path.lexists(keys)


def check_key_location(keys: object) -> None:
    """Raise InvalidOption if a `keys` value is a key, which errors and plans would display."""
    if isinstance(keys, str) and re.search(_KEY, keys) and not os.path.lexists(keys):
        raise InvalidOption(
            "keys must be a path or the name of an environment variable, but it contains a key",
            hint=f"put the key into a variable, and write keys='{KEY_VARIABLE}NAME'",
            argument="keys",
        )
