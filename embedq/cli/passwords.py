"""Hide the passwords of PostgreSQL URLs in error messages and in the process title.

Settings remove a password when they are read. This covers the URLs that are not read as a setting,
such as a misplaced argument, and also those that are malformed or truncated.
"""

from __future__ import annotations

import os
import re
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from embedq.support.standard_descriptors import open_descriptor

_IN_USER_PART: Final = r"""(?xi)
    (postgres[\w+]*:/+[^:/?\[\s]*:)         # pathlib reduces the two slashes to one
    (?!\s|password@)                        # the end of a URL, or an example in a hint
    (?!\d+(?:[/?,;:.)'"`][^@\s]*)?(?!\S))   # a port
    (?:.+(?=@)|\S+)                         # a truncated URL has no @
"""
_IN_QUERY: Final = r"(?i)([?&](?:\w*password|oauth_client_secret)=)(?:(?!&\w+=|'?(?!\S)).)+"
#: The positions of `arg_start` and `arg_end` in /proc/self/stat, after the program's name.
_ARGUMENT_BOUNDS: Final = slice(45, 47)


def mask_passwords(text: str) -> str:
    """Replace each password of a PostgreSQL URL in `text` with an asterisk."""
    if "postgres" not in text.lower():
        return text
    return re.sub(_IN_USER_PART, r"\1*", re.sub(_IN_QUERY, r"\1*", text))


def mask_process_title() -> None:
    """Hide passwords from `ps` on Linux, by overwriting this process's original arguments.

    Python has its own copy of them, so `sys.argv` does not change.
    """
    if sys.platform != "linux" or all(mask_passwords(each) == each for each in sys.orig_argv):
        return
    with suppress(OSError, ValueError):  # /proc can be missing or restricted
        fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
        start, end = map(int, fields[_ARGUMENT_BOUNDS])
        memory = open_descriptor("/proc/self/mem", os.O_RDWR | os.O_CLOEXEC)
        try:
            title = os.pread(memory, end - start, start)
            words = (mask_passwords(os.fsdecode(each)) for each in title.split(b"\0"))
            masked = os.fsencode("\0".join(words))
            if title == Path("/proc/self/cmdline").read_bytes():  # confirms the address
                os.pwrite(memory, masked.ljust(len(title), b"\0")[: len(title)], start)
        finally:
            os.close(memory)
