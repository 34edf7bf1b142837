"""Reading of the JSON Lines, CSV and SQLite files that `embedq export` writes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import msgspec

from embedq.cli.csv_input import CsvReader
from embedq.cli.line_input import Input
from embedq.errors import InvalidPayload
from embedq.limits import LIMITS, MIB
from embedq.storage.schema import APPLICATION_ID

Fields = dict[str, Any]

#: JSON needs up to six bytes for each byte of a body.
LINE_BYTES: Final = 6 * LIMITS.body_bytes + MIB
_REQUIRED: Final = ("id", "queue", "content_type", "body")
_SQLITE_SIGNATURE: Final = b"SQLite format 3\0"
_TABLES: Final = ("messages", "dead_letters", "history")
#: Byte order marks, the padding of UTF-16 and UTF-32, and whitespace.
_LEADING: Final = b"\xef\xbb\xbf\xff\xfe\0 \t\r\n"
_PUT_HINT: Final = (
    "for a file that `embedq export` did not write, use `embedq put QUEUE - --lines` or --csv"
)


def is_export(names: Iterable[str]) -> bool:
    """Return whether these are the field names of an exported message or dead letter.

    The `--json` output of other commands has the same fields, except `is_job`.
    """
    return {*_REQUIRED, "seq", "put_at", "is_job"} <= set(names)


class ExportFile:
    """An exported file, whose format is detected from its content.

    `path` is None for a pipe. `csv_options` are keyword arguments of `CsvReader`.
    """

    def __init__(self, source: Input, path: Path | None, csv_options: dict[str, Any]) -> None:
        self._source = source
        self._path = path
        self._csv_options = csv_options
        head = source.peek(256)
        first = head.lstrip(_LEADING)[:1]
        self._is_sqlite = head.startswith(_SQLITE_SIGNATURE)
        self._is_json = first in {b"{", b"[", b""} or (
            path is not None and path.suffix.lower() in {".jsonl", ".ndjson"}
        )
        self.name = source.name
        #: What the numbers of `records` count.
        self.unit = "row" if self._is_sqlite else "line"
        self._rows = 0
        self._csv_reader: CsvReader | None = None

    def records(self) -> Iterator[tuple[int, Fields] | None]:
        """Yield the number and fields of each record, and None before waiting for a pipe."""
        read = self._sqlite if self._is_sqlite else self._jsonl if self._is_json else self._csv
        for record in read():
            if record is not None:
                self._check_names(*record)
            yield record

    def notes(self) -> list[str]:
        """Return what the user must be told about the records that have been read."""
        return self._csv_reader.notes() if self._csv_reader else []

    def estimate_total(self, done: int) -> int:
        """Estimate the number of records after `done` were read. 0 means unknown."""
        if self._is_sqlite or self._path is None:
            return self._rows
        return max(done, done * self._path.stat().st_size // max(1, self._source.position))

    def error(self, number: int, problem: str, hint: str | None) -> InvalidPayload:
        """Return the error for a record."""
        text = f"{self.name}, {self.unit} {number}: {problem}"
        return InvalidPayload(text, hint=hint, line=number)

    def _check_names(self, number: int, names: Iterable[str]) -> None:
        missing = [name for name in _REQUIRED if name not in names]
        if "body" in missing and "outcome" in names:
            problem = "this is delivery history, which has no message bodies"
            raise self.error(number, problem, "export without --history")
        if missing:
            problem = f"expected the fields of an exported message; missing: {', '.join(missing)}"
            is_csv = not (self._is_json or self._is_sqlite)
            title = (
                "to skip a title above the column names, pass --header-row N; " if is_csv else ""
            )
            raise self.error(number, problem, title + _PUT_HINT)

    def _jsonl(self) -> Iterator[tuple[int, Fields] | None]:
        decode = msgspec.json.Decoder(Fields).decode
        for line in self._source.lines():
            if line is None:
                yield None
                continue
            number, text = line[0], line[1].strip()
            if text.startswith(b"["):
                problem = "expected one JSON object per line, got a JSON array"
                raise self.error(number, problem, 'convert the file with `jq -c ".[]"`')
            try:
                fields = decode(text) if text else None
            except (ValueError, msgspec.DecodeError, RecursionError) as error:
                problem = f"expected one JSON object per line: {error}"
                hint = "correct or remove the line, or convert indented JSON with `jq -c .`"
                raise self.error(number, problem, hint) from None
            if fields is not None:
                yield number, fields

    def _csv(self) -> Iterator[tuple[int, Fields]]:
        reader = self._csv_reader = CsvReader(self._source, **self._csv_options)
        names = [name.lower().replace(" ", "_").replace("-", "_") for name in reader.columns]
        self._check_names(self._csv_options.get("header_row") or 1, names)
        for number, row in reader.rows():
            yield number, dict(zip(names, map(_unescape, row.values()), strict=True))

    def _sqlite(self) -> Iterator[tuple[int, Fields]]:
        if self._path is None:
            raise InvalidPayload(
                "an SQLite file cannot be read from a pipe", hint="pass the path of the file"
            )
        if int.from_bytes(self._source.peek(72)[68:]) == APPLICATION_ID:
            raise InvalidPayload(
                f"{self.name} is an embedq database, not an export",
                hint="open it with --db, or run `embedq export` on it first",
            )
        from embedq.storage.tables import read_tables  # noqa: PLC0415  # slow to import

        for total, rowid, fields in read_tables(self._path, _TABLES):
            self._rows = total
            yield rowid, fields


def needs_apostrophe(text: str) -> bool:
    """Return whether a CSV cell gets a leading apostrophe, so that it is not run as a formula.

    A leading apostrophe is escaped too, which makes the change reversible.
    """
    return text.lstrip().startswith(("=", "+", "-", "@")) or text.startswith(("\t", "\r", "'"))


def _unescape(cell: str) -> str:
    return cell[1:] if cell.startswith("'") and needs_apostrophe(cell[1:]) else cell
