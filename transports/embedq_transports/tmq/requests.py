"""Builders for the frames that a TMQ client sends. Encode them with ClientWire."""

from __future__ import annotations

from embedq_transports.tmq.frames import Content, Frame, Kind
from embedq_transports.tmq.payloads import QueueOptions, encode_hello, encode_options


def hello(
    properties: tuple[tuple[str, str], ...], *, message_id: bytes = b"", source: bytes = b""
) -> Frame:
    """Build a Hello with the given properties, in order."""
    return Frame(
        Kind.SERVER,
        Content.HELLO,
        message_id,
        source,
        payload=encode_hello(properties),
        first_acquirer=True,
    )


def command(
    content: int,
    channel: bytes,
    *,
    message_id: bytes = b"",
    source: bytes = b"",
    payload: bytes = b"",
    response: bool = True,
) -> Frame:
    """Build a channel command such as Join or Leave."""
    return Frame(
        Kind.SERVER, content, message_id, source, channel, payload, response_required=response
    )


def queue_payload(queue: int | QueueOptions) -> bytes:
    """Build a CreateQueue payload from a queue id or from options."""
    if isinstance(queue, int):
        return queue.to_bytes(2, "little")
    return encode_options(queue)


def push(
    channel: bytes,
    queue: int,
    payload: bytes,
    *,
    message_id: bytes = b"",
    source: bytes = b"",
    priority: bool = False,
    acknowledge: bool = False,
    response: bool = False,
) -> Frame:
    """Build a frame that publishes a message to a channel's queue."""
    return Frame(
        Kind.CHANNEL,
        queue,
        message_id,
        source,
        channel,
        payload,
        priority=priority,
        acknowledge=acknowledge,
        response_required=response,
    )


def pull(channel: bytes, queue: int, *, message_id: bytes, source: bytes = b"") -> Frame:
    """Build a pull request: an empty push with RS set."""
    return push(channel, queue, b"", message_id=message_id, source=source, response=True)


def peer(
    target: bytes,
    content_type: int,
    payload: bytes,
    *,
    message_id: bytes = b"",
    source: bytes = b"",
    response: bool = False,
) -> Frame:
    """Build a direct message to a client id, `@name:NAME` or `@type:TYPE`."""
    return Frame(
        Kind.CLIENT,
        content_type,
        message_id,
        source,
        target,
        payload,
        response_required=response,
    )


def delivery(received: Frame, consumer: bytes) -> Frame:
    """Build the acknowledgement of a Channel or Client frame, as Twino 2.8.5 does."""
    is_peer = received.kind == Kind.CLIENT
    return Frame(
        Kind.DELIVERY,
        received.content_type,
        received.message_id,
        consumer,
        received.source if is_peer else received.target,
        first_acquirer=received.first_acquirer,
        priority=is_peer,
    )


def response(request: Frame, content_type: int, payload: bytes, *, source: bytes = b"") -> Frame:
    """Build a Response to a received message.

    For a channel message, Twino clients target the channel rather than the producer.
    """
    return Frame(
        Kind.RESPONSE,
        content_type,
        request.message_id,
        source,
        request.target if request.kind == Kind.CHANNEL else request.source,
        payload,
        first_acquirer=request.first_acquirer,
    )
