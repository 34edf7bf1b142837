"""The writer lock needs the re-entry guard, or a signal handler could deadlock on it."""

from __future__ import annotations

import re
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "embedq"
TAKEN = re.compile(r"with .*\bwriter\.lock\b.*:")
GUARDED = re.compile(r"with (\S+\bwriter|writer)\.entry, \1\.lock:")


def test_writer_lock_is_always_taken_with_the_reentry_guard() -> None:
    taken = {
        f"{path.relative_to(PACKAGE)}: {line.strip()}"
        for path in PACKAGE.rglob("*.py")
        for line in path.read_text().splitlines()
        if TAKEN.search(line)
    }
    assert taken
    assert {each for each in taken if not GUARDED.search(each)} == set()
