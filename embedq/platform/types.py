"""The types that both implementations use."""

from __future__ import annotations

from typing import NamedTuple, Protocol


class Access(NamedTuple):
    """Who may use a file.

    Attributes:
        owner: The owner's id or name, for messages.
        is_own: Whether the user of this process owns the file.
        is_administrators: Whether the superuser owns it.
        mode: The POSIX permission bits, or their equivalent for an access control list.
        summary: The permissions in words, such as "mode 0644".
        others: The names of the other users and groups that have access, if they are known.
        is_inherited: Whether their write access only results from the folder of the file. On
            POSIX, that is the group's access in a volume that is assigned to a group of this
            process, as by the `fsGroup` of Kubernetes.
        is_mounted_secret: Whether the superuser provides it on a read-only mount. Only
            `secret_access` sets this.
    """

    owner: str
    is_own: bool
    is_administrators: bool
    mode: int
    summary: str
    others: tuple[str, ...] = ()
    is_inherited: bool = False
    is_mounted_secret: bool = False


class Mount(NamedTuple):
    """A mount point and the type of its file system."""

    point: str
    filesystem: str


class ProcessEntry(NamedTuple):
    """An entry of the process table."""

    pid: int
    parent: int
    #: A lower bound, because start times have limited resolution.
    age_s: float


class Location(NamedTuple):
    """A ZeroMQ address, and the host's public CURVE key if the connection requires it."""

    address: str
    key: bytes | None = None


class TcpTraffic(NamedTuple):
    """The bytes that a TCP connection has carried, and those that wait for the network."""

    acknowledged: int
    received: int
    unsent: int


class Poller(Protocol):
    """The interface of `select.poll`."""

    def register(self, fd: int, events: int, /) -> None:
        """Add a socket."""

    def unregister(self, fd: int, /) -> None:
        """Remove a socket."""

    def poll(self, milliseconds: float | None = None, /) -> list[tuple[int, int]]:
        """Wait, and return the descriptor and the events of each socket that is ready."""


class PollSet(Protocol):
    """The interface of `select.epoll`: a set of sockets that can itself be polled."""

    def register(self, fd: int, events: int, /) -> None:
        """Add a socket."""

    def unregister(self, fd: int, /) -> None:
        """Remove a socket."""

    def poll(self, seconds: float, limit: int, /) -> list[tuple[int, int]]:
        """Wait, and return the descriptor and the events of up to `limit` ready sockets."""

    def fileno(self) -> int:
        """Return the descriptor that is readable while a socket is ready."""

    def close(self) -> None:
        """Close the descriptor."""
