"""Resource limits and timeouts of a listener.

The `unit: description` comments are the source of docs/reference/limits.md.
"""

import math
from dataclasses import dataclass, fields
from typing import Final

from embedq.errors import InvalidOption, short_repr

KIB: Final = 1024
MIB: Final = 1024 * KIB


@dataclass(frozen=True, slots=True)
class NetLimits:
    """The limits of one listener. A timeout of 0 disables that timeout.

    Raises:
        InvalidOption: A value has the wrong type or is out of range.
    """

    # Connections

    #: connections: open connections, each with a descriptor. On Windows, all listeners share 480.
    connections: int = 4_096
    #: connections: open connections per client address, excluding half-closed ones.
    connections_per_peer: int = 1_024
    #: subscriptions: per connection.
    subscriptions: int = 1_024
    #: queues: created by clients since the listener started. Deleted queues still count.
    created_queues: int = 4_096

    # Input

    #: bytes: message body size. The broker's `body_bytes` also applies.
    message_bytes: int = 16 * MIB
    #: bytes: frame size including the body, which bounds a decoder's buffer.
    frame_bytes: int = 16 * MIB + 64 * KIB
    #: bytes: length of names in PHPMQ and MMQP. Queue names never exceed 255.
    name_bytes: int = 255
    #: puts: uncommitted puts per connection at which reading pauses.
    pending_puts: int = 1_024
    #: bytes: size of uncommitted puts at which reading pauses. One body may exceed it.
    pending_bytes: int = 1 * MIB

    # Output

    #: bytes: unsent data above which deliveries and reading pause.
    unsent_pause_bytes: int = 64 * KIB
    #: bytes: unsent data above which the next write closes the connection.
    unsent_most_bytes: int = 4 * MIB
    #: deliveries: unsettled deliveries per connection.
    unacked: int = 65_535

    # Timeouts

    #: seconds: time to complete the TLS handshake and login.
    login_s: float = 10.0
    #: seconds: time from the first byte of a frame to its last.
    frame_s: float = 60.0
    #: seconds: time without traffic, subscriptions or held messages. Disabled by default.
    idle_s: float = 0.0
    #: seconds: time that unsent data may wait for a client that does not read.
    stall_s: float = 30.0
    #: seconds: time to wait for the client's EOF during a graceful close.
    linger_s: float = 2.0

    def __post_init__(self) -> None:
        for each in fields(self):
            _check(each.name, getattr(self, each.name), is_time=each.type is float)


_ZERO_ALLOWED: Final = frozenset({"created_queues", "message_bytes"})


def _check(name: str, value: object, *, is_time: bool) -> None:
    minimum = 0 if is_time or name in _ZERO_ALLOWED else 1
    kinds = (int, float) if is_time else (int,)
    if type(value) not in kinds or not minimum <= value < math.inf:  # type: ignore[operator]
        expected = "a number of seconds" if is_time else "an integer"
        raise InvalidOption(
            f"limit {name} must be {expected} >= {minimum}, got {short_repr(value)}",
            hint="a timeout of 0 disables it; see docs/reference/limits.md",
            argument=name,
        )


NET_LIMITS: Final = NetLimits()
