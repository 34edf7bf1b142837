"""Payloads of TMQ Server frames: the Hello, commands and option lines."""

from __future__ import annotations

import math
import re
from enum import StrEnum
from typing import Final

import msgspec

from embedq_transports.tmq.frames import CONTENT_TYPE_MAX, Content, Frame

CLIENT_ID: Final = "client-id"
CLIENT_TOKEN: Final = "client-token"  # noqa: S105 - the name of the property, not a token
CLIENT_NAME: Final = "client-name"
CLIENT_TYPE: Final = "client-type"

_QUEUE_ID_BYTES: Final = 2
_NUMBER: Final = re.compile("[0-9]{1,10}")
_TRUE: Final = frozenset({"1", "true"})
_FALSE: Final = frozenset({"0", "false"})


class Hello(msgspec.Struct, frozen=True):
    """A parsed Hello payload. Property keys are lower-case.

    Invalid UTF-8 is decoded with surrogateescape, so client ids round-trip.
    """

    method: str = ""
    path: str = ""
    properties: tuple[tuple[str, str], ...] = ()

    def get(self, key: str) -> str:
        """Return the property with this lower-case key, or "" when it was not sent."""
        return next((value for name, value in self.properties if name == key), "")

    @property
    def client_id(self) -> bytes:
        """The requested client id, or b"" if the server should assign one."""
        return self.get(CLIENT_ID).encode("utf-8", "surrogateescape")


def read_hello(payload: bytes) -> Hello:
    """Parse a Hello payload. Any payload is valid, including an empty one.

    Lines end in CRLF, LF or CR, and lines without a colon are skipped. The last duplicate key
    wins.
    """
    text = payload.decode("utf-8", "surrogateescape")
    lines = text.replace("\r\n", "\n").replace("\r", "\n").split("\n")
    method = path = ""
    if ":" not in lines[0] and lines[0].find(" ") > 0:
        method, _, path = lines.pop(0).partition(" ")
    found: dict[str, str] = {}
    for line in lines:
        key, colon, value = line.partition(":")
        if colon:
            found[key.strip().lower()] = value.strip()
    return Hello(method, path.strip(), tuple(found.items()))


def encode_hello(properties: tuple[tuple[str, str], ...], *, path: str = "/") -> bytes:
    """Encode a Hello payload in the format that Twino clients use."""
    lines = [f"CONNECT {path}", *(f"{key}: {value}" for key, value in properties), ""]
    return "\r\n".join(lines).encode("utf-8", "surrogateescape")


class QueueStatus(StrEnum):
    """A queue's delivery mode. The values are those that Twino clients send."""

    ROUTE = "route"
    PUSH = "push"
    PULL = "pull"
    ROUND_ROBIN = "roundrobin"
    PAUSED = "pause"
    STOPPED = "stop"


_STATUSES: Final = {
    **{status.value: status for status in QueueStatus},
    "rr": QueueStatus.ROUND_ROBIN,
    "round": QueueStatus.ROUND_ROBIN,
    "robin": QueueStatus.ROUND_ROBIN,
    "round-robin": QueueStatus.ROUND_ROBIN,
    "paused": QueueStatus.PAUSED,
    "stopped": QueueStatus.STOPPED,
}


class QueueOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Parsed option lines. None means unset; durations are in milliseconds."""

    content_type: int | None = None
    only_first_acquirer: bool | None = None
    request_acknowledge: bool | None = None
    acknowledge_timeout: int | None = None
    message_timeout: int | None = None
    use_message_id: bool | None = None
    wait_for_acknowledge: bool | None = None
    hide_client_names: bool | None = None
    queue_status: QueueStatus | None = None
    allow_multiple_queues: bool | None = None
    allowed_queues: tuple[int, ...] | None = None
    destroy_when_empty: bool | None = None
    client_limit: int | None = None
    queue_limit: int | None = None
    message_limit: int | None = None
    message_size_limit: int | None = None
    message_delivery_handler: str | None = None
    channel_event_handler: str | None = None
    channel_authenticator: str | None = None
    #: Options that Twino 2.8.5 does not define, with lower-case keys.
    others: tuple[tuple[str, str], ...] = ()


_INTEGER_OPTIONS: Final = frozenset(
    "acknowledge_timeout message_timeout client_limit queue_limit message_limit "
    "message_size_limit".split()
)
_TEXT_OPTIONS: Final = frozenset(
    {"message_delivery_handler", "channel_event_handler", "channel_authenticator"}
)
_KEYS: Final = {
    name.replace("_", "-"): name for name in QueueOptions.__struct_fields__ if name != "others"
}

_Value = int | str | QueueStatus | tuple[int, ...]


class Command(msgspec.Struct, frozen=True):
    """A parsed Server frame. `queue` is the queue's content type, if the command names one."""

    content: Content
    channel: bytes
    queue: int | None = None
    options: QueueOptions = QueueOptions()


class InvalidCommand(msgspec.Struct, frozen=True):
    """An unknown or malformed command. `status` is returned if the frame has RS set."""

    status: Content
    text: str


_WITHOUT_PAYLOAD: Final = frozenset({Content.JOIN, Content.LEAVE, Content.REMOVE_CHANNEL})
_WITH_OPTIONS: Final = frozenset(
    {Content.CREATE_CHANNEL, Content.CREATE_QUEUE, Content.REMOVE_QUEUE, Content.UPDATE_QUEUE}
)
# These commands default to the queue with content type 0.
_NEEDS_QUEUE: Final = _WITH_OPTIONS - {Content.CREATE_CHANNEL}


def read_command(frame: Frame) -> Command | InvalidCommand:
    """Parse a Server frame. An unknown command yields `InvalidCommand` with status 404."""
    try:
        content = Content(frame.content_type)
    except ValueError:
        content = None
    if content in _WITHOUT_PAYLOAD:
        return Command(content, frame.target)
    if content not in _WITH_OPTIONS:
        text = f"unknown command {frame.content_type}"
        return InvalidCommand(Content.NOT_FOUND, text)
    needs_queue = content in _NEEDS_QUEUE
    # Queue ids are little-endian even on big-endian connections.
    if needs_queue and len(frame.payload) == _QUEUE_ID_BYTES:
        return Command(content, frame.target, int.from_bytes(frame.payload, "little"))
    try:
        options = read_options(frame.payload)
    except ValueError as error:
        return InvalidCommand(Content.BAD_REQUEST, str(error))
    queue = options.content_type
    return Command(content, frame.target, (queue or 0) if needs_queue else queue, options)


def read_options(payload: bytes) -> QueueOptions:
    """Parse option lines that end in CRLF or LF. The last duplicate key wins.

    Raises ValueError for an invalid value.
    """
    values: dict[str, _Value] = {}
    others: dict[str, str] = {}
    for line in payload.decode("utf-8", "replace").replace("\r\n", "\n").split("\n"):
        key, colon, value = (part.strip() for part in line.partition(":"))
        if not colon:
            continue
        name = _KEYS.get(key.lower())
        if name is None:
            others[key.lower()] = value
        else:
            values[name] = _read_value(name, value)
    return msgspec.convert({**values, "others": tuple(others.items())}, QueueOptions)


def _read_value(name: str, value: str) -> _Value:
    if name in _TEXT_OPTIONS:
        return value
    if name in _INTEGER_OPTIONS:
        return _number(name, value)
    if name == "content_type":
        return _number(name, value, CONTENT_TYPE_MAX)
    if name == "allowed_queues":
        return tuple(
            _number(name, part.strip(), CONTENT_TYPE_MAX) for part in value.split(",") if part
        )
    lower = value.lower()
    if name == "queue_status" and lower in _STATUSES:
        return _STATUSES[lower]
    if name != "queue_status" and lower in _TRUE | _FALSE:
        return lower in _TRUE
    raise _invalid_value(name, value)


def _number(name: str, value: str, limit: float = math.inf) -> int:
    if not _NUMBER.fullmatch(value) or int(value) > limit:
        raise _invalid_value(name, value)
    return int(value)


def _invalid_value(name: str, value: str) -> ValueError:
    key = "-".join(part.capitalize() for part in name.split("_"))
    return ValueError(f"invalid value {value[:40]!r} for option {key}")


def encode_options(options: QueueOptions) -> bytes:
    """Encode the options that are set as option lines."""
    lines: list[str] = []
    for key, name in _KEYS.items():
        value = getattr(options, name)
        if value is None:
            continue
        if isinstance(value, bool):
            value = int(value)
        elif isinstance(value, tuple):
            value = ",".join(map(str, value))
        lines.append(f"{key.title()}: {value}\r\n")
    lines += [f"{key}: {value}\r\n" for key, value in options.others]
    return "".join(lines).encode()
