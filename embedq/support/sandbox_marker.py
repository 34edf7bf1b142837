"""The file by which other processes recognize the directory of a sandbox.

An environment variable would not reach Spark's Python workers, whose JVM outlives a test.
"""

import os
from pathlib import Path
from typing import Final

_MARKER: Final = ".embedq-sandbox"


def mark_sandbox(directory: Path) -> None:
    """Record that the databases of a test directory are in memory."""
    (directory / _MARKER).touch()


def is_sandbox_database(location: str) -> bool:
    """Return whether a path or URL names a database that exists only in a sandbox's memory."""
    # Unlike Path.exists, os.path.exists returns False for a URL that is too long for a file name.
    exists = os.path.exists
    return exists(Path(location).parent / _MARKER) and not exists(location)
