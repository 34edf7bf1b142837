"""Rename and delete files, with a bounded retry on Windows.

Virus scanners, indexers and sync clients open files briefly, and Windows refuses to rename or
delete a file meanwhile. All code renames and deletes through this module.
"""

from __future__ import annotations

import errno
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

#: Seconds for which a call waits for another process to release a file.
RELEASE_S: Final[float] = 2.0 if sys.platform == "win32" else 0.0

_POLL_S: Final = 0.01
_USER_MAPPED_FILE: Final = 1224


def retry_until_released(use: Callable[[], object], is_held: Callable[[Exception], bool]) -> None:
    """Call `use` again while it raises an error that `is_held` accepts, for up to `RELEASE_S`."""
    for _ in range(round(RELEASE_S / _POLL_S)):
        try:
            use()
        except Exception as error:
            if not is_held(error):
                raise
            time.sleep(_POLL_S)
        else:
            return
    use()


def _may_be_open(error: Exception) -> bool:
    # A folder is not empty while the deletion of one of its files is pending.
    return isinstance(error, OSError) and (
        error.errno in {errno.EACCES, errno.ENOTEMPTY}
        or getattr(error, "winerror", None) == _USER_MAPPED_FILE
    )


def rename_file(source: Path, target: Path) -> None:
    """Rename a file or folder. On Windows, raise FileExistsError if `target` exists."""
    retry_until_released(lambda: source.rename(target), _may_be_open)


def replace_file(source: str | os.PathLike[str], target: str | os.PathLike[str]) -> None:
    """Rename a file, and replace `target` if it exists."""
    retry_until_released(lambda: Path(source).replace(target), _may_be_open)


def remove_file(path: str | os.PathLike[str], *, missing_ok: bool = False) -> None:
    """Delete a file."""
    retry_until_released(lambda: Path(path).unlink(missing_ok=missing_ok), _may_be_open)


def remove_tree(folder: Path, *, ignore_errors: bool = False) -> None:
    """Delete a folder and its contents. With `ignore_errors`, delete as much as possible."""
    import shutil  # noqa: PLC0415  # slow to import

    try:
        retry_until_released(lambda: shutil.rmtree(folder), _may_be_open)
    except OSError:
        if not ignore_errors:
            raise
        shutil.rmtree(folder, ignore_errors=True)
