"""Validation of names and keys, and percent-encoding of names from network protocols."""

import re
from typing import Final

from embedq.errors import InvalidName, invalid_value
from embedq.limits import LIMITS

# C0, DEL and C1 controls are invisible in logs and can break text protocols.
_CONTROL: Final = re.compile("[\x00-\x1f\x7f-\x9f]")
_PREVIEW_CHARS: Final = 60
# The last range is how "surrogateescape" marks bytes that are not UTF-8.
_TO_ESCAPE: Final = re.compile("[\x00-\x1f%\x7f-\x9f\udc80-\udcff]")
_ESCAPED: Final = re.compile(b"%([0-9A-F]{2})")
_ZERO: Final = "%00"
#: The queues in which protocols store their settings. Their messages are not a backlog.
SETTINGS_QUEUES: Final = frozenset({"@tmq", "@zbus"})
#: Precedes the name of a supervised stream in the name of its internal queue.
STREAM_QUEUE_PREFIX: Final = "@stream:"
#: The queue of the batches of `Jobs.enqueue_batch`. The host runs them, so it needs no consumer.
BATCH_QUEUE = "embedq.batches"


def refuse_settings_queue(name: str) -> None:
    """Raise InvalidName if an operator tries to remove messages that are a listener's settings."""
    if name in SETTINGS_QUEUES:
        raise InvalidName(
            f"cannot remove messages from {name!r}: they are the settings of a listener",
            hint=f"to discard the settings, stop the listener and run `embedq delete {name}`",
        )


def is_stream_queue(name: str) -> bool:
    """Return whether this is a stream's internal queue, which lists and joins omit."""
    return name.startswith(STREAM_QUEUE_PREFIX)


def plain_str(text: str) -> str:
    """Return the characters of a `str` subclass as a `str`, which every encoder accepts."""
    return str.__str__(text)  # `str(text)` calls a method that the subclass can override


def check_queue_name(name: str) -> str:
    """Return `name` as a plain str if it is a valid queue name, or raise InvalidName."""
    return _check(name, "queue name", LIMITS.name_bytes)


def check_group_name(name: str) -> str:
    """Return `name` as a plain str if it is a valid consumer group name, or raise InvalidName."""
    return _check(name, "group name", LIMITS.name_bytes)


def check_quota_name(name: str) -> str:
    """Return `name` as a plain str if it is a valid quota name, or raise InvalidName."""
    return _check(name, "quota name", LIMITS.name_bytes)


def key_text(key: object, argument: str = "key") -> str | None:
    """Convert an optional limit key to text. Raises InvalidOption."""
    try:
        return None if key is None else str(key).encode().decode()
    except (ValueError, RecursionError):
        raise invalid_value(argument, key, "convertible to valid UTF-8 text") from None


def check_key(key: str, what: str) -> str:
    """Return `key` as a plain str if it is valid, or raise InvalidName for the argument `what`."""
    return _check(key, what, LIMITS.key_bytes)


def check_header_name(name: str) -> str:
    """Return `name` as a plain str if it is a valid header name, or raise InvalidName."""
    return _check(name, "header name", LIMITS.name_bytes)


def from_wire(name: bytes) -> str:
    """Convert a protocol's byte string to a name. `to_wire()` is the exact inverse.

    Invalid UTF-8, control characters and "%" are percent-encoded. The empty name becomes "%00", so
    a name of n zero bytes becomes n + 1 times "%00". The length is not checked.
    """
    if not name.strip(b"\0"):
        return _ZERO * (len(name) + 1)
    return _TO_ESCAPE.sub(_escape, name.decode("utf-8", "surrogateescape"))


def to_wire(name: str) -> bytes:
    """Convert a name back to the bytes that `from_wire()` received.

    Raises InvalidName for a name that `from_wire()` cannot produce, such as "100%", because its
    bytes would refer to a different queue.
    """
    try:
        wire = _ESCAPED.sub(_unescape, name.encode())
    except UnicodeEncodeError:
        wire = b""
    if not wire.strip(b"\0"):
        wire = wire[1:]
    if from_wire(wire) != name:
        msg = f"name {_preview(name)} is not valid percent-encoding for a network protocol"
        raise InvalidName(msg, hint='write a literal "%" as "%25"')
    return wire


def _escape(match: re.Match[str]) -> str:
    raw = match.group().encode("utf-8", "surrogateescape")
    return "".join(f"%{byte:02X}" for byte in raw)


def _unescape(match: re.Match[bytes]) -> bytes:
    return bytes((int(match.group(1), 16),))


def _check(name: object, what: str, max_bytes: int) -> str:
    if type(name) is not str:
        name = _plain_name(name, what)
    if not name:
        msg = f"{what} must not be empty"
        raise InvalidName(msg, what=what)
    # Check len() first, so that a huge name is rejected without encoding it.
    if len(name) > max_bytes or (not name.isascii() and _too_long(name, what, max_bytes)):
        msg = f"{what} {_preview(name)} is longer than {max_bytes} bytes of UTF-8"
        raise InvalidName(msg, what=what)
    # isprintable() is faster than the regular expression and accepts almost every name.
    if not name.isprintable():
        control = _CONTROL.search(name)
        if control is not None:
            code = f"U+{ord(control.group()):04X}"
            msg = f"{what} {_preview(name)} contains the control character {code}"
            raise InvalidName(msg, what=what)
    return name


def _plain_name(name: object, what: str) -> str:
    if not isinstance(name, str):
        msg = f"{what} must be str, got {type(name).__name__}"
        hint = "pass its name or id as a str" if hasattr(name, "name") else "convert it with str()"
        raise InvalidName(
            msg, what=what, hint=None if name is None or isinstance(name, bytes) else hint
        )
    return plain_str(name)


def _too_long(name: str, what: str, max_bytes: int) -> bool:
    try:
        return len(name.encode()) > max_bytes
    except UnicodeEncodeError as error:
        msg = f"{what} {_preview(name)} contains a lone surrogate at position {error.start}"
        raise InvalidName(msg, what=what) from None


def _preview(name: str) -> str:
    text = ascii(name[: _PREVIEW_CHARS + 1])
    return text if len(text) <= _PREVIEW_CHARS + 2 else f"{text[:_PREVIEW_CHARS]}…"
