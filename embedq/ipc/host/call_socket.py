"""The host's end of one call socket. See `embedq.ipc.call_format`."""

from __future__ import annotations

import socket

from embedq.ipc import protocol
from embedq.ipc.call_format import MAX_BYTES, RESPONSE_HEADER
from embedq.ipc.host.leader import Caller
from embedq.platform.endpoint import NO_SIGPIPE


class CallSocket(Caller):
    """An accepted connection, and the ZeroMQ connection that its first packet has named."""

    __slots__ = ("address", "n", "processed_frames", "sent_messages", "socket")

    def __init__(self, connection: socket.socket) -> None:
        super().__init__()
        self.socket = connection
        self.address = b""
        #: The header of the latest request.
        self.n = self.sent_messages = self.processed_frames = 0

    def respond(self, response: protocol.Response, size: int, preceding_frames: int) -> bool:
        """Send a response of about `size` bytes. Return False if it must go through ZeroMQ.

        `preceding_frames` is the number of `PRECEDING_FRAMES` that the client has been sent.
        """
        data = b""
        if self.processed_frames == preceding_frames and size <= MAX_BYTES:
            try:  # noqa: SIM105  # faster than `suppress`
                data = protocol.encode([response])
            except protocol.ENCODE_ERRORS:
                pass
            if len(data) > MAX_BYTES:
                data = b""
        try:
            self.socket.send(RESPONSE_HEADER.pack(self.n, len(data)) + data, NO_SIGPIPE)
        except OSError:  # the caller has stopped waiting
            return False
        return bool(data)
