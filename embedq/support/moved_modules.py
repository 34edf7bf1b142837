"""Keeps the import path of a released module working after the module has moved."""

import sys
from importlib import import_module


def alias(old: str, new: str) -> None:
    """Make the running import of `old` return the module `new`, so that patches affect both."""
    sys.modules[old] = import_module(new)
