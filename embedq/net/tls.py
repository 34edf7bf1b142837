"""TLS configuration and per-connection encryption.

Memory BIOs are used instead of asyncio's TLS, which allocates 256 KiB per connection and does not
report when bytes reach the kernel. Auto-ack depends on that.
"""

from __future__ import annotations

import os
import ssl
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from embedq.errors import InvalidOption

_READ_BYTES: Final = 64 * 1024
#: The last two bytes of the header hold the record length.
_RECORD_HEADER_BYTES: Final = 5


@dataclass(frozen=True, slots=True)
class TLS:
    """The TLS settings of a listener. TLS 1.2 or newer is required.

    Attributes:
        cert: A PEM file with the certificate chain, and optionally the key.
        key: A PEM file with the unencrypted private key.
        ca: A PEM file of CA certificates. If set, clients need a certificate signed by one.
    """

    cert: str | os.PathLike[str]
    key: str | os.PathLike[str] | None = None
    ca: str | os.PathLike[str] | None = None

    @property
    def requires_client_cert(self) -> bool:
        """Whether clients must present a certificate."""
        return self.ca is not None

    def context(self) -> ssl.SSLContext:
        """Load the files into a new server context.

        Raises:
            InvalidOption: A file is missing or unusable.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_COMPRESSION
        # TLS 1.3 sends session tickets after the handshake. A client that closes without reading
        # them resets the connection, which discards the data that is still in transit.
        context.num_tickets = 0
        for name in ("cert", "key", "ca"):
            path = getattr(self, name)
            if path is not None and not os.path.isfile(path):  # noqa: PTH113  # never raises
                raise InvalidOption(
                    f"tls: {name}={str(path)!r} is not an existing file", argument=name
                )
        try:
            context.load_cert_chain(self.cert, self.key, _no_password)
        except (OSError, ssl.SSLError, _EncryptedKey) as error:
            raise _unusable("certificate", self.cert, error) from error
        if self.ca is not None:
            try:
                context.load_verify_locations(self.ca)
            except (OSError, ssl.SSLError) as error:
                raise _unusable("certificate authority", self.ca, error) from error
            context.verify_mode = ssl.CERT_REQUIRED
        return context


def _unusable(what: str, path: str | os.PathLike[str], error: Exception) -> InvalidOption:
    return InvalidOption(
        f"tls: cannot load the {what} {str(path)!r}: {error}",
        hint="use PEM files, and a key that matches the certificate",
        argument="tls",
    )


class _EncryptedKey(Exception):
    """The private key is protected by a password."""


def _no_password() -> str:
    # Without this callback, OpenSSL would prompt on the terminal and block.
    raise _EncryptedKey("the key is protected by a password; use an unencrypted key")


class TLSError(Exception):
    """The input is not valid TLS, or the client certificate was rejected."""


class TLSLayer:
    """The TLS state of one connection. After each `feed`, send `pending_output()`."""

    __slots__ = ("_header", "_in", "_missing", "_out", "_ssl", "at_eof", "is_ready")

    def __init__(self, context: ssl.SSLContext) -> None:
        self._in, self._out = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._ssl = context.wrap_bio(self._in, self._out, server_side=True)
        # Record boundaries are tracked here because OpenSSL does not report partial records.
        self._missing = 0
        self._header = b""
        #: Whether the handshake is complete.
        self.is_ready = False
        #: Whether the client has sent close_notify.
        self.at_eof = False

    def feed(self, data: bytes) -> bytes:
        """Decrypt input and return the plaintext. Raises TLSError."""
        self._in.write(data)
        self._track_records(data)
        parts: list[bytes] = []
        try:
            if not self.is_ready:
                self._ssl.do_handshake()
                self.is_ready = True
            while not self.at_eof:
                part = self._ssl.read(_READ_BYTES)
                if part:
                    parts.append(part)
                else:
                    self.at_eof = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            self.at_eof = True
        except ssl.SSLError as error:
            raise TLSError(error.reason or str(error)) from error
        return b"".join(parts)

    def encrypt(self, data: bytes) -> bytes:
        """Encrypt plaintext and return the bytes to send."""
        if data:
            self._ssl.write(data)
        return self.pending_output()

    @property
    def has_partial_record(self) -> bool:
        """Whether an incomplete record has been received."""
        return self._missing > 0 or bool(self._header)

    def _track_records(self, data: bytes) -> None:
        """Update the number of bytes missing from the last record."""
        at, end = self._missing, len(data)
        if self._header:
            data = self._header + data
            end = len(data)
        while at + _RECORD_HEADER_BYTES <= end:
            at += _RECORD_HEADER_BYTES + int.from_bytes(
                data[at + _RECORD_HEADER_BYTES - 2 : at + _RECORD_HEADER_BYTES]
            )
        self._missing = max(0, at - end)
        self._header = data[at:]

    def pending_output(self) -> bytes:
        """Return the bytes waiting to be sent, such as handshake messages and alerts."""
        return self._out.read()

    def close_notify(self) -> bytes:
        """Return the close_notify alert."""
        with suppress(ssl.SSLError):  # do not wait for the client's close_notify
            self._ssl.unwrap()
        return self.pending_output()

    @property
    def name(self) -> str | None:
        """The client certificate's common name, or else its first alternative name."""
        found: Any = self._ssl.getpeercert()
        if not found:
            return None
        for part in found.get("subject", ()):
            for key, value in part:
                if key == "commonName":
                    return str(value)
        names = found.get("subjectAltName", ())
        return str(names[0][1]) if names else ""
