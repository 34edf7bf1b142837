"""Reading of text files that users supply, in the forms that editors and spreadsheets save."""

import codecs
import os
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import Final, TypeVar

from embedq.errors import InvalidOption
from embedq.limits import MIB

T = TypeVar("T")

#: Default size limit for configuration and credential files.
MAX_BYTES: Final = 4 * MIB

# The UTF-32 LE mark starts with the UTF-16 LE mark, so it is tested first.
_BYTE_ORDER_MARKS: Final = (
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
    (codecs.BOM_UTF8, "utf-8-sig"),
)
_UNMARKED_UTF16: Final = re.compile(rb"(?:[\t-~]\0){4}|(?:\0[\t-~]){4}")
_HOME_VARIABLE: Final = re.compile(r"^\$(HOME|\{HOME\})(?=/|$)")


def expand_path(path: str | os.PathLike[str]) -> Path:
    """Expand a leading `~` or `$HOME`, which no shell has done for a path in a file or URL."""
    # Unlike Path.expanduser(), this keeps a file name such as "~draft" instead of raising.
    return Path(os.path.expanduser(_HOME_VARIABLE.sub("~", os.fspath(path))))  # noqa: PTH111


def detect_encoding(start: bytes) -> str:
    """Return the codec named by the byte order mark in `start`, or "utf-8" without one."""
    return next((name for mark, name in _BYTE_ORDER_MARKS if start.startswith(mark)), "utf-8")


def decode_text(data: bytes, source: str, *, errors: str = "strict") -> str:
    """Decode file contents, remove the byte order mark and convert line endings to LF.

    Args:
        data: UTF-8 text, or UTF-16 or UTF-32 text with a byte order mark.
        source: The file as error messages name it, such as "auth file 'users.txt'".
        errors: The codec error handler. "surrogateescape" preserves arbitrary bytes.

    Raises:
        InvalidOption: The data is not text in one of these encodings.
    """
    encoding = detect_encoding(data)
    hint = "save the file as UTF-8"
    try:
        text = data.decode(encoding, errors)
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(encoding, "replace").count("\n") + 1
        message = f"{source}, line {line}: not valid {error.encoding.upper()}"
        raise InvalidOption(message, hint=hint, line=line) from None
    if "\0" in text:
        message = f"{source} contains NUL bytes: it is binary, or UTF-16 without a byte order mark"
        raise InvalidOption(message, hint=hint)
    return text.replace("\r\n", "\n").replace("\r", "\n")


def iter_utf8(
    chunks: Iterable[bytes], source: str, encoding: str | None = None
) -> Iterator[bytes]:
    """Convert a stream to UTF-8 and remove its byte order mark, one chunk at a time.

    A byte order mark takes precedence over `encoding`. UTF-8 input is not validated, so that the
    caller can report or keep each invalid line.

    Raises:
        InvalidOption: The data is not valid in its encoding, or is UTF-16 without a mark.
    """
    chunks = iter(chunks)
    start = b""
    for chunk in chunks:
        start += chunk
        if not any(mark.startswith(start) for mark, _ in _BYTE_ORDER_MARKS):
            break
    detected = detect_encoding(start)
    if detected == "utf-8" and encoding is None and _UNMARKED_UTF16.match(start):
        message = f"{source} appears to be UTF-16 without a byte order mark"
        raise InvalidOption(message, hint="save the file as UTF-8")
    encoding = encoding if encoding and detected == "utf-8" else detected
    if encoding in {"utf-8", "utf-8-sig"}:
        yield start.removeprefix(codecs.BOM_UTF8)
        yield from chunks
        return
    line = 1
    try:
        for text in codecs.iterdecode(chain([start], chunks), encoding):
            line += text.count("\n")
            yield text.encode()
    except UnicodeError as error:
        if isinstance(error, UnicodeDecodeError):
            line += error.object[: error.start].decode(error.encoding, "replace").count("\n")
        message = f"{source}, line {line}: not valid {encoding.upper()}"
        raise InvalidOption(message, hint="save the file as UTF-8", line=line) from None


def read_text(
    path: str | os.PathLike[str], what: str, *, max_bytes: int = MAX_BYTES, errors: str = "strict"
) -> str:
    """Read a file with `decode_text`. `what` names its purpose, such as "auth file".

    Raises:
        InvalidOption: The file is unreadable, larger than `max_bytes`, or not text.
    """
    source = f"{what} {os.fspath(path)!r}"
    try:
        with expand_path(path).open("rb") as file:
            data = file.read(max_bytes + 1)
    except OSError as error:
        denied = isinstance(error, PermissionError)
        hint = "check the file's owner and permissions" if denied else "check the path"
        raise InvalidOption(f"cannot read {source}: {error.strerror}", hint=hint) from error
    if len(data) > max_bytes:
        message = f"{source} is larger than the limit of {max_bytes:,} bytes"
        raise InvalidOption(message, hint="check that this is the right file")
    return decode_text(data, source, errors=errors)


def parse_file(path: str | os.PathLike[str], what: str, parse: Callable[[str], T]) -> T:
    """Read a file with `read_text` and parse it, for example with `tomllib.loads`.

    Raises:
        InvalidOption: The file is unreadable or nested too deeply, or `parse` raised ValueError.
    """
    text = read_text(path, what)
    try:
        return parse(text)
    except (ValueError, RecursionError) as error:
        reason = "it is nested too deeply" if isinstance(error, RecursionError) else error
        message = f"{os.fspath(path)!r} is not a valid {what}: {reason}"
        raise InvalidOption(message, hint="correct the file") from None
