"""The message and the underlying cause of a stored error, which its fingerprint does not cover."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from embedq.message import ErrorInfo
from embedq.support.fingerprints import error_location, normalize_message
from embedq.support.spark_errors import headline

#: Separates the tracebacks of an exception chain, which starts with the first cause.
_CHAINED: Final = "The above led to the following exception:\n"
_CHILD_ERRORS: Final = frozenset({"embedq.errors.JobFailed", "embedq.errors.JobCancelled"})
_CHILD: Final = re.compile(r"\bjob '([^'\n]*)' \([\w-]+\) (?:failed \((\w*)|was (cancelled))")
_FRAME: Final = re.compile(r'^\s*File "([^"\n]*)", line \d+', re.MULTILINE)
_ERROR_LINE: Final = re.compile(r"^(?!Note:|hint:)([\w.<>]+)(?:: (.*))?$", re.MULTILINE)
_MEMBER: Final = re.compile(r"^Sub-exception \d+ of \d+:\n", re.MULTILINE)
#: What can follow the message of an error: a hint, or a Java stack trace.
_AFTER_MESSAGE: Final = re.compile(r"\n(?:hint: |\t)")
_QUOTED_NAME: Final = re.compile(r"(?<!\w)'([^'\n]*)'")
#: Unlike other numbers, a status code such as that in "HTTP 404" says what kind of error it is.
_STATUS_CODE: Final = re.compile(r"(?i)(?:http|status|code|error)\W{1,3}([1-5]\d\d)\b")


class Cause(NamedTuple):
    """An error that led to another one. `jobs` are the child jobs through which it was raised."""

    jobs: tuple[str, ...]
    type: str
    message: str
    location: str


def causes_of(error: ErrorInfo) -> list[Cause]:
    """Return the error of a child job, the first of a chain, or those of an exception group."""
    if error.type in _CHILD_ERRORS:
        texts = [error.message]
    else:
        first, chained, _ = error.traceback.partition(_CHAINED)
        texts = _MEMBER.split(error.traceback)[1:] or ([first] if chained else [])
    return [_parse(text) for text in texts]


def _parse(text: str) -> Cause:
    """Return the last error in a text that has tracebacks, each followed by its error."""
    children = list(_CHILD.finditer(text))
    kind = ""
    if children:
        kind = children[-1][2] or children[-1][3] or ""
        text = text[children[-1].end() :]
        text = text.partition("\n")[2]
    frames = list(_FRAME.finditer(text))
    line = _ERROR_LINE.search(text, frames[-1].end() if frames else 0)
    location = error_location(text, line and line[1])
    rest = _AFTER_MESSAGE.split(text[line.end() :], maxsplit=1)[0].rstrip() if line else ""
    if line is None:  # the text was truncated; see `job_error`
        line = _ERROR_LINE.search(text)
        location = ""
    kind, message = (line[1], (line[2] or "") + rest) if line else (kind, "")
    return Cause(tuple(dict.fromkeys(each[1] for each in children)), kind, message, location)


def cause_key(error: ErrorInfo) -> list[object]:
    """Return what differs between unrelated errors that have the same fingerprint."""
    causes = {
        (each.jobs, each.type, each.location, _message_key(each.type, each.message))
        for each in causes_of(error)
    }
    # The other lines of a child job's error are its traceback, which is among the causes.
    message = error.message.partition("\n")[0] if error.type in _CHILD_ERRORS else error.message
    return [_message_key(error.type, message), *sorted(causes)]


def _message_key(kind: str, message: str) -> tuple[str, ...]:
    # The timeouts of all waits have the same stack, and differ only in the quoted name.
    names = _QUOTED_NAME.findall(message) if kind == "TimeoutError" else []
    text = headline(kind, message)
    return (*map(normalize_message, [text, *names]), *_STATUS_CODE.findall(text)[:1])
