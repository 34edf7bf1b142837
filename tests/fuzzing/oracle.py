"""The oracle: which of a client's messages must be stored, given what it sent and received.

Messages in `certain` must be stored, and no message outside `possible` may be. The two differ only
where a rejected or disconnected client cannot know the outcome.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from embedq.broker.backend import QueueHandle
from embedq.errors import EmbedqError, InvalidName
from embedq.message import Draft, Receipt
from embedq.names import check_queue_name, from_wire
from embedq.net.puts import Producer, PutBatcher, PutCallback
from embedq_transports.mmqp import client as mmqp_client, protocol as mmqp_protocol
from embedq_transports.mmqp.answers import Record
from embedq_transports.mmqp.requests import GroupPoll, Ping, Poll, Send as MmqpSend
from embedq_transports.mmqp.session import draft_of
from embedq_transports.phpmq import wire as phpmq
from embedq_transports.sspq import wire as sspq


class Message(NamedTuple):
    """The compared fields of a message."""

    queue: str
    body: bytes
    key: str | None = None


@dataclass
class Transcript:
    """The record of one connection.

    `events` are the requests that arrived before the server closed. `has_stayed` means the client
    read until the server closed. `is_early` means the server closed before the client's EOF, and
    `is_within` that a frame was incomplete at that time. `late_events` arrived afterwards.
    """

    events: Sequence[Any]
    answer: bytes
    cause: str
    has_stayed: bool
    is_early: bool
    is_within: bool
    late_events: Sequence[Any] = ()


@dataclass
class Expected:
    """Expected messages in send order. `wrong` describes an incorrect response, if any."""

    certain: list[Message] = field(default_factory=list)
    possible: list[Message] = field(default_factory=list)
    wrong: str | None = None

    def mismatch(self, stored: Sequence[Message]) -> str | None:
        """Return how the stored messages differ from the expectation, or None."""
        certain, possible, found = map(by_queue, (self.certain, self.possible, stored))
        for queue in certain.keys() | found.keys():
            required, allowed, actual = certain[queue], possible[queue], found[queue]
            if not len(required) <= len(actual) <= len(allowed):
                bounds = f"{len(required)} to {len(allowed)}"
                return f"{bounds} messages to {queue!r} were sent, {len(actual)} are stored"
            if actual[: len(required)] != required or allowed[: len(actual)] != actual:
                return f"the messages in {queue!r} differ from those sent in content or order"
        return None


def by_queue(messages: Sequence[Message]) -> defaultdict[str, list[Message]]:
    """Group messages by queue, since order is only guaranteed within a queue."""
    found: defaultdict[str, list[Message]] = defaultdict(list)
    for message in messages:
        found[message.queue].append(message)
    return found


class RecordingBatcher(PutBatcher):
    """Records the producer and result of every put."""

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self._entries: list[tuple[object, Message, list[Receipt | EmbedqError]]] = []

    def add(self, queue: QueueHandle, draft: Draft, stored: PutCallback, owner: Producer) -> None:
        result: list[Receipt | EmbedqError] = []
        message = Message(queue.name, draft.body, draft.ordering_key)
        self._entries.append((owner, message, result))

        def recording(outcome: Receipt | EmbedqError) -> None:
            result.append(outcome)
            stored(outcome)

        super().add(queue, draft, recording, owner)

    def of(self, owner: object) -> list[Message]:
        """Return the stored messages of one producer."""
        return [message for producer, message, _ in self.stored() if producer is owner]

    def stored(self) -> Iterator[tuple[object, Message, str]]:
        """Yield the producer, content and id of each stored message."""
        for owner, message, result in self._entries:
            if result and isinstance(result[0], Receipt):
                yield owner, message, result[0].id

    @property
    def unanswered(self) -> int:
        """The number of puts that did not get exactly one result."""
        return sum(len(result) != 1 for _, _, result in self._entries)


def expected_for_sspq(queue: str, transcript: Transcript) -> Expected:
    """Every complete SEND is stored, however the connection ends."""
    sent = [
        Message(queue, each.payload) for each in transcript.events if isinstance(each, sspq.Send)
    ]
    return Expected(sent, sent)


def expected_for_phpmq(transcript: Transcript) -> Expected:
    """Every complete publish to a valid queue name is stored, however the connection ends."""
    published = [each for each in transcript.events if isinstance(each, phpmq.Publish)]
    sent = [
        Message(from_wire(each.queue), each.content) for each in published if is_name(each.queue)
    ]
    return Expected(sent, sent)


def expected_for_mmqp(transcript: Transcript) -> Expected:
    """A graceful close without a response means stored. A rejection must send an error."""
    expected = (
        _expected_after_eof(transcript)
        if transcript.has_stayed
        else _expected_after_reset(transcript)
    )
    # Sends that follow the server's EOF are stored, unless the connection ends with an error.
    late = [message_of(each) for each in transcript.late_events if isinstance(each, MmqpSend)]
    expected.possible += filter(None, late)
    if transcript.has_stayed and transcript.cause == "end":
        expected.certain += filter(None, late)
    # The server closes after a single request or a ping. After several requests it must wait for
    # EOF, because the virtual clock does not advance before then.
    count = len(transcript.events)
    ends = count == 1 or (count > 0 and isinstance(transcript.events[-1], Ping))
    if transcript.is_early and transcript.cause == "end" and (transcript.is_within or not ends):
        expected.wrong = f"is closed after {count} requests, although more follow"
    return expected


def _expected_after_eof(transcript: Transcript) -> Expected:
    """Return the expectation for a client that read all responses."""
    expected, responses = Expected(), MmqpResponses(transcript.answer)
    is_refused = may_be_refused = False
    for event in transcript.events:
        if isinstance(event, MmqpSend):
            message = message_of(event)
            is_refused = is_refused or message is None
            if message is not None:
                expected.possible.append(message)
                # Puts pipelined after a rejected one may or may not be stored.
                expected.certain += [message] * (not is_refused)
        elif is_refused:
            break  # it was queued behind the rejected request
        elif not isinstance(event, Poll | GroupPoll):
            may_be_refused = isinstance(event, mmqp_protocol.Fault)
            break
        elif not responses.next_list():
            is_refused = True  # there is no such queue
            break
    if is_refused and not responses.is_refused:
        expected.wrong = "gets no error response"
    elif responses.is_refused and not (is_refused or may_be_refused):
        expected.wrong = "gets an error for a valid request"
    elif responses.lists:
        expected.wrong = "gets more responses than it sent requests"
    return expected


def _expected_after_reset(transcript: Transcript) -> Expected:
    """For a client that reset or does not read, only puts before its first poll are certain."""
    expected, is_certain = Expected(), True
    for event in transcript.events:
        if isinstance(event, mmqp_protocol.Fault | Ping):
            break
        message = message_of(event) if isinstance(event, MmqpSend) else None
        if message is None:
            is_certain = False
            continue
        expected.possible.append(message)
        expected.certain += [message] * is_certain
    return expected


class MmqpResponses:
    """Decoded MMQP responses. `lists` counts the poll responses not yet matched."""

    def __init__(self, answer: bytes) -> None:
        reader = mmqp_client.ClientWire()
        events = [*reader.feed(answer), *reader.end()]
        self.lists = sum(isinstance(each, mmqp_client.EndOfRecords) for each in events)
        self.is_refused = any(isinstance(each, mmqp_client.ErrorLine) for each in events)
        records = [each for each in events if isinstance(each, Record)]
        self.ids = [each.message_id.rstrip(b"\0").decode("latin-1") for each in records]

    def next_list(self) -> bool:
        """Whether the next poll was answered with a list."""
        queue_exists = self.lists > 0
        self.lists -= queue_exists
        return queue_exists


def message_of(request: MmqpSend) -> Message | None:
    """Return the message of a request, or None if its queue or group name is invalid."""
    try:
        draft = draft_of(request)
    except InvalidName:
        return None
    name = request.queue.encode()
    if not is_name(name):
        return None
    return Message(from_wire(name), draft.body, draft.ordering_key)


def is_name(name: bytes) -> bool:
    """Return whether a wire name maps to a valid queue name."""
    try:
        check_queue_name(from_wire(name))
    except InvalidName:
        return False
    return True
