"""Resolution and validation of broker settings.

Precedence: argument, EMBEDQ_* environment variable, [tool.embedq] in pyproject.toml, default.
"""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, Literal, cast

from embedq.app.options import invalid_value
from embedq.broker.redaction import Patterns, Redact
from embedq.clock import parse_duration
from embedq.errors import InsecureListener, InvalidOption
from embedq.ipc.address import is_address, is_endpoint
from embedq.limits import Limits
from embedq.policy import Duration

Durability = Literal["full", "normal"]
Role = Literal["auto", "host", "client"]

PREFIX: Final = "EMBEDQ_"
TABLE: Final = "[tool.embedq]"
DEFAULT_GRACE_S: Final = 30.0
MEMORY: Final = ":memory:"
#: In pyproject.toml, these settings are relative to the directory of that file.
_PATH_SETTINGS: Final = ("path", "keys")


@dataclass(frozen=True, slots=True)
class Settings:
    """The effective settings of a broker.

    The attributes match the arguments of `Broker`; `grace` is in seconds. `sources` maps each
    setting name to the origin of its value.
    """

    path: str
    durability: Durability
    role: Role
    grace: float
    redact: Redact | None
    sidecar: bool
    endpoint: str | None
    keys: str | None
    sources: Mapping[str, str]

    def grace_or(self, given: Duration | None) -> float:
        """Return `given` in seconds, or the configured grace period if `given` is None."""
        return self.grace if given is None else parse_duration(given, "grace")

    def with_absolute_paths(self) -> Settings:
        """Return a copy that does not depend on the working directory."""
        return replace(
            self,
            path=_absolute_path(self.path, "path") if is_file(self.path) else self.path,
            keys=None if self.keys is None else _absolute_path(self.keys, "keys"),
        )


def _absolute_path(path: str, argument: str) -> str:
    """Return `path` made absolute, or raise InvalidOption if the working directory is gone."""
    try:
        return os.path.abspath(path)  # noqa: PTH100 - must not resolve symbolic links
    except FileNotFoundError as error:
        raise InvalidOption(
            f"{argument} {path!r} is relative, but the working directory has been removed",
            hint="use an absolute path",
            argument=argument,
        ) from error


def _parse_path(value: object, label: str) -> str:
    if isinstance(value, bytes):
        raise invalid_value(label, value, "str or Path", "decode it with os.fsdecode()")
    text = os.fspath(value) if isinstance(value, str | os.PathLike) else ""
    if not text or "\0" in os.fsdecode(text):
        raise invalid_value(label, value, "a path", 'for example, Broker("var/app.db")')
    path = os.fsdecode(text)
    if _HOME.match(path):
        # Without this check, a directory literally named "~" would be created.
        raise invalid_value(
            label,
            value,
            "a path without a leading ~",
            "expand it with Path(...).expanduser(), or use $HOME",
        )
    if _URL.match(path) and not is_address(path):
        raise invalid_value(
            label,
            value,
            "a path",
            'embedq needs no server URL; use a file, such as Broker("var/app.db")',
        )
    if is_address(path) and not is_endpoint(path, to_bind=False):
        raise invalid_value(label, value, "a valid TCP address", "use tcp://host:port")
    return path


def _parse_endpoint(value: object, label: str) -> str:
    if not isinstance(value, str) or not is_endpoint(value, to_bind=True):
        raise invalid_value(label, value, "a TCP address", "for example, tcp://127.0.0.1:5555")
    return value


def _parse_keys(value: object, label: str) -> str:
    text = os.fspath(value) if isinstance(value, str | os.PathLike) else ""
    if not isinstance(text, str) or not text or "\0" in text:
        raise invalid_value(label, value, "a path", "specify the directory that contains the keys")
    return text


def _parse_durability(value: object, label: str) -> str:
    return _one_of(value, label, ("full", "normal"))


def _parse_role(value: object, label: str) -> str:
    return _one_of(value, label, ("auto", "host", "client"))


def _parse_grace(value: object, label: str) -> float:
    if isinstance(value, str):
        try:
            value = float(value)  # a plain number means seconds
        except ValueError:
            return parse_duration(cast("str", value), label)
    return parse_duration(cast("float", value), label)


def _parse_redact(value: object, label: str) -> Redact | None:
    if callable(value):
        return value
    patterns = [value] if isinstance(value, str) else value
    if not isinstance(patterns, list | tuple) or not all(
        isinstance(text, str) for text in patterns
    ):
        raise invalid_value(
            label,
            value,
            "a list of regular expressions or a function",
            r"for example, redact = ['password=\S+']",
        )
    return Patterns(patterns, label) if patterns else None


def _parse_boolean(value: object, label: str) -> bool:
    parsed = _BOOLEANS.get(value.lower()) if isinstance(value, str) else value
    if not isinstance(parsed, bool):
        raise invalid_value(label, value, "true or false")
    return parsed


def _one_of(value: object, label: str, allowed: tuple[str, ...]) -> str:
    if value not in allowed:
        raise invalid_value(label, value, " or ".join(f'"{each}"' for each in allowed))
    return str(value)


#: Boolean spellings accepted in environment variables.
_BOOLEANS: Final = {"1": True, "true": True, "yes": True, "on": True} | {
    "0": False,
    "false": False,
    "no": False,
    "off": False,
}
_HOME: Final = re.compile(r"~[^/]*/|~$")
_URL: Final = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*://")
_PARSERS: Final[Mapping[str, Callable[[object, str], object]]] = {
    "path": _parse_path,
    "durability": _parse_durability,
    "role": _parse_role,
    "grace": _parse_grace,
    "redact": _parse_redact,
    "sidecar": _parse_boolean,
    "endpoint": _parse_endpoint,
    "keys": _parse_keys,
}
_DEFAULTS: Final[Mapping[str, object]] = {
    "durability": "full",
    "role": "auto",
    "grace": DEFAULT_GRACE_S,
    "redact": None,
    "sidecar": False,
    "endpoint": None,
    "keys": None,
}


def check_arguments(arguments: Mapping[str, object]) -> dict[str, object]:
    """Validate settings passed as arguments and return those that are not None."""
    return {
        name: _PARSERS[name](value, name) for name, value in arguments.items() if value is not None
    }


def check_clock_and_limits(clock: object, limits: object) -> None:
    """Raise InvalidOption unless `clock` is a Clock or None and `limits` is a Limits."""
    if clock is not None and not (
        callable(getattr(clock, "time", None)) and callable(getattr(clock, "monotonic", None))
    ):
        raise invalid_value(
            "clock", clock, "a Clock", "pass an object with time() and monotonic() methods"
        )
    if not isinstance(limits, Limits):
        raise invalid_value(
            "limits", limits, "a Limits object", "for example, Limits(body_bytes=1_000_000)"
        )


def resolve(
    arguments: Mapping[str, object],
    environment: Mapping[str, str] | None = None,
    folder: Path | None = None,
) -> Settings:
    """Combine arguments, environment variables, pyproject.toml and defaults.

    The search for pyproject.toml goes upward from `folder` (default: the working directory).

    Raises:
        InvalidOption: A value is invalid or conflicts with another. The error names its source.
        InsecureListener: `endpoint` is set without `keys`.
    """
    environment = os.environ if environment is None else environment
    values: dict[str, object] = {}
    sources: dict[str, str] = {}
    project, table = _find_pyproject(_working_directory() if folder is None else folder)
    for name, parse in _PARSERS.items():
        variable = PREFIX + name.upper()
        if arguments.get(name) is not None:
            values[name], sources[name] = parse(arguments[name], name), "argument"
        elif environment.get(variable):
            values[name] = parse(environment[variable], variable)
            sources[name] = variable
        elif name in table:
            values[name] = parse(table[name], f"{name} in {TABLE}")
            sources[name] = str(project)
            if name in _PATH_SETTINGS and project is not None and is_file(str(values[name])):
                values[name] = str(project.parent / str(values[name]))
        elif name in _DEFAULTS:
            values[name], sources[name] = _DEFAULTS[name], "default"
        else:
            raise InvalidOption(
                "no database path is configured",
                hint=f'pass one, as in Broker("var/app.db"), or set {variable} or path in {TABLE}',
                argument=name,
            )
    _check_conflicts(values)
    if values["sidecar"]:
        _check_sidecar(values, sources)
    return Settings(
        path=cast("str", values["path"]),
        durability=cast("Durability", values["durability"]),
        role=cast("Role", values["role"]),
        grace=cast("float", values["grace"]),
        redact=cast("Redact | None", values["redact"]),
        sidecar=cast("bool", values["sidecar"]),
        endpoint=cast("str | None", values["endpoint"]),
        keys=cast("str | None", values["keys"]),
        sources=sources,
    )


def is_file(path: str) -> bool:
    """Return True unless `path` is ":memory:" or a TCP address."""
    return path != MEMORY and not is_address(path)


def _check_conflicts(values: Mapping[str, object]) -> None:
    """Raise InvalidOption or InsecureListener for settings that contradict each other."""
    path, endpoint, keys = str(values["path"]), values["endpoint"], values["keys"]
    if is_address(path):
        if keys is None:
            raise InvalidOption(
                f"connecting to {path} requires a client key, but keys is not set",
                hint='create a key with `embedq keys new`, then set keys="keys" or EMBEDQ_KEYS',
                argument="keys",
            )
        if values["role"] == "host" or endpoint is not None:
            raise InvalidOption(
                f"role='host' and endpoint cannot be used with the remote address {path}",
                hint="use a database file path, or remove role and endpoint",
                argument="role" if endpoint is None else "endpoint",
            )
    elif endpoint is not None and path == MEMORY:
        raise InvalidOption(
            "endpoint cannot be used with an in-memory broker",
            hint="use a database file",
            argument="endpoint",
        )
    elif endpoint is not None and keys is None:
        raise InsecureListener(
            f"endpoint {str(endpoint)!r} requires keys to authenticate clients",
            hint=(
                'create keys with `embedq keys new host`, then set keys="keys" or EMBEDQ_KEYS; '
                "local processes of the same user do not need an endpoint"
            ),
        )


def _check_sidecar(values: Mapping[str, object], sources: Mapping[str, str]) -> None:
    """Raise InvalidOption if another setting conflicts with `sidecar=True`."""
    setting = f"sidecar=True ({sources['sidecar']})"
    if values["role"] != "auto":
        raise InvalidOption(
            f"{setting} requires role='auto', got role={values['role']!r} ({sources['role']})",
            hint="remove either sidecar or role",
            argument="sidecar",
        )
    if not is_file(str(values["path"])):
        raise InvalidOption(
            f"{setting} requires a local database file, got {values['path']}",
            hint="use a file path, or remove sidecar",
            argument="sidecar",
        )
    if not isinstance(values["redact"], Patterns | None):
        raise InvalidOption(
            f"{setting} cannot be used with a redact function ({sources['redact']}), "
            "because the sidecar is a separate process",
            hint="pass redact as a list of regular expressions",
            argument="redact",
        )


def _working_directory() -> Path:
    try:
        return Path.cwd()
    except FileNotFoundError:  # the working directory has been removed
        return Path("/")


def _find_pyproject(folder: Path) -> tuple[Path | None, Mapping[str, object]]:
    """Return the path of the nearest pyproject.toml and its [tool.embedq] table."""
    for parent in (folder, *folder.parents):
        path = parent / "pyproject.toml"
        try:
            text = path.read_bytes()
        except (FileNotFoundError, NotADirectoryError, IsADirectoryError, PermissionError):
            continue
        try:
            table = tomllib.loads(text.decode()).get("tool", {}).get("embedq", {})
        except (tomllib.TOMLDecodeError, UnicodeDecodeError, AttributeError) as error:
            raise InvalidOption(f"{path} is not a valid project file: {error}") from error
        if not isinstance(table, dict):
            raise InvalidOption(f"{TABLE} in {path} must be a table")
        unknown = table.keys() - _PARSERS.keys()
        if unknown:
            raise InvalidOption(
                f"unknown setting {min(unknown)!r} in {TABLE} of {path}",
                hint=f"valid settings: {', '.join(_PARSERS)}",
            )
        return path, table
    return None, {}
