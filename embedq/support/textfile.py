"""Reading of text files that users supply, in the forms that editors and spreadsheets save."""

import codecs
import io
import os
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import Final, TypeVar

import webencodings

from embedq.errors import InvalidOption, InvalidPayload
from embedq.limits import MIB

T = TypeVar("T")

#: Default size limit for configuration and credential files.
MAX_BYTES: Final = 4 * MIB

_HOME_VARIABLE: Final = re.compile(r"^\$(HOME|\{HOME\})(?=/|$)")


def expand_path(path: str | os.PathLike[str]) -> Path:
    """Expand a leading `~` or `$HOME`, which no shell has done for a path in a file or URL."""
    # Unlike Path.expanduser(), this keeps a file name such as "~draft" instead of raising.
    return Path(os.path.expanduser(_HOME_VARIABLE.sub("~", os.fspath(path))))  # noqa: PTH111


def iter_utf8(
    chunks: Iterable[bytes],
    source: str,
    encoding: str | None = None,
    *,
    keep_endings: bool = False,
    allow_nul: bool = False,
) -> Iterator[bytes]:
    """Convert text to UTF-8 without a byte order mark, one chunk at a time.

    Args:
        chunks: The input. No chunk is empty, and neither is any that is yielded.
        source: The input as error messages name it, such as "auth file 'users.txt'".
        encoding: A Python codec, by default UTF-8. A UTF-8 or UTF-16 mark takes precedence.
        keep_endings: Do not convert CR and CRLF to LF. A CRLF is never split between chunks.
        allow_nul: Accept NUL characters after the first line.

    Raises:
        InvalidPayload: The input cannot be decoded, or contains a NUL.
    """
    codec = codecs.lookup(encoding or "utf-8")
    decoder = webencodings.IncrementalDecoder(webencodings.Encoding(codec.name, codec), "strict")
    if codec.name.startswith("utf-32"):  # webencodings would take its mark for that of UTF-16
        decoder = codec.incrementaldecoder("strict")
    newlines = io.IncrementalNewlineDecoder(None, translate=not keep_endings)
    line = 1
    for index, chunk in enumerate(chain(chunks, [b""])):
        # The decoder waits for three bytes, which would delay a shorter first line of a pipe.
        is_short_line = index == 0 and chunk[1:] == b"\n"
        try:
            text = decoder.decode(chunk, final=not chunk or is_short_line)
            data = newlines.decode(text, final=not chunk).encode()
        except UnicodeError as error:
            valid = ""
            if isinstance(error, UnicodeDecodeError):
                valid = error.object[: error.start].decode(error.encoding, "replace")
            line += _count_endings(newlines.decode(valid, final=True).encode(errors="replace"))
            raise _not_text(source, line, encoding) from None
        if (nul := data.find(0)) >= 0:
            nul_line = line + _count_endings(data[:nul])
            if nul_line == 1 or not allow_nul:
                raise _not_text(source, nul_line, encoding)
        line += _count_endings(data)
        if data:
            yield data


def _count_endings(data: bytes) -> int:
    return data.count(b"\n") + data.count(b"\r") - data.count(b"\r\n")


def _not_text(source: str, line: int, encoding: str | None) -> InvalidPayload:
    expected = encoding or "UTF-8, or UTF-16 with a byte order mark"
    return InvalidPayload(
        f"{source}, line {line}: got binary data or another encoding; expected text in {expected}",
        hint="name the encoding, such as --encoding cp1252; extract an archive or a compressed "
        "file first, and save a workbook as CSV; `put --content-type bytes` stores any data",
        line=line,
    )


def decode_text(data: bytes, source: str) -> str:
    """Decode settings or credentials with `iter_utf8`, and remove the marks of joined files.

    Raises:
        InvalidOption: The data is not text.
    """
    try:
        text = b"".join(iter_utf8(filter(None, [data]), source)).decode()
    except InvalidPayload as error:
        hint = "save the file as UTF-8"
        raise InvalidOption(error.message, hint=hint, line=error.details["line"]) from None
    return text.replace("\n\ufeff", "\n")


def read_text(path: str | os.PathLike[str], what: str, *, max_bytes: int = MAX_BYTES) -> str:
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
    return decode_text(data, source)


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
