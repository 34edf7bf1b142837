"""Where a database is: in a file, in memory, on a PostgreSQL server or behind a remote host."""

from __future__ import annotations

import os
from functools import lru_cache
from pathlib import PurePath
from typing import Final, NamedTuple

from embedq.ipc.address import is_address
from embedq.support.database_url import (
    DEFAULT_SCHEMA,
    hide_password,
    is_postgres_url,
    parse_url,
    with_password,
    without_credentials,
)

MEMORY: Final = ":memory:"


class Location(NamedTuple):
    """A `path` setting and its kind. Exactly one of the flags is true."""

    path: str
    is_file: bool = False
    is_memory: bool = False
    is_postgres: bool = False
    #: A `tcp://` address. Only the host there can read the database.
    is_remote: bool = False

    @property
    def is_readable(self) -> bool:
        """Whether the database can be read without its host."""
        return self.is_file or self.is_postgres

    @property
    def identity(self) -> str:
        """The same text for every path of one file. Other locations return their path."""
        return os.path.realpath(self.path) if self.is_file else self.path

    @property
    def name(self) -> str:
        """The file name, or the PostgreSQL server, database and schema."""
        if not self.is_postgres:
            return PurePath(self.path).name
        schema = parse_url(self.path).schema
        name = without_credentials(self.path)
        if schema != DEFAULT_SCHEMA:
            name += f"?schema={schema}"
        return name

    @property
    def full_name(self) -> str:
        """Like `name`, but with the absolute path of a file."""
        return self.identity if self.is_file else self.name

    @property
    def stem(self) -> str:
        """The file name without its suffix, or the name of the PostgreSQL database."""
        return PurePath(without_credentials(self.path) if self.is_postgres else self.path).stem

    @property
    def complete_url(self) -> str | None:
        """The PostgreSQL URL with its password, for another process. Never display it."""
        return with_password(self.path) if self.is_postgres else None

    def public_path(self, label: str = "path") -> str:
        """Return the path without a password. An invalid URL raises InvalidOption for `label`."""
        return hide_password(self.path, label) if self.is_postgres else self.path


def locate(path: str | os.PathLike[str]) -> Location:
    """Return the location that a `path` setting names. This validates nothing."""
    return _classify(os.fspath(path))


@lru_cache(maxsize=64)
def _classify(path: str) -> Location:
    if path == MEMORY:
        return Location(path, is_memory=True)
    if is_address(path):
        return Location(path, is_remote=True)
    if is_postgres_url(path):
        return Location(path, is_postgres=True)
    return Location(path, is_file=True)
