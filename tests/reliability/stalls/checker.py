"""Checks the journal of a cell whose load has finished against the guarantees."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator

from tests.reliability.stalls.cells import Cell
from tests.reliability.stalls.journal import Record, puts_within_stall, select

EXAMPLES = 3


def check(cell: Cell, records: list[Record]) -> list[str]:
    """Return the problems. Each begins with its kind, followed by a colon."""
    return [
        *_check_route(cell, records),
        *_check_stall(cell, records),
        *_check_puts(records),
        *_check_errors(cell, records),
        *_check_repeats(cell, records),
    ]


def repeated_runs(records: list[Record]) -> list[str]:
    """Return the keys of the messages, workflows and steps that ran more than once."""
    runs = Counter(each.key for each in select(records, "ran"))
    return [key for key, count in runs.items() if count > 1]


def _check_route(cell: Cell, records: list[Record]) -> Iterator[str]:
    """Check the routes at the start of the stall, which can make a process change its route."""
    before_stall = records[: records.index(select(records, "stalled")[0])]
    routes = {each.detail for each in select(before_stall, "connected")}
    if routes != {cell.route}:
        yield f"wrong route: the processes used {sorted(routes)}; expected {cell.route}"


def _check_stall(cell: Cell, records: list[Record]) -> Iterator[str]:
    if cell.blocks_puts and (early := puts_within_stall(records)):
        yield _problem("put confirmed during the stall", early)


def _check_puts(records: list[Record]) -> Iterator[str]:
    confirmed = {each.key for each in select(records, "confirmed")}
    messages = {(each.key, each.detail) for each in select(records, "stored")}
    copies = Counter(key for key, _ in messages)
    if lost := confirmed - copies.keys():
        yield _problem("confirmed put lost", lost)
    if doubled := [key for key, count in copies.items() if count > 1]:
        yield _problem("put stored twice", doubled)


def _check_errors(cell: Cell, records: list[Record]) -> Iterator[str]:
    unexpected = [
        f"{each.key} raised {each.detail}"
        for each in select(records, "failed")
        if each.detail.partition(":")[0] not in cell.permitted_errors
    ]
    if unexpected:
        yield _problem("call failed", unexpected)


def _check_repeats(cell: Cell, records: list[Record]) -> Iterator[str]:
    if not cell.permits_repeats and (repeated := repeated_runs(records)):
        yield _problem("work repeated", repeated)


def _problem(kind: str, cases: Collection[str]) -> str:
    return f"{kind}: {len(cases)} in total, such as {sorted(cases)[:EXAMPLES]}"
