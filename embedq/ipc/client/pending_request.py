"""One request of a client that has no response yet."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Any

from embedq.broker.backend import QueueHandle, waits_for_host
from embedq.ipc import protocol
from embedq.ipc.protocol import Request, Response
from embedq.ipc.rpc import OnProgress, is_recorded

OnResponse = Callable[["PendingRequest"], object]


@dataclass(eq=False, repr=False, slots=True)
class PendingRequest:
    """An in-flight request. `on_response` is called once, after `response` or `error` is set.

    An `idempotent` request is resent if the connection is lost before its response arrives.
    """

    n: int
    frame: Request
    on_response: OnResponse
    _: KW_ONLY
    idempotent: bool
    progress: OnProgress | None = None
    #: Returns the frame with the current ids, for its number and watermark.
    build: Callable[[int, int], Request] | None = None
    #: The queues of a put.
    into: Sequence[QueueHandle] = ()
    response: Response | None = None
    #: The key of the database that has given the response.
    store_key: bytes = b""
    error: Exception | None = None
    sent: bool = False
    cancelled: bool = False
    waits_for_host: bool = field(default_factory=waits_for_host.get)
    #: The leases of a claim's response, once they are registered.
    leases: list[Any] | None = None

    @property
    def may_be_stored(self) -> bool:
        """Whether a host may have committed it, so that the caller must not simply repeat it."""
        has_record = isinstance(self.frame, protocol.Call) and is_recorded(self.frame.method)
        return self.sent and (has_record or is_put(self.frame))

    def __repr__(self) -> str:
        return f"<request {self.n}: {type(self.frame).__name__}>"


def is_put(frame: Request) -> bool:
    """Return whether a frame stores messages."""
    return isinstance(frame, protocol.Put | protocol.PutRows | protocol.PutBatches)
