"""The file in which a closing client leaves the messages that a stalled host has not read.

A host that holds its GIL does not read its Unix socket, whose buffer has room for only about
200 KB. When it reaches the end of a connection, it continues with that connection's file.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from embedq.errors import StoreFailed
from embedq.ipc import runtime_dir


def write(path: Path, sent: int, messages: Sequence[bytes]) -> None:
    """Store the last of the `sent` messages of a connection. Raises OSError."""
    try:
        with open(path, "xb", opener=partial(os.open, mode=0o600)) as file:
            file.write(msgspec.msgpack.encode((sent, messages)))
    except OSError:
        discard(path)
        raise


def discard(path: Path) -> None:
    """Remove the file if it exists. If that fails, the next host removes it."""
    with suppress(StoreFailed):
        runtime_dir.remove(path)


def take(path: Path, received: int) -> list[bytes]:
    """Remove the file, and return the messages that follow the first `received` ones."""
    try:
        data = path.read_bytes()
        discard(path)
        sent, messages = msgspec.msgpack.decode(data, type=tuple[int, list[bytes]])
    except (OSError, msgspec.DecodeError):  # there is usually no file
        return []
    first = sent - len(messages)
    return messages[received - first :] if received >= first else []
