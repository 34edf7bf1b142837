"""Parsing of the `embedq serve` configuration file. Paths in it are relative to the file."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Final, get_type_hints

from embedq.app.options import QueueOptions
from embedq.cli.options import parse_seconds
from embedq.cli.values import is_unlimited, parse_attempts
from embedq.errors import EmbedqError, InvalidOption
from embedq.net.auth import TokenFile, UsersFile
from embedq.net.limits import NetLimits
from embedq.net.tls import TLS
from embedq.node.settings import check_arguments
from embedq.support.database_url import is_postgres_url
from embedq.support.sizes import parse_size
from embedq.support.textfile import expand_path, parse_file

_TOP_LEVEL_KEYS: Final = {"path", "durability", "queues", "listen"}
_TLS_KEYS: Final = ("cert", "key", "ca")
#: Arguments of Broker.listen that the file expresses differently.
_UNSUPPORTED_KEYS: Final = {
    "auth": "use users or tokens to specify a credentials file",
    "tls": "use cert, key and ca to specify the certificate files",
    "transport": "the scheme of url selects the protocol",
}


@dataclass(slots=True)
class ServeConfig:
    """A parsed configuration. Each listener is a URL and keyword arguments for Broker.listen."""

    path: str | None = None
    durability: Any = None
    queues: dict[str, dict[str, Any]] = field(default_factory=dict)
    listeners: list[tuple[str, dict[str, Any]]] = field(default_factory=list)


def read_config(path: Path) -> ServeConfig:
    """Read and validate a configuration file. Errors name the file and the section."""
    found = parse_file(path, "TOML configuration file", tomllib.loads)
    _check_keys(path, "", found, _TOP_LEVEL_KEYS)
    config = ServeConfig(durability=found.get("durability"))
    with error_context(str(path)):
        check_arguments({"durability": config.durability})
    if is_postgres_url(found.get("path")):
        config.path = found["path"]
    elif "path" in found:
        config.path = str(_path(path, "path", found["path"]))
    for name, options in _table(path, "queues", found.get("queues", {})).items():
        section = f"queues.{name}"
        options = _table(path, section, options)  # noqa: PLW2901
        _check_keys(path, section, options, set(get_type_hints(QueueOptions)))
        with error_context(f"{path}: {section}"):
            config.queues[name] = {key: _queue_option(key, each) for key, each in options.items()}
    listeners = found.get("listen", [])
    if not isinstance(listeners, list):
        raise _config_error(
            path, "listen must be an array of tables: use [[listen]] for each listener"
        )
    for number, given in enumerate(listeners, 1):
        section = f"listen {number}"
        config.listeners.append(_listener(path, section, dict(_table(path, section, given))))
    return config


def _queue_option(name: str, value: object) -> object:
    """Convert a value from the spellings that command-line options accept."""
    if name == "max_attempts":
        return parse_attempts(value, name)
    if not isinstance(value, str):
        return value
    if name == "max_length" and is_unlimited(value):
        return None
    if name in {"lease", "retain", "dedup_window"}:
        return parse_seconds(value, name)
    return value.lower() if name == "when_full" else value


def _listener(path: Path, section: str, given: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """Parse the common listener keys, and pass the others on as protocol options."""
    for name, alternative in _UNSUPPORTED_KEYS.items():
        if name in given:
            raise _config_error(path, f"{section}: unsupported key {name!r}: {alternative}")
    url = _text(path, f"{section}: url", given.pop("url", None))
    options: dict[str, Any] = {}
    names = {name: given.pop(name) for name in ("users", "tokens") if name in given}
    if len(names) > 1:
        raise _config_error(path, f"{section}: users and tokens cannot be used together")
    for name, file in names.items():
        location = _path(path, f"{section}: {name}", file)
        with error_context(f"{path}: {section}: {name}"):
            options["auth"] = UsersFile(location) if name == "users" else TokenFile(location)
    tls_files = {
        name: _path(path, f"{section}: {name}", given.pop(name))
        for name in _TLS_KEYS
        if name in given
    }
    if tls_files:
        if "cert" not in tls_files:
            raise _config_error(path, f"{section}: {next(iter(tls_files))} requires cert")
        options["tls"] = TLS(**tls_files)
    if "limits" in given:
        options["limits"] = _limits(path, section, given.pop("limits"))
    return url, {**given, **options}


def _limits(path: Path, section: str, given: object) -> NetLimits:
    table = _table(path, f"{section}: limits", given)
    _check_keys(path, f"{section}: limits", table, {each.name for each in fields(NetLimits)})
    with error_context(f"{path}: {section}"):
        return NetLimits(**{name: _limit(name, value) for name, value in table.items()})


def _limit(name: str, value: object) -> Any:  # noqa: ANN401  # validated by NetLimits
    if name.endswith("_bytes"):
        return parse_size(value, name)
    if name.endswith("_s") and isinstance(value, str):
        return parse_seconds(value, name)
    return value


@contextmanager
def error_context(location: str) -> Iterator[None]:
    """Prefix the message of any EmbedqError with its location in the configuration."""
    try:
        yield
    except EmbedqError as error:
        error.args = (f"{location}: {error.message}",)
        raise


def _table(path: Path, section: str, value: object) -> Mapping[str, Any]:
    if not isinstance(value, dict):
        raise _config_error(path, f"{section} must be a table")
    return value


def _text(path: Path, section: str, value: object) -> str:
    if not isinstance(value, str) or not value:
        raise _config_error(path, f"{section} must be a non-empty string")
    return value


def _path(path: Path, section: str, value: object) -> Path:
    return path.parent / expand_path(_text(path, section, value))


def _check_keys(path: Path, section: str, found: Mapping[str, Any], known: set[str]) -> None:
    for name in found:
        if name not in known:
            location = f"{section}: " if section else ""
            raise InvalidOption(
                f"{path}: {location}unknown key {name!r}",
                hint=f"valid keys: {', '.join(sorted(known))}",
                argument="config",
            )


def _config_error(path: Path, problem: str) -> InvalidOption:
    return InvalidOption(
        f"{path}: {problem}", hint="see docs/listeners.md for an example", argument="config"
    )
