"""The file through which a host shares its recall counters with local clients."""

from __future__ import annotations

import mmap
import os
from pathlib import Path
from typing import Final

from embedq.broker.claims.recalls import TABLE_BYTES, Recalls, retired_table
from embedq.platform.files import NO_FOLLOW, open_descriptor, remove_unless_mapped
from embedq.platform.retry import remove_file

_SUFFIX: Final = ".recalls"
_FLAGS: Final = os.O_RDWR | NO_FOLLOW


def share_recalls(recalls: Recalls, folder: Path, epoch: int) -> None:
    """Move the counters of a host to a file, replacing those of earlier hosts. Raises OSError."""
    remove_recalls(folder)
    path = folder / f"{epoch}{_SUFFIX}"
    try:
        with os.fdopen(
            open_descriptor(path, _FLAGS | os.O_CREAT | os.O_EXCL, 0o600), "r+b"
        ) as file:
            # Writing to a sparse mapping raises SIGBUS if the disk is full.
            file.write(retired_table())  # a client can map the file before the host does
            file.flush()
            recalls.move_to(mmap.mmap(file.fileno(), TABLE_BYTES))
    except OSError:
        remove_file(path, missing_ok=True)  # clients must not rely on counters that never change
        raise


def open_recalls(folder: Path, epoch: int) -> Recalls | None:
    """Map the counters of a host, or return None if its file cannot be mapped."""
    try:
        with os.fdopen(open_descriptor(folder / f"{epoch}{_SUFFIX}", _FLAGS), "r+b") as file:
            return Recalls(mmap.mmap(file.fileno(), TABLE_BYTES))
    except (OSError, ValueError):
        return None


def remove_recalls(folder: Path) -> None:
    """Retire and remove all counter files. Only the host may call this. Raises OSError."""
    for path in folder.glob(f"*{_SUFFIX}"):
        if path.stem.isdecimal() and (recalls := open_recalls(folder, int(path.stem))):
            recalls.retire()  # clients may still hold messages that they prefetched with it
            del recalls
        remove_unless_mapped(path)
