"""A prelude for test programs that exhaust their file descriptors."""

from __future__ import annotations

from typing import Final

#: Lowers the limit to 128. `exhaust_descriptors()` opens and returns all remaining descriptors.
DESCRIPTOR_PRELUDE: Final = """
import os, resource

def exhaust_descriptors():
    taken = []
    try:
        while True:
            taken.append(os.open(os.devnull, os.O_RDONLY))
    except OSError:
        return taken

resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
"""
