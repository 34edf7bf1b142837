"""The file in which all processes of a cell record what they observe, in the order of events.

| Event | Key | Detail |
| --- | --- | --- |
| `ready` | The role | The id of the process that hosts the store |
| `connected` | The role | The route to the host |
| `called`, `confirmed` | The key of a put | |
| `failed` | The key of a put or a workflow | The class and the message of the error |
| `stored` | The key of a put | The id of a message that has this key |
| `ran` | The key of a message, a workflow or a step | |
| `stalled`, `resuming` | | |
| `emitted` | | |
| `finished` | | |
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import NamedTuple


class Record(NamedTuple):
    event: str
    key: str = ""
    detail: str = ""
    pid: int = 0


class Journal:
    def __init__(self, folder: Path) -> None:
        self._file = folder / "journal"
        self._file.touch()

    def record(self, event: str, key: str = "", detail: object = "") -> None:
        line = json.dumps(Record(event, key, str(detail), os.getpid()))
        with self._file.open("ab", buffering=0) as file:
            file.write(f"{line}\n".encode())

    def read(self) -> list[Record]:
        complete_lines = self._file.read_text().split("\n")[:-1]
        return [Record(*json.loads(line)) for line in complete_lines]

    def find(self, event: str) -> list[Record]:
        return select(self.read(), event)


def select(records: list[Record], event: str) -> list[Record]:
    return [each for each in records if each.event == event]


def puts_within_stall(records: list[Record]) -> set[str]:
    """Return the keys of the puts that were both called and confirmed during the stall."""
    called, confirmed, is_stalled = set(), set(), False
    for event, key, *_ in records:
        if event in {"stalled", "resuming"}:
            is_stalled = event == "stalled"
        elif is_stalled and event == "called":
            called.add(key)
        elif is_stalled and event == "confirmed":
            confirmed.add(key)
    return called & confirmed
