"""Helpers for the tests that restart a streaming query from its checkpoint or an offset."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path


def forget_batch(folder: Path, batch: int) -> None:
    """Delete a batch's commit record, as if Spark had died before writing it."""
    for name in (f"{batch}", f".{batch}.crc"):
        (folder / "checkpoint" / "commits" / name).unlink()


def plan(checkpoint, *ends):
    """Write a checkpoint whose batches end at these positions. Its name is the query id."""
    shutil.rmtree(checkpoint, ignore_errors=True)
    (checkpoint / "offsets").mkdir(parents=True)
    (checkpoint / "metadata").write_text(json.dumps({"id": checkpoint.name}))
    for number, end in enumerate(ends):
        offset = json.dumps({"v": 1, "seq": end, "db": "d", "epoch": 7})
        (checkpoint / "offsets" / str(number)).write_text(f"v1\n{{}}\n{offset}")
    return {"checkpointLocation": checkpoint}


def suggested_start(error):
    """Return the offset that an error's hint gives."""
    return re.search(r"startingOffsets='(.*?)'", str(error))[1]
