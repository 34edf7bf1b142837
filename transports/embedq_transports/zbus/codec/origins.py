"""Protects a listener from cross-origin browser requests and DNS rebinding.

Any web page can send requests to localhost. Origin and Sec-Fetch-Site identify such requests. With
DNS rebinding the page is same-origin, so Host is checked too.
"""

from __future__ import annotations

import ipaddress
import re
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

WILDCARD: Final = "*"
#: Maximum length of a DNS name with a port.
_MAX_HOST_LENGTH: Final = 260
#: Sec-Fetch-Site values of same-origin and user-initiated requests.
_OWN_SITES: Final = ("same-origin", "none")
_PORTS: Final = (":80", ":443")
_HOST: Final = re.compile(r"(\[[^\]]*\]|[^:]*)(?::[0-9]*)?")


@dataclass(frozen=True, slots=True)
class OriginPolicy:
    """The origins allowed to open a WebSocket (`origins`) and to use HTTP (`cors`).

    "*" allows every origin. `hosts` lists the accepted Host names besides IP addresses and
    localhost; None accepts all.
    """

    origins: frozenset[str] = frozenset()
    cors: frozenset[str] = frozenset()
    hosts: frozenset[str] | None = None

    def check(
        self, host: object, origin: object, fetch_site: object, *, websocket: bool
    ) -> str | None:
        """Check Host, Origin and Sec-Fetch-Site. Return the rejection reason, or None."""
        if self.hosts is not None and host is not None and not self._is_allowed_host(host):
            return (
                f"host {str(host)[:_MAX_HOST_LENGTH]} is not allowed; add it to the option hosts"
            )
        if origin is None and fetch_site is None:
            return None
        allowed = self.origins if websocket else self.cors
        if WILDCARD in allowed:
            return None
        if origin is None:
            accepted = fetch_site in _OWN_SITES
        else:  # A repeated Origin header is a list, and is rejected.
            accepted = isinstance(origin, str) and (
                origin in allowed or _is_same_origin(origin, host)
            )
        option = "origins" if websocket else "cors"
        return None if accepted else f"origin is not allowed; add it to the option {option}"

    def _is_allowed_host(self, host: object) -> bool:
        if not isinstance(host, str) or len(host) > _MAX_HOST_LENGTH:
            return False
        name = _host_name(host)
        return _is_address_or_localhost(name) or name in (self.hosts or ())


def _is_same_origin(origin: str, host: object) -> bool:
    """Return whether the origin matches the request's Host header."""
    if not isinstance(host, str):
        return False
    return _without_port(origin.partition("://")[2].lower()) == _without_port(host.lower())


def _without_port(host: str) -> str:
    """Remove a default port."""
    return next((host.removesuffix(port) for port in _PORTS if host.endswith(port)), host)


@lru_cache(256)
def _host_name(host: str) -> str:
    """Return the name in a Host header, without the port."""
    found = _HOST.fullmatch(host)
    return "" if found is None else found[1].strip("[]").rstrip(".").lower()


@lru_cache(256)
def _is_address_or_localhost(name: str) -> bool:
    """Return whether the name is localhost or an IP address, which DNS cannot rebind."""
    if name == "localhost" or name.endswith(".localhost"):
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
