"""The part of the `sqlite3` interface that operations and queries use on either database."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

from embedq.errors import StorageError


class Cursor(Protocol):
    """The result of a statement. With PostgreSQL, reading it waits for the server."""

    @property
    def rowcount(self) -> int:
        """The number of changed rows."""

    @property
    def lastrowid(self) -> int | None:
        """The id of the inserted row. The statement must end with `dialect.RETURNING_ID`."""

    def fetchone(self) -> Any:  # noqa: ANN401
        """Return the next row, or None."""

    def fetchall(self) -> list[Any]:
        """Return the remaining rows."""

    def __iter__(self) -> Iterator[Any]: ...


class Connection(Protocol):
    """A connection that accepts `?` and `:name` placeholders, and the fragments of `dialect`."""

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open."""

    def execute(self, statement: str, parameters: Any = ..., /) -> Cursor:  # noqa: ANN401
        """Run a statement."""

    def executemany(self, statement: str, rows: Iterable[Any], /) -> object:
        """Run a statement once for each row of parameters."""


class ServerError(Exception):
    """A database server has refused a statement, or the connection to it is lost."""

    def __init__(self, translated: StorageError) -> None:
        super().__init__(translated.message)
        self.translated = translated


@contextmanager
def translate_server_errors() -> Iterator[None]:
    """Replace a ServerError with its StorageError."""
    try:
        yield
    except ServerError as error:
        raise error.translated from None
