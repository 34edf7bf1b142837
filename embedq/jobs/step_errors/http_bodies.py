"""Copy the body of a response of `http.client` without consuming it."""

from __future__ import annotations

import io
import socket
import ssl
from contextlib import suppress
from http.client import HTTPException, HTTPResponse
from typing import Any, Final

from embedq.clock import SystemClock

_READ_BYTES: Final = 1 << 16


class _Prefetched(io.RawIOBase):
    """The bytes that were received in advance, followed by the rest of the connection."""

    def __init__(self, data: bytes, failure: OSError | None, rest: Any) -> None:  # noqa: ANN401
        self._data, self._failure, self._rest = io.BytesIO(data), failure, rest
        self._sock = rest.raw._sock  # noqa: SLF001  # as in `socket.SocketIO`

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int | None:  # noqa: ANN401
        if count := self._data.readinto(buffer):
            return count
        if self._failure is not None:
            raise self._failure
        return self._rest.readinto1(buffer)  # type: ignore[no-any-return]

    def fileno(self) -> int:
        return self._sock.fileno()  # type: ignore[no-any-return]

    def close(self) -> None:
        self._rest.close()
        super().close()


def copy_body(response: Any, limit: int, deadline: float) -> bytes | None:  # noqa: ANN401
    """Return the unread part of a response as it was sent, including the framing of chunks.

    Returns None if it exceeds `limit` bytes, or has not arrived at the monotonic time `deadline`.
    """
    if isinstance(raw := getattr(response.fp, "raw", None), io.BytesIO):  # it has been replayed
        return raw.getvalue()[response.fp.tell() :]
    sock = getattr(raw, "_sock", None)
    if not isinstance(sock, socket.socket) or (response.length or 0) > limit:
        return None
    data, failure, timeout = bytearray(), None, sock.gettimeout()
    try:
        # A timeout in the file object would make it unusable, so only its buffer is read.
        sock.settimeout(0)
        with suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
            while len(data) <= limit and (part := response.fp.read1(_READ_BYTES)):
                data += part
        while len(data) <= limit and not _is_complete(response, data):
            if (remaining := deadline - SystemClock.monotonic()) <= 0:
                return None
            sock.settimeout(remaining)
            try:
                part = sock.recv(_READ_BYTES)
            except TimeoutError:
                return None
            if not part:
                break
            data += part
    except OSError as error:
        failure = error
    finally:
        sock.settimeout(timeout)
        response.fp = io.BufferedReader(_Prefetched(bytes(data), failure, response.fp))
    return bytes(data) if failure is None and len(data) <= limit else None


def _is_complete(response: HTTPResponse, data: bytearray) -> bool:
    if not response.chunked:
        return response.length is not None and len(data) >= response.length
    if data.endswith(b"\r\n\r\n"):
        parser = HTTPResponse.__new__(HTTPResponse)
        vars(parser).update(vars(response), fp=io.BytesIO(data))
        with suppress(HTTPException):
            parser.read()
            return True
    return False
