"""The underlying cause of a stored error, which its fingerprint does not cover."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from embedq.message import ErrorInfo
from embedq.support.fingerprints import error_location, normalize_message

#: Separates the tracebacks of an exception chain, which starts with the first cause.
_CHAINED: Final = "The above led to the following exception:\n"
_CHILD_ERRORS: Final = frozenset({"embedq.errors.JobFailed", "embedq.errors.JobCancelled"})
_CHILD: Final = re.compile(r"\bjob '([^'\n]*)' \([\w-]+\) (?:failed \((\w*)|was (cancelled))")
_FRAME: Final = re.compile(r'^\s*File "([^"\n]*)", line \d+', re.MULTILINE)
_ERROR_LINE: Final = re.compile(r"^(?!Note:|hint:)([\w.<>]+)(?:: (.*))?$", re.MULTILINE)
_MEMBER: Final = re.compile(r"^Sub-exception \d+ of \d+:\n", re.MULTILINE)
_WORKFLOW_FILE: Final = re.compile(r"[/\\]embedq[/\\]jobs(?:[/\\]\w+)+\.py$")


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
    if line is None:  # the text was truncated; see `job_error`
        line = _ERROR_LINE.search(text)
        location = ""
    kind, message = (line[1], line[2] or "") if line else (kind, "")
    return Cause(tuple(dict.fromkeys(each[1] for each in children)), kind, message, location)


def cause_key(error: ErrorInfo) -> list[object]:
    """Return what differs between errors that have the same fingerprint but other causes."""
    causes = {
        (each.jobs, each.type, each.location or normalize_message(each.message))
        for each in causes_of(error)
    }
    files = _FRAME.findall(error.traceback)
    if causes or not files or not _WORKFLOW_FILE.search(files[-1]):
        return [*sorted(causes)]
    # The stack of an error that a wait or a stored step raises is the same for all steps.
    text = error.message.partition("\n")[0]
    names = re.findall("'([^']*)'", text) if error.type == "TimeoutError" else []
    return [*map(normalize_message, [text, *names])]
