"""A TLS client that encrypts in memory, so that tests can split records at any byte."""

from __future__ import annotations

import socket
import ssl
from contextlib import suppress


class TlsClient:
    """A connection that has completed its handshake."""

    def __init__(self, address: tuple[str, int], context: ssl.SSLContext) -> None:
        self.socket = socket.create_connection(address, 60)
        self._in, self._out = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._in, self._out, server_hostname="localhost")
        while True:
            try:
                self._tls.do_handshake()
                break
            except ssl.SSLWantReadError:
                self.socket.sendall(self._out.read())
                self._in.write(self.socket.recv(65_536))
        self.socket.sendall(self._out.read())

    def record(self, data: bytes) -> bytes:
        """Encrypt data without sending it."""
        self._tls.write(data)
        return self._out.read()

    def read(self) -> bytes:
        """Receive and decrypt the next data."""
        while True:
            try:
                return self._tls.read()
            except ssl.SSLWantReadError:
                self._in.write(self.socket.recv(65_536))

    def ends(self) -> bytes:
        """Close cleanly, and return the data received before the listener closes."""
        with suppress(ssl.SSLWantReadError):
            self._tls.unwrap()
        self.socket.sendall(self._out.read())
        while data := self.socket.recv(65_536):
            self._in.write(data)
        self.socket.close()
        with suppress(ssl.SSLZeroReturnError):
            return self._tls.read()
        return b""
