"""Builders for the frames that a TMQ server sends or forwards."""

from __future__ import annotations

from msgspec.structs import replace

from embedq_transports.tmq.frames import Content, Frame, Kind


def has_foreign_source(frame: Frame, client_id: bytes) -> bool:
    """Return whether the frame's source is another client, which closes the connection.

    This also catches Twino 2.0.1-beta, which omits the length marker for payloads of 253 bytes or
    more and so desynchronizes the stream.
    """
    return bool(frame.source) and frame.source != client_id


def normalize(frame: Frame, client_id: bytes) -> Frame:
    """Fill in an inbound frame's empty source, and clear RS if it has no message id.

    A client cannot match a response without a message id.
    """
    return replace(
        frame,
        source=frame.source or client_id,
        response_required=frame.response_required and bool(frame.message_id),
    )


def relayed(frame: Frame) -> Frame | None:
    """Return the frame with its TTL decremented, or None if the TTL is exhausted."""
    return replace(frame, ttl=frame.ttl - 1) if frame.ttl > 1 else None


def delivered(
    push: Frame,
    *,
    first_acquirer: bool,
    acknowledge: bool,
    hide_source: bool = False,
    message_id: bytes | None = None,
) -> Frame:
    """Build the frame that delivers a push to a consumer. The server sets FA and AC.

    The TTL is decremented but stays at least 1, because clients drop frames with TTL 0.
    `message_id` replaces the producer's id.
    """
    return replace(
        push,
        kind=Kind.CHANNEL,
        first_acquirer=first_acquirer,
        acknowledge=acknowledge,
        ttl=max(1, push.ttl - 1),
        source=b"" if hide_source else push.source,
        message_id=push.message_id if message_id is None else message_id,
    )


def accepted(client_id: bytes, message_id: bytes = b"") -> Frame:
    """Build the 202 response to a Hello. Its target is the client's assigned id."""
    return Frame(Kind.SERVER, Content.ACCEPTED, message_id, target=client_id, first_acquirer=True)


def refused(status: int, message_id: bytes = b"") -> Frame:
    """Build the response that rejects a Hello: 400, 401, or 503 for a duplicate id."""
    return Frame(Kind.SERVER, status, message_id, first_acquirer=True)


def status_for(request: Frame, status: int) -> Frame:
    """Build a status response to a normalized request.

    Its target is the channel for a push, and the requesting client otherwise.
    """
    return Frame(
        Kind.RESPONSE,
        status,
        request.message_id,
        target=request.target if request.kind == Kind.CHANNEL else request.source,
        first_acquirer=True,
    )


def pull_response(request: Frame, message: Frame, *, hide_source: bool = False) -> Frame:
    """Build the Response frame that carries a pulled message under the request's id."""
    return replace(
        message,
        kind=Kind.RESPONSE,
        message_id=request.message_id,
        content_type=request.content_type,
        source=b"" if hide_source else message.source,
        target=request.target,
        ttl=max(1, message.ttl - 1),
    )


def server_ack(push: Frame) -> Frame:
    """Build the server's own acknowledgement of a push."""
    return Frame(
        Kind.DELIVERY, push.content_type, push.message_id, target=push.target, first_acquirer=True
    )
