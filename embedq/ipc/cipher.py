"""The encryption of the route through PostgreSQL: AES-SIV with a key from HKDF."""

from __future__ import annotations

from functools import cache
from typing import Final

from embedq.errors import MissingExtra
from embedq.support.extras import install_hint

#: The first byte of a payload.
VERSION: Final = b"\x01"


class AesSiv:
    """The cipher of the channel that `context` identifies. Call `require_aes_siv` first."""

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
def require_aes_siv() -> None:
    """Import `cryptography`. Raises MissingExtra if it is missing or does not support AES-SIV."""
    try:
        AesSiv(bytes(32), b"").encrypt(b"test")
    except Exception as error:  # a build with LibreSSL raises an error of its own
        raise MissingExtra(
            "a PostgreSQL store needs the package cryptography, with support for AES-SIV, to "
            f"encrypt the traffic between its processes: {error}",
            hint=install_hint(["cryptography"]),
            packages=["cryptography"],
        ) from error
