"""A prelude for test programs that exhaust their file descriptors."""

from __future__ import annotations

from typing import Final

#: Lowers the limit to 128. `brim()` opens all remaining descriptors and returns them.
BRIM: Final = """
import os, resource

def brim():
    taken = []
    try:
        while True:
            taken.append(os.open(os.devnull, os.O_RDONLY))
    except OSError:
        return taken

resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
"""
