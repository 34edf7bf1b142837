"""PostgreSQL URLs, whose passwords are removed as soon as a setting is read.

The rest of embedq sees only the public URL, so no error, log or page can contain a password.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple
from urllib.parse import unquote

from embedq.errors import InvalidOption

DEFAULT_SCHEMA: Final = "embedq"
#: Seconds between the log records about one outage of the server.
OUTAGE_REPORT_S: Final = 60.0
_SECRET_PARAMETERS: Final = frozenset({"password", "sslpassword", "oauth_client_secret"})
_SCHEMA_BYTES: Final = 63
_SCHEME: Final = r"postgres(?:ql)?(?:\+\w+)?://"
_HOST: Final = r"(?:\[[^\]@/?]*\]|[^:,@/?\[\]]*)(?::\d*)?"
_URL: Final = (
    rf"{_SCHEME}(?:(?P<user>[^:@/?]*)(?::(?P<password>[^@/]*))?@)?"
    rf"(?P<place>{_HOST}(?:,{_HOST})*(?:/[^@?]*)?)(?:\?(?P<query>.*))?"
)

#: The URL that was last given with a password, for each public URL.
_complete_urls: dict[str, str] = {}


class DatabaseUrl(NamedTuple):
    """A parsed URL. `address` is what libpq accepts, without the `secrets` and the `schema`."""

    public: str
    address: str
    schema: str
    secrets: dict[str, str]


def is_postgres_url(path: object) -> bool:
    """Return whether a `path` setting is intended as a PostgreSQL URL."""
    return isinstance(path, str) and path.startswith("postgres") and bool(re.match(_SCHEME, path))


def hide_password(url: str, label: str = "path") -> str:
    """Return the public form of a URL, and remember its password for `with_password`.

    Raises InvalidOption, which names `label` and does not quote the URL.
    """
    parsed = _parse(url, label)
    if parsed.secrets:
        _complete_urls[parsed.public] = url
    return parsed.public


def has_password(url: str, label: str = "path") -> bool:
    """Return whether a URL contains a password. Raises InvalidOption like `hide_password`."""
    return bool(_parse(url, label).secrets)


def with_password(path: str) -> str:
    """Undo `hide_password`, to pass a path to another process. Never display the result."""
    return _complete_urls.get(path, path)


def without_credentials(url: str) -> str:
    """Return a URL of any scheme without its user, password and query."""
    return re.sub(r"(?s)://.*@", "://", url).partition("?")[0]


def parse_url(url: str) -> DatabaseUrl:
    """Parse a URL, and restore its password if it is a public one."""
    return _parse(with_password(url), "path")


def _parse(url: str, label: str) -> DatabaseUrl:
    found = re.fullmatch(_URL, url.strip())
    query = None if found is None else found["query"]
    pairs = [each.partition("=") for each in (query or "").split("&") if each]
    if found is None or "\0" in unquote(url) or not all(equals for _, equals, _ in pairs):
        raise InvalidOption(
            f"{label} is not a valid PostgreSQL URL",
            hint="write postgresql://user:password@host:5432/database, and percent-encode special "
            "characters in the password, such as %40 for @, %2F for / and %26 for &",
            argument=label,
        )
    secrets = {"password": unquote(found["password"])} if found["password"] else {}
    schema, parameters = DEFAULT_SCHEMA, []
    for name, _, value in pairs:
        if unquote(name).lower() in _SECRET_PARAMETERS:
            secrets[unquote(name).lower()] = unquote(value)
        elif name == "schema":
            schema = unquote(value)
        else:
            parameters.append(f"{name}={value}")
    if not re.fullmatch(rf"(?!pg_)[a-z_][a-z0-9_]{{0,{_SCHEMA_BYTES - 1}}}", schema):
        raise InvalidOption(
            f"the schema in {label} must be a name of up to {_SCHEMA_BYTES} lowercase letters, "
            f"digits and underscores that does not start with pg_, got {schema[:80]!r}",
            hint=f"correct it, or remove schema= to use {DEFAULT_SCHEMA!r}",
            argument=label,
        )
    base = f"postgresql://{found['user'] + '@' if found['user'] else ''}{found['place']}"
    shown = parameters if schema == DEFAULT_SCHEMA else [*parameters, f"schema={schema}"]
    public, address = (
        f"{base}?{'&'.join(each)}" if each else base for each in (shown, parameters)
    )
    return DatabaseUrl(public, address, schema, secrets)
