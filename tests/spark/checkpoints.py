"""Helpers for the tests that restart a streaming query from its checkpoint or an offset."""

from __future__ import annotations

import re
from pathlib import Path


def forget_batch(folder: Path, batch: int) -> None:
    """Delete a batch's commit record, as if Spark had died before writing it."""
    for name in (f"{batch}", f".{batch}.crc"):
        (folder / "checkpoint" / "commits" / name).unlink()


def suggested_start(error):
    """Return the offset that an error's hint gives."""
    return re.search(r"startingOffsets='(.*?)'", str(error))[1]
