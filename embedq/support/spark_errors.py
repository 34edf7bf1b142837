"""The structure of the text of Spark's errors. This module does not need PySpark.

The message of such an error can contain Java stack traces and the traceback of a Python worker.
The actual reason usually comes last, so cutting off the end would lose it.
"""

from __future__ import annotations

import re
from typing import Final

#: A line that replaces the lines which were removed from a text.
OMISSION: Final = "\t…"
#: The number of an application's innermost frames that are kept, for the fingerprint.
_KEPT_FRAMES: Final = 3
_ELLIPSIS: Final = "…"
#: Only this much of the start and of the end of a message is examined.
_EXAMINED_CHARS: Final = 100_000
#: If the causes would get less than this each, those in the middle are omitted.
_MIN_LINE_BYTES: Final = 80

_JAVA_FRAME: Final = r"\t+at [^\s(]+\([^()\n]*\).*"
#: Consecutive lines of a Java stack trace. The group is the first one.
_JAVA_FRAMES: Final = re.compile(rf"(\n{_JAVA_FRAME})(?:\n(?:{_JAVA_FRAME}|\t+\.\.\. \d+ more))*")
#: An error of Spark in the text of another error, such as that of a failed child job.
_QUOTED_ERROR: Final = re.compile(
    r"\n(?:(?:pyspark\.errors|py4j\.protocol)\.[\w.]+: |\tat (?:org\.apache\.spark|py4j)\.)"
)
#: A frame of a Python traceback, with its source lines.
_PYTHON_FRAME: Final = re.compile(
    r'^  File "(?P<file>[^"\n]*)", line \d+, in .*(?:\n    .*)*\n?', re.MULTILINE
)
#: The contents of the packages are listed, because an application's folder can be named "pyspark".
_SPARK_FILE: Final = re.compile(
    r"(?:^|/)(?:embedq/(?:broker|jobs|spark|support|tracing|workers)/"
    r"|py4j/(?:clientserver|java_\w+|protocol)\.py$"
    r"|pyspark/(?:cloudpickle|core|errors|ml|mllib|pandas|pipelines|sql|streaming|testing)/"
    r"|pyspark/(?:__init__|context|daemon|rdd|serializers|shuffle|util|worker\w*)\.py$)"
)
_INSTALLED_FILE: Final = re.compile(r"/(?:site|dist)-packages/")
_STANDARD_LIBRARY_FILE: Final = re.compile(r"/(?:lib(?:64)?/python3\.\d+t?|Lib)/(?!\w+-packages/)")
#: The start of py4j's messages. That line names an internal object, and the next one the error.
_PY4J_PREAMBLE: Final = "An error occurred while calling "
_CAUSED_BY: Final = "Caused by: "
#: The starts of the lines that can follow the exception of a Python worker.
_AFTER_EXCEPTION: Final = re.compile(
    rf'{_JAVA_FRAME}| SQLSTATE|{_CAUSED_BY}|  File "|Traceback \(|\w+ stacktrace:|hint: '
    r"|During handling of the above|The above (?:exception was|led to)"
)
_CONDITION: Final = re.compile(r"(?:^|: )\[([A-Z][A-Z_]+)(?:\.[A-Z_\d]+)*\] ", re.MULTILINE)


def is_spark_type(kind: str | None) -> bool:
    """Return whether the qualified name of an error's type belongs to PySpark or py4j."""
    return (kind or "").startswith(("pyspark.", "py4j."))


def has_spark_format(kind: str | None, message: str) -> bool:
    """Return whether an error is Spark's, or quotes one."""
    return is_spark_type(kind) or _QUOTED_ERROR.search(message, 0, _EXAMINED_CHARS) is not None


def application_frames(frames: list[re.Match[str]]) -> list[re.Match[str]]:
    """Return the frames outside Spark and, if any remain, outside other libraries.

    Each match has the group `file`. An application that is installed looks like a library.
    """

    def outside(pattern: re.Pattern[str]) -> list[re.Match[str]]:
        return [each for each in frames if not pattern.search(each["file"].replace("\\", "/"))]

    frames = outside(_SPARK_FILE)
    for library in (_STANDARD_LIBRARY_FILE, _INSTALLED_FILE):
        frames = outside(library) or frames
    return frames


def category(message: str) -> str:
    """Return the type of a Python worker's exception, or else Spark's error condition, or ""."""
    lines = message.split("\n")
    if exceptions := _exception_lines(lines):
        return lines[exceptions[-1]].partition(":")[0]
    condition = _CONDITION.search(message)
    return "" if condition is None else condition[1]


def cause_lines(message: str) -> list[str]:
    """Return the first line of the error and of each cause, and the last of each traceback."""
    lines = message.split("\n")
    indexes = sorted({*_cause_indexes(lines), *_last_lines(lines)})
    return list(dict.fromkeys(lines[index].removeprefix(": ").strip() for index in indexes))


def headline(kind: str | None, message: str) -> str:
    """Return the text for a list of errors: the root cause of a Spark error, or the message.

    An error that quotes one of Spark, such as that of a failed child job, keeps its first line.
    """
    if not has_spark_format(kind, message):
        return message
    lines = message.lstrip("\n").split("\n")
    index = _cause_indexes(lines)[-1]
    is_preamble = _PY4J_PREAMBLE in lines[index] or lines[index].endswith(": ")
    if is_preamble and index + 1 < len(lines) and lines[index + 1][:1] not in {"", "\t"}:
        index += 1
    cause = lines[index].removeprefix(": ").removeprefix(_CAUSED_BY).strip()
    return cause if is_spark_type(kind) or not index else f"{lines[0].rstrip(':. ')}: {cause}"


def shorten(kind: str, message: str, traceback: str, limit: int) -> tuple[str, str]:
    """Remove the least useful lines of an error that exceeds `limit` bytes.

    The traceback can still be too long. Then the message uses at most half of the limit.
    """
    if len(message) > 2 * _EXAMINED_CHARS:
        message = f"{message[:_EXAMINED_CHARS]}\n{OMISSION}\n{message[-_EXAMINED_CHARS:]}"
    for replacement in (rf"\1\n{OMISSION}", f"\n{OMISSION}"):
        shorter = _JAVA_FRAMES.sub(replacement, message)
        if _size(shorter) + _size(traceback) <= limit:
            return shorter, traceback
    if is_spark_type(kind):  # the fingerprint of another error depends on these frames
        traceback = _without_library_frames(traceback)
    limit -= min(_size(traceback), limit // 2)
    if _size(shorter) > limit:
        shorter = _without_library_frames(shorter)
    return (shorter if _size(shorter) <= limit else _select_lines(shorter, limit)), traceback


def summarize(message: str, limit: int) -> str:
    """Return the lines of `cause_lines` in at most `limit` bytes."""
    return "\n".join(_share(cause_lines(message), limit))


def _without_library_frames(text: str) -> str:
    """Keep the innermost frame, and those of the application."""
    frames = list(_PYTHON_FRAME.finditer(text))
    kept = {each.start() for each in (*application_frames(frames), *frames[-1:])}
    return _PYTHON_FRAME.sub(lambda frame: frame[0] if frame.start() in kept else "", text)


def _select_lines(message: str, limit: int) -> str:
    """Keep the causes and the innermost frames, and then as much of the start as fits."""
    lines = message.split("\n")
    frames = application_frames(list(_PYTHON_FRAME.finditer(message)))[-_KEPT_FRAMES:]
    frame_indexes = (message.count("\n", 0, each.start()) for each in frames)
    indexes = sorted({0, *_cause_indexes(lines), *_last_lines(lines), *frame_indexes})
    if len(indexes) > (most := max(limit // _MIN_LINE_BYTES, 2)):
        indexes = indexes[: most // 2] + indexes[most // 2 - most :]
    # An omission can precede each of these lines, and follow the last one.
    limit -= (len(indexes) + 1) * (_size(OMISSION) + 1)
    kept = dict(zip(indexes, _share([lines[index] for index in indexes], limit), strict=True))
    limit -= sum(_size(line) + 1 for line in kept.values())
    result: list[str] = []
    for index, line in enumerate(lines):
        if index in kept:
            result.append(kept[index])
        elif (limit := limit - _size(line) - 1) >= 0:
            result.append(line)
        elif result[-1:] != [OMISSION]:
            result.append(OMISSION)
    return "\n".join(result)


def _cause_indexes(lines: list[str]) -> list[int]:
    first = next((index for index, line in enumerate(lines) if line.strip()), 0)
    found = {first}
    if _PY4J_PREAMBLE in lines[first] and first + 1 < len(lines) and lines[first + 1]:
        found = {first + 1} if lines[first].startswith(_PY4J_PREAMBLE) else {first, first + 1}
    causes = (index for index, line in enumerate(lines) if line.startswith(_CAUSED_BY))
    return sorted({*found, *causes, *_exception_lines(lines)})


def _exception_lines(lines: list[str]) -> list[int]:
    """Return the index of the exception that follows each Python traceback."""
    found = []
    is_in_traceback = False
    for index, line in enumerate(lines):
        if line.startswith('  File "'):
            is_in_traceback = True
        elif is_in_traceback and line[:1].strip():
            found.append(index)
            is_in_traceback = False
    return found


def _last_lines(lines: list[str]) -> list[int]:
    """Return the index of the last line of each Python exception, which can have several."""
    found = []
    for start in _exception_lines(lines):
        last = start
        for index in range(start + 1, len(lines)):
            if _AFTER_EXCEPTION.match(lines[index]):
                break
            if lines[index].strip() and lines[index] != OMISSION:
                last = index
        found.append(last)
    return found


def _share(lines: list[str], limit: int) -> list[str]:
    """Truncate the longest lines equally, so that all fit `limit` bytes with their newlines."""
    sizes = sorted(_size(line) + 1 for line in lines)
    for done, size in enumerate(sizes):
        share = limit // (len(sizes) - done)
        if size > share:
            return [_truncate(line, share - 1) for line in lines]
        limit -= size
    return lines


def _truncate(line: str, limit: int) -> str:
    if _size(line) <= limit:
        return line
    kept = _encode(line)[: max(limit - _size(_ELLIPSIS), 0)]
    return kept.decode("utf-8", "ignore") + _ELLIPSIS


def _encode(text: str) -> bytes:
    return text.encode("utf-8", "backslashreplace")


def _size(text: str) -> int:
    return len(_encode(text))
