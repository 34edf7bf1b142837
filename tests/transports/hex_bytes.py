"""The hexadecimal notation of the protocol test vectors."""


def from_hex(text: str) -> bytes:
    """Decode hexadecimal words. A word such as `00*4` is repeated."""
    parts = []
    for word in text.split():
        digits, star, count = word.partition("*")
        parts.append(bytes.fromhex(digits) * (int(count) if star else 1))
    return b"".join(parts)
