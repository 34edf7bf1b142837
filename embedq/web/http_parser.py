"""Select uvicorn's HTTP parser for each connection of `embedq web`.

httptools drops the body of a request that offers an upgrade, so h11 is the default. h11 refuses
some requests that httptools accepts, such as those of a proxy that repeats the Host header.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

import h11
import uvicorn
from uvicorn.protocols.http.auto import AutoHTTPProtocol
from uvicorn.protocols.http.h11_impl import H11Protocol

#: The limit of a request's URL and headers. Cookies can exceed h11's default of 16 KiB.
HEAD_BYTES: Final = 1 << 20
#: An incomplete head is parsed again after each read, but only up to this size.
_REPARSED_BYTES: Final = 1 << 16
_TOO_LARGE: Final = "The URL and headers exceed the limit of 1 MiB. Send fewer or shorter headers."


class _LimitedFallback(AutoHTTPProtocol):  # type: ignore[misc,valid-type]
    """Limits an incomplete head, which httptools would buffer at any size."""

    #: None outside a head. Excludes the head's first read, which can contain earlier requests.
    _head_bytes: int | None = None

    def on_message_begin(self) -> None:
        self._head_bytes = 0
        super().on_message_begin()

    def on_headers_complete(self) -> None:
        self._head_bytes = None
        super().on_headers_complete()

    def data_received(self, data: bytes) -> None:
        if self._head_bytes is not None:
            if self._head_bytes > HEAD_BYTES:
                return
            self._head_bytes += len(data)
        super().data_received(data)
        if (self._head_bytes or 0) > HEAD_BYTES and not self.transport.is_closing():
            if self.cycle is None or self.cycle.response_complete:
                self.send_400_response(_TOO_LARGE)
            else:
                self.shutdown()  # closes the connection after the responses to earlier requests


def h11_with_fallback(fallback: uvicorn.Config) -> type[asyncio.Protocol]:
    """Return a protocol that passes a connection to `fallback` if h11 refuses a request."""

    class Protocol(H11Protocol):
        def __init__(self, **arguments: Any) -> None:  # noqa: ANN401
            super().__init__(**arguments)
            self._fallback_arguments = arguments | {"config": fallback}

        def data_received(self, data: bytes) -> None:
            if self.conn.their_state is h11.IDLE:
                buffered, _ = self.conn.trailing_data
                if len(buffered) <= _REPARSED_BYTES and not _is_accepted_by_h11(buffered + data):
                    self._fall_back(buffered + data)
                    return
            super().data_received(data)

        def _fall_back(self, data: bytes) -> None:
            if self.timeout_keep_alive_task is not None:
                self.timeout_keep_alive_task.cancel()
            self.connections.discard(self)
            protocol = _LimitedFallback(**self._fallback_arguments)
            self.transport.set_protocol(protocol)
            protocol.connection_made(self.transport)
            protocol.data_received(data)

    return Protocol


def _is_accepted_by_h11(data: bytes) -> bool:
    parser = h11.Connection(h11.SERVER, HEAD_BYTES)
    parser.receive_data(data)
    try:
        parser.next_event()
    except h11.RemoteProtocolError:
        return False
    return True
