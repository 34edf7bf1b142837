"""Separate the traceback of a child job from the error message of its parent.

The text of a `JobFailed` has a traceback and a command with the database's path. It is stored
unchanged, also inside the message of another exception, and is separated when it is read. The text
itself must not change, because a replay compares the calls that a workflow has built from it.
"""

from __future__ import annotations

import re
from typing import Final

from embedq.support.spark_errors import has_spark_format, headline

_CHILD: Final = re.compile(r"""\bjob \\*['"][^\n]{0,600}?['"] \([\w-]+\) failed \(""")
_FRAME: Final = re.compile(r'File \\*"')
_ERROR_LINE: Final = re.compile(r"(?!Note:|hint:)[\w.<>]+(?:: .*)?")
#: A line break in the `repr` of an exception, at any depth of nesting.
_ESCAPED_BREAK: Final = re.compile(r"\\+n")


def split_child_error(message: str) -> tuple[str, str]:
    """Return a message without the traceback of a child job, and the removed text or "".

    The message keeps the line that names the child, and the first line of the original error. For
    an error of Spark, it keeps the root cause instead.
    """
    if (child := _CHILD.search(message)) is None:
        return message, ""
    text = message[child.end() :]
    if "\n" not in text or _FRAME.search(text.partition("\n")[0]):
        text = _ESCAPED_BREAK.sub("\n", text)
    reason, _, details = text.partition("\n")
    lines = details.splitlines()
    if not any(_FRAME.search(line) or line.startswith("hint: ") for line in lines):
        return message, ""
    if has_spark_format(None, message):
        return headline(None, message), details
    summary = [message[: child.end()] + reason, *_original_error(lines)]
    return "\n".join(summary), details


def _original_error(lines: list[str]) -> list[str]:
    """Return the error line after the last frame, or the first one if the text was truncated."""
    last_frame = max((n for n, line in enumerate(lines) if _FRAME.search(line)), default=0)
    for line in lines[last_frame:] + lines:
        if _ERROR_LINE.fullmatch(line) and not _FRAME.search(line):
            return [line]
    return []
