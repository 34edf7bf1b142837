"""Find the kind of block that is handling an exception, from the bytecode of its frame."""

from __future__ import annotations

import dis
from collections.abc import Iterator, Sequence
from types import TracebackType
from typing import Any, Final, Literal

HandlerKind = Literal["except", "finally", "with"]

#: The first of these instructions in a handler shows its kind.
_KINDS: Final[dict[str, HandlerKind]] = {
    "CHECK_EXC_MATCH": "except",
    "CHECK_EG_MATCH": "except",
    "WITH_EXCEPT_START": "with",
    "PUSH_EXC_INFO": "finally",
    "RERAISE": "finally",
}


def handler_kind(traceback: TracebackType) -> HandlerKind | None:
    """Return the kind of the running handler of an exception, or None if it has been left."""
    frame = traceback.tb_frame
    bytecode: Any = dis.Bytecode(frame.f_code)
    entries = bytecode.exception_entries
    names = {each.offset: each.opname for each in bytecode if each.opname != "NOP"}
    # Each handler is covered by an entry of its own, which restores the previous exception.
    handlers = {
        next(_targets(entries, start)): start
        for start in _targets(entries, traceback.tb_lasti)
        if names.get(start) == "PUSH_EXC_INFO"
    }
    for target in _targets(entries, frame.f_lasti):
        if (start := handlers.get(target)) is not None:
            body = [name for offset, name in names.items() if offset > start]
            if body[0] == "POP_TOP":  # a bare `except`
                return "except"
            return next((_KINDS[name] for name in body if name in _KINDS), "finally")
    return None


def _targets(entries: Sequence[Any], offset: int) -> Iterator[int]:
    """Yield the offsets to which an exception at `offset` can propagate, the innermost first."""
    seen = set()
    while entry := next((each for each in entries if each.start <= offset < each.end), None):
        if (offset := entry.target) in seen:
            return
        seen.add(offset)
        yield offset
