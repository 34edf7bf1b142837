"""cmd.exe, PowerShell and standard streams on Windows."""

from __future__ import annotations

import errno
import msvcrt
import os
import re
import sys
from ctypes import byref
from ctypes.wintypes import DWORD
from io import UnsupportedOperation
from typing import IO, Any

from embedq.platform.windows import api

assert sys.platform == "win32"  # noqa: S101


def quote(*words: str) -> str:
    """Quote for cmd.exe. PowerShell accepts the result too, unless it has special characters.

    Those are the dollar sign, the backtick, the double quote and a `%VARIABLE%` that is set.
    """
    return " ".join(map(_quote_word, words))


def _quote_word(word: str) -> str:
    if re.fullmatch(r"[\w+=:./\\-]+", word):
        return word
    # Backslashes are special only before a quote. cmd.exe would end the quotation at \".
    word = re.sub(r'(\\*)("|\Z)', r"\1\1\2\2", word)
    # cmd.exe expands variables between quotes too, but not if the name includes quotes.
    word = re.sub(r"(?<=%)\w+(?=%)", lambda m: f'"{m[0]}"' if m[0] in os.environ else m[0], word)
    return f'"{word}"'


def syntax_problem(word: str, /) -> str | None:
    if word.startswith("'"):
        return "use double quotes, because cmd.exe does not remove single quotes"
    if variable := re.match(r"%\w+%|\$env:\w+", word):
        return f"replace {variable[0]} with its value, because embedq does not expand it"
    return None


def is_terminal(stream: IO[Any] | None) -> bool:
    """`isatty` is true for every character device, including NUL."""
    if stream is None or not stream.isatty():
        return False
    try:
        api.GetConsoleMode(msvcrt.get_osfhandle(stream.fileno()), byref(DWORD()))
    except UnsupportedOperation:  # a stream without a descriptor, such as that of an IDE
        return True
    except OSError:
        return False
    return True


def is_closed_pipe(error: BaseException) -> bool:
    """The C runtime reports ERROR_NO_DATA as EINVAL."""
    return isinstance(error, OSError) and error.errno in {errno.EPIPE, errno.EINVAL}
