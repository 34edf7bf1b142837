"""Listener configuration: URLs, transport options and address allow lists."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

from embedq.clock import parse_duration
from embedq.errors import InvalidOption, invalid_value, short_repr
from embedq.platform.sockets import HAS_UNIX_SOCKETS

_UNIX: Final = "+unix"
_DEFAULT_HOST: Final = "127.0.0.1"
_EXAMPLE: Final = "sspq://127.0.0.1:8888?queue=orders"
_UNIX_EXAMPLE: Final = "sspq+unix:///run/sspq.sock?queue=orders"


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A parsed listener URL.

    If `path` is set, it names a Unix socket and `host` and `port` are unused. A `port` of None
    means the protocol's default, and 0 means any free port.
    """

    transport: str
    host: str
    port: int | None
    path: str | None
    options: Mapping[str, str]

    def url(self, address: tuple[str, int] | str) -> str:
        """Return the URL of a bound address."""
        if isinstance(address, str):
            return f"{self.transport}{_UNIX}://{address}"
        host, port = address
        return f"{self.transport}://{f'[{host}]' if ':' in host else host}:{port}"


def parse_url(url: str) -> Endpoint:
    """Parse a listener URL. Raises InvalidOption."""
    if not isinstance(url, str):
        raise _invalid_url(url, "expected a string")
    _check_supported(url)
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError as error:
        raise _invalid_url(url, str(error)) from None
    scheme = parts.scheme
    if not scheme or "//" not in url:
        raise _invalid_url(url, "expected a protocol name followed by '://'")
    if parts.fragment or parts.username is not None or parts.password is not None:
        raise _invalid_url(url, "credentials and '#' are not allowed")
    options = _parse_query(url, parts.query)
    path: str | None
    if scheme.endswith(_UNIX):
        path = _unix_socket_path(url, parts)
    else:
        path = options.pop("unix", None)
        _check_host_url(url, parts, path)
    host = parts.hostname or _DEFAULT_HOST
    _check_bindable(url, host, path)
    return Endpoint(scheme.removesuffix(_UNIX), host, port, path, options)


def _unix_socket_path(url: str, parts: SplitResult) -> str:
    """Return the path of a URL whose scheme selects a Unix socket."""
    path = unquote(parts.path)
    if parts.netloc:
        raise _invalid_url(url, "expected three slashes before a Unix socket path", _UNIX_EXAMPLE)
    if path in ("", "/"):
        raise _invalid_url(url, "the Unix socket path is missing", _UNIX_EXAMPLE)
    return path


def _check_host_url(url: str, parts: SplitResult, unix_option: str | None) -> None:
    """Check a URL with a plain scheme, in which the option `unix` can replace the host."""
    if unix_option is not None and parts.netloc:
        raise _invalid_url(url, "expected either a host or a Unix socket path, got both")
    if unix_option == "":
        raise _invalid_url(url, "the Unix socket path is missing", _UNIX_EXAMPLE)
    if parts.path not in ("", "/"):
        raise _invalid_url(url, f"unexpected path {parts.path!r}")


def _check_supported(url: str) -> None:
    """Reject a Unix socket on Windows first, so that no error asks to correct its path."""
    scheme, query = url.partition(":")[0].lower(), url.partition("?")[2]
    if not HAS_UNIX_SOCKETS and (scheme.endswith(_UNIX) or "unix" in dict(parse_qsl(query))):
        reason = "Unix sockets are not available on Windows; expected a TCP address"
        raise _invalid_url(url, reason, f"{scheme.removesuffix(_UNIX)}://{_DEFAULT_HOST}")


def _check_bindable(url: str, host: str, path: str | None) -> None:
    """Reject values for which the socket module would raise an obscure error."""
    if path is not None and "\0" in path:
        raise _invalid_url(url, "the Unix socket path contains a NUL byte", _UNIX_EXAMPLE)
    try:
        host.encode("idna")
    except UnicodeError:
        raise _invalid_url(url, f"{short_repr(host)} is not a valid host name") from None


def _parse_query(url: str, query: str) -> dict[str, str]:
    options: dict[str, str] = {}
    for name, value in parse_qsl(query, keep_blank_values=True):
        if name in options:
            raise _invalid_url(url, f"duplicate option {name!r}")
        options[name] = value
    return options


def _invalid_url(url: object, reason: str, example: str = _EXAMPLE) -> InvalidOption:
    return InvalidOption(
        f"invalid listener URL {short_repr(url, 80)}: {reason}",
        hint=f"use a URL such as '{example}'",
        argument="url",
    )


_TRUE = frozenset({"1", "true", "yes", "on", ""})
_FALSE = frozenset({"0", "false", "no", "off"})


class Options:
    """Typed access to the options of a listener.

    Each getter takes the option name and a default, and raises `InvalidOption` for an invalid
    value.

    Args:
        given: Strings from the URL, or values from keyword arguments or a configuration file.
    """

    def __init__(self, given: Mapping[str, object]) -> None:
        self._given = given
        self._known: dict[str, None] = {}

    def text(self, name: str, default: str | None = None) -> str | None:
        """Return a non-empty string option."""
        value = self._get(name)
        if value is None:
            return default
        if not isinstance(value, str) or not value:
            raise invalid_value(name, value, "a non-empty string")
        return value

    def required(self, name: str, what: str) -> str:
        """Return a mandatory string option. `what` describes it in the error message."""
        value = self.text(name)
        if value is None:
            raise InvalidOption(
                f"missing listener option {name!r} ({what})", hint=f"add ?{name}=… to its URL"
            )
        return value

    def number(self, name: str, default: int, low: int, high: int) -> int:
        """Return an integer option between `low` and `high` inclusive."""
        value = self._get(name)
        if value is None:
            return default
        if isinstance(value, str) and value.isascii() and value.isdigit() and len(value) < 19:  # noqa: PLR2004  # fits in 64 bits
            value = int(value)
        if type(value) is not int or not low <= value <= high:
            raise invalid_value(name, value, f"an integer from {low} to {high}")
        return value

    def flag(self, name: str, *, default: bool) -> bool:
        """Return a boolean option. An option without a value is true."""
        value = self._get(name)
        if value is None:
            return default
        if isinstance(value, str):
            value = True if value.lower() in _TRUE else value.lower() not in _FALSE and value
        if type(value) is not bool:
            raise invalid_value(name, value, "true or false")
        return value

    def choice(self, name: str, default: str, among: Collection[str]) -> str:
        """Return an option whose value must be in `among`."""
        value = self._get(name)
        if value is None:
            return default
        if not isinstance(value, str) or value not in among:
            raise invalid_value(name, value, f"one of {', '.join(among)}")
        return value

    def seconds(self, name: str, default: float) -> float:
        """Return a duration option, such as "200ms" or 30, in seconds."""
        value = self._get(name)
        if value is None:
            return default
        if isinstance(value, str) and value.replace(".", "", 1).isdigit():
            value = float(value)
        return parse_duration(value, name)  # type: ignore[arg-type]  # validates the type

    def function(self, name: str) -> Callable[..., object] | None:
        """Return a callable option, which only a keyword argument can supply."""
        value = self._get(name)
        if value is None or callable(value):
            return value
        hint = (
            f"a URL or configuration file cannot set it; use broker.listen(url, {name}=function)"
        )
        raise invalid_value(name, value, "a function", hint)

    def _get(self, name: str) -> object:
        self._known[name] = None
        return self._given.get(name)

    def check_all_known(self) -> None:
        """Raise InvalidOption if an option was given that the transport did not read."""
        unknown = [name for name in self._given if name not in self._known]
        if unknown:
            known = ", ".join(self._known) or "none"
            raise InvalidOption(
                f"unknown listener option {short_repr(unknown[0])}",
                hint=f"valid options: {known}",
                argument=unknown[0],
            )


_Network = ipaddress.IPv4Network | ipaddress.IPv6Network


class AllowList:
    """The addresses ("10.0.0.7") and networks ("fd00::/8") that clients may connect from."""

    __slots__ = ("_networks",)

    def __init__(self, allowed: Iterable[str]) -> None:
        self._networks: list[_Network] = []
        if isinstance(allowed, str):
            allowed = allowed.split(",")
        if not isinstance(allowed, Iterable):
            raise invalid_value(
                "allow", allowed, "a list of addresses", 'use a list such as allow=["10.0.0.0/8"]'
            )
        for text in allowed:
            try:
                self._networks.append(ipaddress.ip_network(text.strip()))
            except (ValueError, AttributeError) as error:
                raise InvalidOption(
                    f"allow: invalid address or network {short_repr(text)} ({error})",
                    hint='use a list such as allow=["10.0.0.0/8", "192.168.1.7"]',
                    argument="allow",
                ) from None

    def has(self, host: str) -> bool:
        """Return whether an address is allowed. Unix socket clients (no address) always are."""
        if not host:
            return True
        try:
            address = ipaddress.ip_address(host.partition("%")[0])
        except ValueError:
            return False
        mapped = getattr(address, "ipv4_mapped", None)
        return any((mapped or address) in network for network in self._networks)


def is_loopback(host: str) -> bool:
    """Return whether a host is "localhost" or a loopback address. Names are not resolved."""
    if host.lower() == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
