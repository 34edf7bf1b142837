"""The routes on which a client reaches the host."""

from __future__ import annotations

from typing import Final, NamedTuple


class Route(NamedTuple):
    """A kind of connection.

    Attributes:
        name: The value of `WorkerInfo.route`.
        prefix: The first byte of a client's address in the host.
        lookup_s: The seconds that the host of a PostgreSQL store allows a disconnected client for
            noticing that, looking the host up, and trying each route.
    """

    name: str
    prefix: bytes
    lookup_s: float


SOCKET: Final = Route("socket", b"l", 0.0)
TCP: Final = Route("tcp", b"r", 3.0)
DATABASE: Final = Route("database", b"d", 5.0)
BY_PREFIX: Final = {each.prefix: each for each in (SOCKET, TCP, DATABASE)}
#: The name of the route of a process that is the host itself.
IN_PROCESS: Final = "host"
