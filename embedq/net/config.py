"""X."""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final
from urllib.parse import parse_qsl, unquote, urlsplit

from embedq.clock import parse_duration
from embedq.errors import InvalidOption, shown

_UNIX: Final = "+unix"
_DEFAULT_HOST: Final = "127.0.0.1"
_EXAMPLE: Final = "sspq://127.0.0.1:8888?queue=orders"
_UNIX_EXAMPLE: Final = "sspq+unix:///run/sspq.sock?queue=orders"


@dataclass(frozen=True, slots=True)
class Endpoint:
    """Where a listener listens. `path`: a Unix socket; then host and port mean nothing.

    `port` None is the protocol's own, 0 one that is free.
    """

    transport: str
    host: str
    port: int | None
    path: str | None
    options: Mapping[str, str]

    def url(self, address: tuple[str, int] | str) -> str:
        """Return the URL of where it listens."""
        if isinstance(address, str):
            return f"{self.transport}{_UNIX}://{address}"
        host, port = address
        return f"{self.transport}://{f'[{host}]' if ':' in host else host}:{port}"


def parse_url(url: str) -> Endpoint:
    """Return what a URL says. Raises InvalidOption, which names the part at fault."""
    if not isinstance(url, str):
        raise _invalid_url(url, "it is a text such as 'sspq://127.0.0.1:8888'")
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError as error:
        raise _invalid_url(url, str(error)) from None
    scheme = parts.scheme
    if not scheme or "//" not in url:
        raise _invalid_url(url, "it begins with a protocol and '://'")
    if parts.fragment or parts.username is not None or parts.password is not None:
        raise _invalid_url(url, "it has no user and no '#'")
    options = _parse_query(url, parts.query)
    is_unix = scheme.endswith(_UNIX)
    path = unquote(parts.path) if is_unix else options.pop("unix", None)
    if not is_unix and path is not None and (parts.netloc or port is not None):
        raise _invalid_url(url, "it has an address and the path of a Unix socket")
    if is_unix and parts.netloc:
        raise _invalid_url(url, "the path of a Unix socket follows three slashes", _UNIX_EXAMPLE)
    if path == "" or (is_unix and path == "/"):
        raise _invalid_url(url, "the path of the Unix socket is missing", _UNIX_EXAMPLE)
    if not is_unix and parts.path not in ("", "/"):
        raise _invalid_url(url, f"a path ({parts.path}) means nothing here")
    _check_bindable(url, parts.hostname or _DEFAULT_HOST, path)
    name = scheme.removesuffix(_UNIX)
    return Endpoint(name, parts.hostname or _DEFAULT_HOST, port, path, options)


def _check_bindable(url: str, host: str, path: str | None) -> None:
    """Refuse what the socket module would refuse in its own words."""
    if path is not None and "\0" in path:
        raise _invalid_url(url, "the path of a Unix socket has no zero byte", _UNIX_EXAMPLE)
    try:
        host.encode("idna")
    except UnicodeError:
        raise _invalid_url(url, f"{shown(host)} is no name of a host") from None


def _parse_query(url: str, query: str) -> dict[str, str]:
    options: dict[str, str] = {}
    for name, value in parse_qsl(query, keep_blank_values=True):
        if name in options:
            raise _invalid_url(url, f"the option {name!r} is there twice")
        options[name] = value
    return options


def _invalid_url(url: object, reason: str, example: str = _EXAMPLE) -> InvalidOption:
    return InvalidOption(
        f"the listener address {shown(url, 80)} cannot be used: {reason}",
        hint=f"write for example '{example}'",
        argument="url",
    )


_TRUE = frozenset({"1", "true", "yes", "on", ""})
_FALSE = frozenset({"0", "false", "no", "off"})


class Options:
    """Options by name: texts from a URL, or values from a call or a file.

    Every method takes the name and the value that holds if nothing is given, and raises
    InvalidOption for a value that cannot be meant.
    """

    def __init__(self, given: Mapping[str, object]) -> None:
        self._given = given
        self._known: dict[str, None] = {}

    def text(self, name: str, default: str | None = None) -> str | None:
        """Return a text."""
        value = self._get(name)
        if value is None:
            return default
        if not isinstance(value, str) or not value:
            raise _invalid_value(name, value, "a text")
        return value

    def required(self, name: str, what: str) -> str:
        """Return a text that has to be given; `what` says what it is."""
        value = self.text(name)
        if value is None:
            raise InvalidOption(
                f"the listener needs {name}=, {what}", hint=f"add ?{name}=… to its URL"
            )
        return value

    def number(self, name: str, default: int, low: int, high: int) -> int:
        """Return a whole number from `low` to `high`."""
        value = self._get(name)
        if value is None:
            return default
        if isinstance(value, str) and value.isascii() and value.isdigit() and len(value) < 19:  # noqa: PLR2004  # what 64 bits hold
            value = int(value)
        if type(value) is not int or not low <= value <= high:
            raise _invalid_value(name, value, f"a whole number from {low} to {high}")
        return value

    def flag(self, name: str, *, default: bool) -> bool:
        """Return true or false; an option without a value is true."""
        value = self._get(name)
        if value is None:
            return default
        if isinstance(value, str):
            value = True if value.lower() in _TRUE else value.lower() not in _FALSE and value
        if type(value) is not bool:
            raise _invalid_value(name, value, "true or false")
        return value

    def choice(self, name: str, default: str, among: Collection[str]) -> str:
        """Return one of the words of `among`."""
        value = self._get(name)
        if value is None:
            return default
        if not isinstance(value, str) or value not in among:
            raise _invalid_value(name, value, f"one of {', '.join(among)}")
        return value

    def seconds(self, name: str, default: float) -> float:
        """Return a duration in seconds: "200ms", "30s", a number."""
        value = self._get(name)
        if value is None:
            return default
        if isinstance(value, str) and value.replace(".", "", 1).isdigit():
            value = float(value)
        return parse_duration(value, name)  # type: ignore[arg-type]  # it checks

    def _get(self, name: str) -> object:
        self._known[name] = None
        return self._given.get(name)

    def check_all_known(self) -> None:
        """Raise InvalidOption for an option that nobody has asked for."""
        unknown = [name for name in self._given if name not in self._known]
        if unknown:
            known = ", ".join(self._known) or "none"
            raise InvalidOption(
                f"the listener has no option {shown(unknown[0])}",
                hint=f"its options are: {known}",
                argument=unknown[0],
            )


def _invalid_value(name: str, value: object, expected: str) -> InvalidOption:
    return InvalidOption(f"{name}={shown(value)} is not {expected}", argument=name)


_Network = ipaddress.IPv4Network | ipaddress.IPv6Network


class AllowList:
    """Addresses such as "10.0.0.7" and networks such as "10.0.0.0/8" or "fd00::/8"."""

    __slots__ = ("_networks",)

    def __init__(self, allowed: Iterable[str]) -> None:
        self._networks: list[_Network] = []
        if isinstance(allowed, str):
            allowed = allowed.split(",")
        if not isinstance(allowed, Iterable):
            raise InvalidOption(
                f"allow={shown(allowed)} is no list of addresses",
                hint='write for example allow=["10.0.0.0/8"]',
                argument="allow",
            )
        for text in allowed:
            try:
                self._networks.append(ipaddress.ip_network(text.strip()))
            except (ValueError, AttributeError) as error:
                raise InvalidOption(
                    f"allow: {shown(text)} is no address or network ({error})",
                    hint='write for example allow=["10.0.0.0/8", "192.168.1.7"]',
                    argument="allow",
                ) from None

    def has(self, host: str) -> bool:
        """Whether a client may come from an address. A Unix socket has none, and is allowed."""
        if not host:
            return True
        try:
            address = ipaddress.ip_address(host.partition("%")[0])
        except ValueError:
            return False
        mapped = getattr(address, "ipv4_mapped", None)
        return any((mapped or address) in network for network in self._networks)


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach an address. A name is looked at as it is."""
    if host.lower() == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
