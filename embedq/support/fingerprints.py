"""Fingerprints that group errors by type and stack location."""

from __future__ import annotations

import re
from functools import lru_cache
from hashlib import sha256
from pathlib import PurePath
from typing import Final

from embedq.support import spark_errors

#: Only the innermost frames count, because the outer ones are the same for all handlers.
FRAMES: Final = 3
#: 48 bits in hex, short enough to type.
LENGTH: Final = 12
#: Only this much of a message is read, and this much of its normalized form is kept.
_READ_MAX: Final = 4096
_TEXT_MAX: Final = 1000

_FRAME: Final = re.compile(r'^\s*File "(?P<file>[^"]*)", line \d+, in (?P<name>.+)$', re.MULTILINE)
#: The patterns are ASCII, because a sentence in a script without spaces would be one word.
_VARYING: Final = (
    # A quoted value. Quoted text with spaces, such as the error in a response, is not one.
    (re.compile(r"""(?<!\w)b?(?:'[^'\s]*'|"[^"\s]*")(?!\w)""", re.ASCII), "'…'"),
    # The path of a URL. Its host is kept.
    (re.compile(r"""(://[^/\s'"]*/)[^\s'"]*"""), r"\1…"),
    # An absolute file path, which can have spaces if it is quoted.
    (re.compile(r"""(?<!\w)(?:'/[^'\n]*'|"/[^"\n]*")"""), "'…'"),
    (re.compile(r"""(?<![\w/\\])(?:/[\w.~-]+/|[A-Za-z]:\\)[^\s'"]*"""), "/…"),
    # An email address.
    (re.compile(r"(?<![\w.+-])[\w.+-]+@[\w-]+(?:\.[\w-]+)+", re.ASCII), "#"),
    # A UUID.
    (re.compile(r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}"), "#"),
    # A hexadecimal id.
    (re.compile(r"(?<![0-9A-Za-z])(?=[a-fA-F]*[0-9])[0-9a-fA-F]{4,}(?![0-9A-Za-z])"), "#"),
    # Another id: a word in which a letter follows a digit.
    (re.compile(r"(?<![0-9A-Za-z])[A-Za-z]*[0-9]+[A-Za-z][0-9A-Za-z]*"), "#"),
    # A number. The letters before it remain, because "s3" and "ec2" are different names.
    (re.compile(r"(?:(?<![\w#])-)?\d+", re.ASCII), "#"),
    # A decimal number, a date, a time or a list of the above.
    (re.compile(r"#(?:[.,:_-] ?#)+"), "#"),
)
#: A fingerprint also ignores quoted phrases, so that it covers an error with varying names.
_QUOTED: Final = re.compile(r"""(?<!\w)(?:'[^'\n]*'|"[^"\n]*")(?!\w)""", re.ASCII)


def error_location(
    traceback: str | None, kind: str | None = None, message: str | None = None
) -> str:
    """Return the innermost frame as `module:function`, or "" if there is none.

    For an error of Spark, it is the application's innermost frame. Line numbers are omitted
    because they change between releases.
    """
    frames = _frames(kind, message, traceback)
    return frames[-1] if frames else ""


def normalize_message(message: str | None) -> str:
    """Replace numbers, ids, email addresses, paths and quoted values with placeholders."""
    text = (message or "").strip()[:_READ_MAX]
    for pattern, placeholder in _VARYING:
        text = pattern.sub(placeholder, text)
    return text[:_TEXT_MAX]


@lru_cache(maxsize=4096)
def fingerprint(kind: str | None, message: str | None, traceback: str | None) -> str:
    """Return a hash of the error type and its innermost frames.

    `kind` is the error type, or the outcome or reason if there was no error. Without a traceback,
    the normalized message is used instead of the frames. Spark has few types for many errors, so
    their category counts too.
    """
    frames = _frames(kind, message, traceback)[-FRAMES:]
    parts = [kind or "", *(frames or [_QUOTED.sub("'…'", normalize_message(message))])]
    if spark_errors.is_spark_type(kind):
        parts.append(spark_errors.category(message or ""))
    return sha256("\n".join(parts).encode("utf-8", "replace")).hexdigest()[:LENGTH]


def _frames(kind: str | None, message: str | None, traceback: str | None) -> list[str]:
    matches = list(_FRAME.finditer(traceback or ""))
    if spark_errors.is_spark_type(kind):
        # The frames of a Python worker are in the message. Only some versions of PySpark also add
        # them to the traceback.
        worker = spark_errors.application_frames(list(_FRAME.finditer(message or "")))
        matches = worker or spark_errors.application_frames(matches) or matches
    return [f"{PurePath(match['file']).stem}:{match['name'].strip()}" for match in matches]
