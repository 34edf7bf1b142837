"""Windows has no comparable limit for handles."""

from __future__ import annotations

import sys

assert sys.platform == "win32"  # noqa: S101


def open_file_limits() -> tuple[int, int]:
    return sys.maxsize, sys.maxsize


def open_descriptors() -> list[int] | None:
    return None


def set_open_file_limit(_soft: int, /) -> bool:
    return False
