"""The encryption that release 0.5.0 uses on the route through PostgreSQL.

It serves only a link on which one side is of that release, or lacks the `cryptography` package.
It is the SIV construction: the keyed BLAKE2b hash of a packet authenticates it, and selects the
SHAKE-256 key stream.
"""

from __future__ import annotations

import hashlib
import hmac
from typing import Final

_TAG_BYTES: Final = 16


class LegacyCipher:
    """The cipher of one channel. `key` has 64 bytes."""

    def __init__(self, key: bytes) -> None:
        self._tag_key, self._stream_key = key[:32], key[32:]

    def _tag(self, plain: bytes) -> bytes:
        return hashlib.blake2b(plain, key=self._tag_key, digest_size=_TAG_BYTES).digest()

    def _apply_stream(self, tag: bytes, data: bytes) -> bytes:
        stream = hashlib.shake_256(self._stream_key + tag).digest(len(data))
        return (int.from_bytes(data) ^ int.from_bytes(stream)).to_bytes(len(data))

    def encrypt(self, plain: bytes) -> bytes:
        """Return the tag and the ciphertext."""
        tag = self._tag(plain)
        return tag + self._apply_stream(tag, plain)

    def decrypt(self, sealed: bytes) -> bytes | None:
        """Return the plaintext, or None if it is not authentic."""
        tag = sealed[:_TAG_BYTES]
        plain = self._apply_stream(tag, sealed[_TAG_BYTES:])
        return plain if hmac.compare_digest(tag, self._tag(plain)) else None
