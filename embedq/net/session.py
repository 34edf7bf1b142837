"""The base class that a transport extends to speak its protocol on one connection.

Its methods run on the listener thread and must not block.
"""

from __future__ import annotations


class Session:
    """Base class for the protocol state of one connection.

    An exception in any method is logged and closes only this connection.
    """

    #: Whether a frame is incomplete, so that `frame_s` applies. Update it in `received`.
    pending: bool = False
    #: The number of complete frames. Each increase restarts the frame timeout.
    frames: int = 0
    #: Set this if the client is waiting for a reply to the data just received. The TCP ACK is then
    #: sent with the reply, which saves a packet.
    answers: bool = False
    #: Set this while a received request waits for an operation. A stopping listener waits for the
    #: request, because it may be a put.
    is_suspended: bool = False

    def received(self, data: bytes) -> None:
        """Handle incoming bytes, split at any point. Not called once the connection closes."""
        raise NotImplementedError

    def ended(self) -> bool | None:
        """Handle the client's EOF. The client may still be reading.

        Returns:
            True to keep the connection open. Otherwise `Connection.finish` is called.
        """
        return None

    def draining(self) -> None:
        """Handle listener shutdown, for example by notifying the client.

        It is called once the listener has stopped reading from this connection.
        `Connection.finish` is called afterwards unless the session has closed the connection.
        """

    def lost(self, cause: str) -> None:
        """Handle the end of the connection. Further writes are discarded.

        Held deliveries may be settled here. The rest are released without counting an attempt.

        Args:
            cause: Why the connection closed, such as "end", "reset" or "drain".
        """
