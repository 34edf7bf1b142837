"""Shells and standard streams on Linux and macOS."""

from __future__ import annotations

import sys
from typing import IO, Any

assert sys.platform != "win32"  # noqa: S101


def quote(*words: str) -> str:
    """Return the text that a user types to pass `words` as arguments of a command."""
    import shlex  # noqa: PLC0415  # lazy import

    return shlex.join(words)


def syntax_problem(_word: str, /) -> str | None:
    """Return a remedy if a word begins with syntax that only the shells of Windows leave in it."""
    return None


def is_terminal(stream: IO[Any] | None) -> bool:
    """Return whether a standard stream, which is None if it is closed, is a terminal."""
    return stream is not None and stream.isatty()


def is_closed_pipe(error: BaseException) -> bool:
    """Return whether a write to a standard stream failed because its reader has closed it."""
    return isinstance(error, BrokenPipeError)
