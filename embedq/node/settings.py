"""Resolution and validation of broker settings.

Precedence: argument, EMBEDQ_* environment variable, [tool.embedq] in pyproject.toml, default.
"""

from __future__ import annotations

import os
import re
import zlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, Final, Literal, cast

from embedq.access.location import Location, locate
from embedq.broker.redaction.redaction import Patterns, Redact
from embedq.clock import parse_duration
from embedq.errors import InsecureListener, InvalidOption, invalid_value
from embedq.ipc.address import check_key_location, is_endpoint, is_key_variable
from embedq.limits import Limits
from embedq.platform.shell import syntax_problem
from embedq.policy import Duration
from embedq.storage.disk.files import check_name
from embedq.support.database_url import without_credentials
from embedq.telemetry.log_levels import OFF, parse_log_level

Durability = Literal["full", "normal"]
Role = Literal["auto", "host", "client"]

PREFIX: Final = "EMBEDQ_"
TABLE: Final = "[tool.embedq]"
DEFAULT_GRACE_S: Final = 30.0
#: In a test, this variable names a directory that replaces the location of every database.
#: Worker processes and other subprocesses inherit it.
TEST_DIRECTORY: Final = "EMBEDQ_TEST_DIRECTORY"
#: The value of `endpoint` with which the host of a PostgreSQL store opens no TCP port.
NO_ENDPOINT: Final = "off"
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
    redact_args: tuple[str, ...] = ()
    public_endpoint: str | None = None
    job_logs: str = OFF

    @property
    def tcp_endpoint(self) -> str | None:
        """The configured address on which the host listens."""
        return None if self.endpoint == NO_ENDPOINT else self.endpoint

    @property
    def location(self) -> Location:
        """The kind of database that `path` names."""
        return locate(self.path)

    def grace_or(self, given: Duration | None) -> float:
        """Return `given` in seconds, or the configured grace period if `given` is None."""
        return self.grace if given is None else parse_duration(given, "grace")

    def with_absolute_paths(self) -> Settings:
        """Return a copy that does not depend on the working directory."""
        return replace(
            self,
            path=_absolute_path(self.path, "path") if self.location.is_file else self.path,
            keys=self.keys
            if self.keys is None or is_key_variable(self.keys)
            else _absolute_path(self.keys, "keys"),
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
    if locate(text).is_postgres:
        return locate(text).public_path(label)
    if not text or "\0" in os.fsdecode(text):
        raise invalid_value(label, value, "a path", f"for example, {_path_example(label)}")
    text = os.fsdecode(text)
    # The tests for substrings avoid compiling the patterns for an ordinary path.
    if (
        (":" in text or "=" in text)
        and re.match(_MISTYPED_URL, text)
        and not os.path.lexists(text)
    ):
        raise InvalidOption(  # the value is omitted, because it can contain a password
            f"{label} resembles a PostgreSQL connection string, but is not a postgresql:// URL",
            hint="pass postgresql://user@host/database as a str, without quotes or spaces around "
            "it; for a file of that name, start the path with ./",
            argument=label,
        )
    path = expand_home(text, label)
    location = locate(path)
    if "://" in path and _URL.match(path) and not location.is_remote:
        hint = f"use a file, such as {_path_example(label)}, or postgresql://host/database"
        raise invalid_value(label, without_credentials(path), "a path or a PostgreSQL URL", hint)
    if location.is_remote and not is_endpoint(path, to_bind=False):
        raise invalid_value(label, value, "a valid TCP address", "use tcp://host:port")
    if location.is_file:  # before `abspath` removes a trailing dot
        check_name(path, "database path", "path")
    return path


def _path_example(label: str) -> str:
    if label.startswith(PREFIX):
        return f"{label}=var/app.db"
    return 'path = "var/app.db"' if TABLE in label else 'Broker("var/app.db")'


def expand_home(path: str, label: str) -> str:
    """Expand a leading `~` or `$HOME`. Raises InvalidOption for an unknown user or variable."""
    if remedy := syntax_problem(path):
        raise InvalidOption(
            f"{label} {path!r} begins with shell syntax; expected a plain path",
            hint=f"{remedy}; to use the name literally, start it with ./",
            argument=label,
        )
    portable = path.replace(os.sep, "/")
    if not (portable.startswith(("~", "$")) and _SHELL_PREFIX.match(portable)):
        return path
    from embedq.support import textfile  # noqa: PLC0415

    expanded = str(textfile.expand_path(portable))
    if _SHELL_PREFIX.match(expanded.replace(os.sep, "/")):
        raise InvalidOption(
            f"cannot expand {portable.partition('/')[0]!r} in {label}: {path!r}",
            hint="only ~, $HOME and ~name of an existing user are expanded; write the full path, "
            "or start it with ./ to use the name literally",
            argument=label,
        )
    return expanded


def _parse_endpoint(value: object, label: str) -> str:
    if isinstance(value, str) and value.strip().lower() == NO_ENDPOINT:
        return NO_ENDPOINT
    if not isinstance(value, str) or not is_endpoint(value, to_bind=True):
        hint = f"for example, tcp://127.0.0.1:5555; use {NO_ENDPOINT!r} for no TCP port"
        raise invalid_value(label, value, "a TCP address", hint)
    return value


def _parse_public_endpoint(value: object, label: str) -> str:
    if not isinstance(value, str) or not is_endpoint(value, to_bind=False):
        hint = "give the address and port that other machines use, as in tcp://10.0.0.5:5555"
        raise invalid_value(label, value, "tcp://ADDRESS:PORT, without * or port 0", hint)
    return value


def _parse_keys(value: object, label: str) -> str:
    check_key_location(value)
    text = os.fspath(value) if isinstance(value, str | os.PathLike) else ""
    if not isinstance(text, str) or not text or "\0" in text:
        raise invalid_value(label, value, "a path", "specify the directory that contains the keys")
    return expand_home(text, label)


def parse_grace(value: object, label: str) -> float:
    """Convert a grace period to seconds."""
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
            "a list of regular expressions" + ("" if TABLE in label else " or a function"),
            r"for example, redact = ['password=\S+']",
        )
    return Patterns(patterns, label) if patterns else None


def _parse_names(value: object, label: str) -> tuple[str, ...]:
    names = value.split(",") if isinstance(value, str) else value
    if not isinstance(names, list | tuple | set | frozenset) or not all(
        isinstance(name, str) and name.strip() and name.isprintable() for name in names
    ):
        hint = 'for example, redact_args = ["password", "card_number"]'
        raise invalid_value(label, value, "a list of argument names", hint)
    return tuple(name.strip() for name in names)


def _parse_boolean(value: object, label: str) -> bool:
    parsed = _BOOLEANS.get(value.strip().lower()) if isinstance(value, str) else value
    if not isinstance(parsed, bool):
        raise invalid_value(label, value, "true or false", _DEFAULT_HINT)
    return parsed


def _one_of(value: object, label: str, allowed: tuple[str, ...]) -> str:
    choice = value.strip().lower() if isinstance(value, str) else None
    if choice not in allowed:
        raise invalid_value(
            label, value, " or ".join(f'"{each}"' for each in allowed), _DEFAULT_HINT
        )
    return str(choice)


_DEFAULT_HINT: Final = "correct the value, or remove the setting to use its default"
#: Boolean spellings accepted in environment variables.
_BOOLEANS: Final = {
    **dict.fromkeys(("1", "true", "yes", "on"), True),
    **dict.fromkeys(("0", "false", "no", "off"), False),
}
_SHELL_PREFIX: Final = re.compile(r"~[^/]*/|~$|\$(\w+|\{\w+\})(/|$)")
#: A URL in quotes, as a Path or for JDBC, or libpq's keywords with one that no file name has.
_MISTYPED_URL: Final = (
    r"""[\s"']*((jdbc:)?postgres(ql)?(\+\w+)?:[/\\]"""
    r"|(?=\w+=\S+ +\w+=)(\w+=\S+ +)*(dbname|password)=)"
)
#: A single letter before the colon is a drive.
_URL: Final = re.compile(r"[A-Za-z][A-Za-z0-9+.-]+://")
_PARSERS: Final[Mapping[str, Callable[[object, str], object]]] = {
    "path": _parse_path,
    "durability": partial(_one_of, allowed=("full", "normal")),
    "role": partial(_one_of, allowed=("auto", "host", "client")),
    "grace": parse_grace,
    "redact": _parse_redact,
    "redact_args": _parse_names,
    "job_logs": parse_log_level,
    "sidecar": _parse_boolean,
    "endpoint": _parse_endpoint,
    "public_endpoint": _parse_public_endpoint,
    "keys": _parse_keys,
}
_DEFAULTS: Final[Mapping[str, object]] = {
    "durability": "full",
    "role": "auto",
    "grace": DEFAULT_GRACE_S,
    "redact": None,
    "redact_args": (),
    "job_logs": OFF,
    "sidecar": False,
    "endpoint": None,
    "public_endpoint": None,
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
    values: dict[str, Any] = {}
    sources: dict[str, str] = {}
    folder = _working_directory() if folder is None else folder
    project, table = _find_pyproject(folder)
    for name, parse in _PARSERS.items():
        variable = PREFIX + name.upper()
        if arguments.get(name) is not None:
            values[name], sources[name] = parse(arguments[name], name), "argument"
        elif text := environment.get(variable, "").rstrip("\r\n"):  # from a .env file with CRLF
            values[name] = parse(text, variable)
            sources[name] = variable
        elif name in table:
            values[name] = parse(table[name], f"{name} in {TABLE}")
            sources[name] = str(project)
            is_variable = name == "keys" and is_key_variable(values[name])
            is_path = (
                name in _PATH_SETTINGS and locate(str(values[name])).is_file and not is_variable
            )
            if is_path and project is not None:
                values[name] = str(project.parent / str(values[name]))
        elif name in _DEFAULTS:
            values[name], sources[name] = _DEFAULTS[name], "default"
        elif environment.get(TEST_DIRECTORY):
            values[name] = "/default.db"
        else:
            _check_readable(folder)
            raise InvalidOption(
                "no database path is configured",
                hint=f'pass one, as in Broker("var/app.db"), or set {variable} or path in {TABLE}',
                argument=name,
            )
    if directory := environment.get(TEST_DIRECTORY):
        replaced = _test_settings(str(values["path"]), Path(directory))
        values |= replaced
        sources |= dict.fromkeys(replaced, TEST_DIRECTORY)
    _check_public_endpoint(values, sources)
    _check_conflicts(values)
    if values["sidecar"]:
        _check_sidecar(values, sources)
    return Settings(**values, sources=sources)


def _test_settings(path: str, directory: Path) -> dict[str, object]:
    """Return settings that replace the database `path` with a local one in `directory`."""
    location = locate(path)
    if not location.is_memory and Path(path).parent != directory:
        path = str(directory / f"{zlib.crc32(os.fsencode(location.identity)):08x}.db")
    names = ("role", "sidecar", "endpoint", "public_endpoint", "keys")
    defaults = {name: _DEFAULTS[name] for name in names}
    return {**defaults, "path": path, "durability": "normal"}


def _check_conflicts(values: Mapping[str, object]) -> None:
    """Raise InvalidOption or InsecureListener for settings that contradict each other."""
    path, endpoint, keys = str(values["path"]), values["endpoint"], values["keys"]
    location = locate(path)
    endpoint = None if endpoint == NO_ENDPOINT else endpoint
    if location.is_remote:
        if keys is None:
            raise InvalidOption(
                f"connecting to {path} requires a client key, but keys is not set",
                hint="create a key with `embedq keys new NAME --host KEY`, then set "
                'keys="keys" or EMBEDQ_KEYS',
                argument="keys",
            )
        if values["role"] == "host" or endpoint is not None:
            raise InvalidOption(
                f"role='host' and endpoint cannot be used with the remote address {path}",
                hint="use a database file path, or remove role and endpoint",
                argument="role" if endpoint is None else "endpoint",
            )
    elif endpoint is not None and location.is_memory:
        raise InvalidOption(
            "endpoint cannot be used with an in-memory broker",
            hint="use a database file",
            argument="endpoint",
        )
    elif endpoint is not None and keys is None and not location.is_postgres:
        raise InsecureListener(
            f"endpoint {str(endpoint)!r} requires keys to authenticate clients",
            hint=(
                'create keys with `embedq keys new host`, then set keys="keys" or EMBEDQ_KEYS; '
                "local processes of the same user do not need an endpoint"
            ),
        )


def _check_public_endpoint(values: Mapping[str, object], sources: Mapping[str, str]) -> None:
    """Raise InvalidOption unless the host publishes its address, and listens on a fixed port."""
    setting, endpoint = f"public_endpoint ({sources['public_endpoint']})", values["endpoint"]
    if values["public_endpoint"] is None:
        return
    if not locate(str(values["path"])).is_postgres:
        raise InvalidOption(
            f"{setting} requires a PostgreSQL URL, got {values['path']}",
            hint="remove it; the remote clients of a file are given the host's address themselves",
            argument="public_endpoint",
        )
    if endpoint in {None, NO_ENDPOINT} or int(str(endpoint).rpartition(":")[2]) == 0:
        found = "not set" if endpoint is None else repr(endpoint)
        raise InvalidOption(
            f"{setting} requires an endpoint with a fixed port, but endpoint is {found}",
            hint="set endpoint to the target of the port mapping, as in tcp://*:5555",
            argument="endpoint",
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
    if not locate(str(values["path"])).is_readable:
        raise InvalidOption(
            f"{setting} requires a local database file or a PostgreSQL URL, got {values['path']}",
            hint="change the path, or remove sidecar",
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


def _check_readable(folder: Path) -> None:
    """Raise InvalidOption if the nearest pyproject.toml was skipped for lack of permission."""
    for parent in (folder, *folder.parents):
        if os.path.isfile(path := parent / "pyproject.toml"):  # noqa: PTH113 - never raises
            from embedq.support import textfile  # noqa: PLC0415

            textfile.read_text(path, "project file")
            return


@lru_cache(maxsize=1)
def _parse_toml(text: str) -> Mapping[str, object]:
    """Parse a project file, which can take longer than opening a database."""
    import tomllib  # noqa: PLC0415  # lazy import

    return tomllib.loads(text)


def _find_pyproject(folder: Path) -> tuple[Path | None, Mapping[str, object]]:
    """Return the path of the nearest pyproject.toml and its [tool.embedq] table."""
    for parent in (folder, *folder.parents):
        path = parent / "pyproject.toml"
        if not (os.access(path, os.R_OK) and path.is_file()):
            continue
        from embedq.support import textfile  # noqa: PLC0415

        tools = textfile.parse_file(path, "project file", _parse_toml).get("tool", {})
        table = tools.get("embedq", {}) if isinstance(tools, dict) else None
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
