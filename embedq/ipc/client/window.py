"""The limit on the data that a client has sent and that its host has not read.

The host's socket has no receive limit, so without this one, a stalled host would store everything
that its clients send.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

from embedq.ipc import protocol

#: A client stops sending once the host has not read this much.
WINDOW_BYTES: Final = 32 << 20
#: Added for each message, because even a small one can occupy a receive buffer of libzmq.
_MESSAGE_OVERHEAD: Final = 8 << 10


class SendWindow:
    """Counts the unread bytes of one connection. Only the user of the socket may change it.

    The host reads messages in order, so a response confirms its request's message and all earlier
    ones. Requests can wait in the host for a long time, so a full window also sends a ping.

    With `keeps_messages`, the window keeps each message until it is confirmed.
    """

    __slots__ = ("_ends", "_kept", "_limit", "_ping", "_read", "_sent")

    def __init__(self, *, keeps_messages: bool = False) -> None:
        #: The unconfirmed messages, each with the value of `_sent` after it.
        self._kept: deque[tuple[int, bytes]] | None = deque() if keeps_messages else None
        self._limit: float = WINDOW_BYTES
        self._sent = 0
        self._read = 0
        #: By request number, the value of `_sent` after the request's message.
        self._ends: dict[int, int] = {}
        #: The number of the latest ping.
        self._ping: int | None = None

    @property
    def is_full(self) -> bool:
        """Whether further messages must wait. Otherwise, one of any size may be sent."""
        return self._sent - self._read >= self._limit

    @property
    def needs_ping(self) -> bool:
        """Whether the window is full and has no unanswered ping."""
        return self.is_full and self._ping not in self._ends

    @property
    def unconfirmed(self) -> list[bytes]:
        """The kept messages, in order."""
        return [data for _, data in self._kept or ()]

    def add(self, data: bytes, n: int | None) -> None:
        """Count a message. The response to request `n`, if there is one, confirms it."""
        self._sent += len(data) + _MESSAGE_OVERHEAD
        if self._kept is not None:
            self._kept.append((self._sent, data))
        if n is not None:
            self._ends.setdefault(n, self._sent)

    def add_ping(self, n: int) -> bytes:
        """Count and return a message whose response confirms all earlier ones."""
        data = protocol.encode([protocol.ping(n)])
        self.add(data, n)
        self._ping = n
        return data

    def confirm(self, n: int) -> None:
        """Record a response to request `n`."""
        self._read = max(self._read, self._ends.pop(n, 0))
        while self._kept and self._kept[0][0] <= self._read:
            self._kept.popleft()

    def remove_limit(self) -> None:
        """Let all further messages pass."""
        self._limit = math.inf
