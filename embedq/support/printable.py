"""Escaping of untrusted text for terminals and logs."""

import re
from typing import Final

_ESCAPES: Final = {"\n": "\\n", "\r": "\\r", "\t": "\\t"}
_LATIN, _PLANE = 0x100, 0x10000
_ESCAPED_BYTES: Final = range(0xDC80, 0xDD00)


def escape_controls(text: str, *, keep: str = "") -> str:
    """Escape control, zero-width and bidirectional characters, except those in `keep`."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() or c in keep else _escaped(c) for c in text)


def log_text(text: str, *, keep: str = "") -> str:
    """Escape control characters and indent further lines, so that none starts a log record."""
    if text.isprintable():
        return text
    return re.sub(r"\n(?=[^ \t\n])", "\n  ", escape_controls(text, keep=f"\n\t{keep}"))


def _escaped(character: str) -> str:
    code = ord(character)
    if code in _ESCAPED_BYTES:  # A non-UTF-8 byte, decoded with surrogateescape.
        return f"\\x{code - 0xDC00:02x}"
    if code < _LATIN:
        return _ESCAPES.get(character, f"\\x{code:02x}")
    return f"\\u{code:04x}" if code < _PLANE else f"\\U{code:08x}"
