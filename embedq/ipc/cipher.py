"""The encryption of the route through PostgreSQL: AES-SIV with a key from HKDF."""

from __future__ import annotations

from functools import cache
from typing import Final

#: The first byte of a payload. The legacy format has none, and starts with a base64 digit.
VERSION: Final = b"\x01"
LEGACY: Final = b""


class AesSiv:
    """The cipher of the channel that `context` identifies. Check `has_aes_siv` first."""

    def __init__(self, secret: bytes, context: bytes) -> None:
        from cryptography.exceptions import InvalidTag  # noqa: PLC0415
        from cryptography.hazmat.primitives.ciphers.aead import AESSIV  # noqa: PLC0415
        from cryptography.hazmat.primitives.hashes import SHA256  # noqa: PLC0415
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF  # noqa: PLC0415

        self._invalid_tag = InvalidTag
        self._aead = AESSIV(HKDF(SHA256(), 64, None, VERSION + context).derive(secret))

    def encrypt(self, plain: bytes) -> bytes:
        """Return the tag and the ciphertext."""
        return self._aead.encrypt(plain, [VERSION])

    def decrypt(self, sealed: bytes) -> bytes | None:
        """Return the plaintext, or None if it is not authentic."""
        try:
            return self._aead.decrypt(sealed, [VERSION])
        except self._invalid_tag:
            return None


@cache
def has_aes_siv() -> bool:
    """Import `cryptography`, and return whether it is installed and supports AES-SIV."""
    try:
        AesSiv(bytes(32), b"").encrypt(b"test")
    except Exception:  # noqa: BLE001  # a build with LibreSSL raises an error of its own
        return False
    return True
