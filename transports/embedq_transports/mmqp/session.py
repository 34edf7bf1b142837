"""The MMQP session: runs a connection's requests in order, then closes it."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final
from weakref import WeakValueDictionary

from embedq.errors import (
    EmbedqError,
    LimitExceeded,
    NotAllowed,
    QueueFull,
    QueueNotFound,
    StoreFull,
    UsageError,
    short_repr,
)
from embedq.message import Draft, Receipt, draft
from embedq.names import from_wire
from embedq.net import ANYBODY, Connection, Credentials, Delivery, Identity, Session
from embedq.net.timers import Timer
from embedq.payload import TEXT
from embedq_transports.mmqp.answers import END, PONG, encode_error, encode_records
from embedq_transports.mmqp.polling import PollCoordinator, Polling, record_of
from embedq_transports.mmqp.protocol import Code, Fault, MmqpLimits
from embedq_transports.mmqp.requests import MAIN_GROUP, GroupPoll, Ping, Poll, Send
from embedq_transports.mmqp.wire import Event, ServerWire

_log = logging.getLogger("embedq.net")
#: The default pause after which an ambiguous request counts as complete.
QUIET_S: Final = 0.075
#: With more connections than this, the listener waits only `linger_s` for a client's EOF.
_MAX_KEPT_OPEN: Final = 128


@dataclass(frozen=True, slots=True)
class MmqpConfig:
    """Listener options. `queues` are those of the configuration file."""

    limits: MmqpLimits
    create: bool
    queues: frozenset[str]
    quiet_s: float


class MmqpSession(Session):
    """Serves one MMQP connection.

    A graceful close is the only confirmation of a put. Until all requests are done, the socket is
    therefore set to reset if this process dies.

    `mack` waits for EOF without ending its own output, so the session cannot know whether more
    sends follow. It therefore closes only its output, and stores the sends that still arrive.
    """

    def __init__(self, connection: Connection, config: MmqpConfig) -> None:
        self._connection = connection
        self._config = config
        self._wire = ServerWire(config.limits)
        self._waiting: deque[Event] = deque()
        self._busy = False  # a login or poll is running, and later requests wait
        self._list_open = False  # a poll response is partly written
        self._awaiting_flush = False  # a poll response is complete but backpressured
        self._is_processing = False
        self._polling: Polling | None = None
        self._puts = 0
        self._credentials: tuple[str, str] | None = None
        self._quiet_timer: Timer | None = None
        self._has_paused = False  # the quiet time has passed since the last input
        self._has_ended = False
        self._has_sent_eof = False  # later sends are stored, but nothing can be written
        self._linger_timer: Timer | None = None
        self._finished = False
        self._logged_second_group = False
        self._resets = False  # the current SO_LINGER state
        self._set_reset(on=True)

    def received(self, data: bytes) -> None:
        """Decode requests and restart the quiet timer."""
        connection = self._connection
        if connection.identity is None and not connection.site.requires_auth:
            connection.admit(ANYBODY)  # not earlier, so that `login_s` covers silent clients
        if self._quiet_timer is not None:
            self._quiet_timer.cancel()
            self._quiet_timer = None
        if self._linger_timer is not None:
            self._linger_timer.cancel()
            self._linger_timer = None
        self._has_paused = False
        self._enqueue(self._wire.feed(data))
        if self._wire.waits_for_quiet and not self._finished:
            self._quiet_timer = connection.later(self._config.quiet_s, self._on_quiet)

    def ended(self) -> bool:
        """Serve the complete requests that arrived before EOF."""
        self._has_ended = True
        self._enqueue(self._wire.end())
        return not self._finished

    def lost(self, cause: str) -> None:  # noqa: ARG002
        """Discard buffered input and end a running poll."""
        self._wire.end()
        if self._polling is not None:
            self._polling.close()

    def draining(self) -> None:
        """Send SHUTTING_DOWN if a plain close could be mistaken for success."""
        if self._finished:
            return
        unanswered = self._busy and not (self._list_open or self._awaiting_flush)
        self._end_list()
        if self._wire.pending or self._waiting or unanswered or self._connection.has_unread:
            self._waiting.clear()
            self._refuse(Code.SHUTTING_DOWN, "")
        elif self.frames and not self._puts:
            self._finish("drain")

    def _on_quiet(self) -> None:
        self._quiet_timer = None
        self._has_paused = True
        self._enqueue(self._wire.quiet())

    def _enqueue(self, events: list[Event]) -> None:
        for event in events:
            if self._has_sent_eof and isinstance(event, Poll | GroupPoll):
                self._connection.site.count("late")  # no response can be sent
            else:
                self._waiting.append(event)
        self.frames += len(events)
        self.pending = self._wire.pending
        self._process()

    def _process(self) -> None:
        """Start all requests that can run now, and close when none remain."""
        if self._is_processing:
            return  # a request completed synchronously; recursing would overflow the stack
        self._is_processing = True
        while self._waiting and not self._busy and not self._finished:
            event = self._waiting[0]
            if isinstance(event, Ping | Fault):
                if self._puts:
                    break
                self._respond_and_close(event)
            elif self._needs_login(event):
                self._login(event)
            elif isinstance(event, Send):
                self._waiting.popleft()
                self._put(event)
            elif self._puts:
                break
            else:
                self._waiting.popleft()
                self._poll(event)
        self._is_processing = False
        if self._waiting and not self._finished:
            self._connection.pause_reading()
            return
        self._connection.resume_reading()
        if not (self._busy or self._puts or self._finished):
            self._idle()

    def _idle(self) -> None:
        """Close unless more input may follow, which would be lost but appear confirmed."""
        reading = self._wire.pending and not self._wire.closed
        if self._has_ended or self._connection.is_closing:
            self._finish("end")
        elif self.frames and not reading:  # wait for at least one request
            # TCP can split pipelined requests exactly at a request boundary, so a client that has
            # sent several gets the quiet time to continue.
            self._close(waits=self.frames > 1 and not self._has_paused)

    def _close(self, *, waits: bool) -> None:
        """Send EOF now, or after the quiet time if `waits` is set or input is unread."""
        if self._has_sent_eof or not (waits or self._connection.has_unread):
            self._send_eof()
        elif self._quiet_timer is None:
            self._quiet_timer = self._connection.later(
                self._config.quiet_s, self._close_after_quiet
            )

    def _close_after_quiet(self) -> None:
        self._quiet_timer = None
        if not self._finished:
            self._close(waits=False)

    def _send_eof(self) -> None:
        """Confirm the requests so far, and wait for the client's EOF."""
        connection = self._connection
        self._set_reset(on=False)
        if not self._has_sent_eof:
            self._has_sent_eof = connection.broker.retries_puts = True
            connection.end_output()
        if self._linger_timer is None:
            self._linger_timer = connection.later(connection.limits.linger_s, self._after_linger)

    def _after_linger(self) -> None:
        """Close if descriptors are scarce. The kernel then resets a client that sends more."""
        connection = self._connection
        limits, open_count = connection.limits, len(connection.site.connections)
        limit = min(_MAX_KEPT_OPEN, limits.connections // 2, limits.connections_per_peer // 2)
        if open_count > limit or not limits.linger_s:
            self._finish("end")
        else:
            self._linger_timer = connection.later(limits.linger_s, self._after_linger)

    def _respond_and_close(self, event: Ping | Fault) -> None:
        """Respond to a ping or a protocol error, either of which ends the connection."""
        if isinstance(event, Ping):
            self._close_with(PONG, "end")
            return
        connection = self._connection
        connection.site.report_fault(connection, event.code.value, event.text)
        # A graceful close is safe after a truncated request, because the client knows that it did
        # not send all of it.
        if self._wire.has_lost_request:
            self._reset("protocol")
        else:
            self._close_with(event.answer, "protocol")

    def _set_reset(self, *, on: bool) -> None:
        """Set whether an unplanned close resets the connection."""
        if on is not self._resets:
            self._resets = on
            self._connection.reset_if_killed(on=on)

    def _finish(self, cause: str, *, linger: bool = False) -> None:
        """Close. Without `linger`, a client whose input is discarded gets a reset."""
        connection = self._connection
        self._finished = True
        self._waiting.clear()
        connection.resume_reading()
        if connection.is_open:  # otherwise it was aborted and must be reset
            self._set_reset(on=connection.stream.has_discarded_input and not linger)
        connection.finish(cause, linger=linger)

    def _reset(self, cause: str) -> None:
        """Report a failure for which no error line can be sent."""
        self._set_reset(on=True)
        self._finished = True
        self._waiting.clear()
        self._connection.close(cause)

    def _close_with(self, response: bytes, cause: str) -> None:
        """Send a last response, which the client can read even if it is still sending."""
        if self._has_sent_eof:
            self._reset(cause)
        else:
            self._connection.write(response, ends=True)
            self._finish(cause, linger=bool(response))

    def _refuse(self, code: Code, detail: str) -> None:
        """Send an error line and close."""
        self._close_with(encode_error(code, detail), "refused")

    def _needs_login(self, request: Send | Poll | GroupPoll) -> bool:
        credentials = (request.user, request.password)
        return self._connection.site.requires_auth and credentials != self._credentials

    def _login(self, request: Send | Poll | GroupPoll) -> None:
        """Authenticate the credentials of a request before its queue is looked up."""
        self._busy = True
        credentials = Credentials(request.user, request.password.encode())

        def logged_in(identity: Identity | None) -> None:
            self._busy = False
            if self._finished:
                return
            if identity is None:
                self._refuse(Code.AUTH_FAILED, "")
            else:
                self._credentials = (request.user, request.password)
                self._process()

        self._connection.login(credentials, logged_in)

    def _put(self, request: Send) -> None:
        self._puts += 1
        self._set_reset(on=True)

        def stored(result: Receipt | EmbedqError) -> None:
            self._puts -= 1
            if not self._finished:
                if isinstance(result, EmbedqError):
                    self._failed(result, request.queue)
                else:
                    self._process()

        try:
            message = draft_of(request)
        except EmbedqError as error:
            refusal = error
            self._connection.site.soon(lambda: stored(refusal))
            return
        queue = from_wire(request.queue.encode())
        create = self._config.create or queue in self._config.queues
        self._connection.broker.put(queue, message, stored, create=create)

    def _poll(self, request: Poll | GroupPoll) -> None:
        self._busy = True
        # A reset can discard acked records that the client has not read. A poll response has a
        # terminator, so the client can detect truncation without one.
        self._set_reset(on=bool(self._waiting))
        group, limit = None, 1
        if isinstance(request, Poll):
            limit = request.count
        else:
            group = None if request.any_group else request.group
            if request.differs:
                self._ignore_second_group(request)

        def found(result: Sequence[Delivery] | EmbedqError) -> None:
            for _ in polling.not_utf8:
                self._connection.site.count("passed_over", "not_utf8")
            if isinstance(result, EmbedqError):
                polling.close()
                self._busy = False
                self._end_list()
                self._failed(result, request.queue)
            else:
                self._respond(polling, result)

        queue, site = from_wire(request.queue.encode()), self._connection.site
        coordinators: WeakValueDictionary[str, PollCoordinator] = site.share(WeakValueDictionary)
        coordinator = coordinators.get(queue)
        if coordinator is None:
            coordinator = coordinators[queue] = PollCoordinator(site)
        polling = self._polling = Polling(
            self._connection.broker,
            coordinator,
            queue,
            remaining=limit,
            remaining_bytes=self._config.limits.answer_bytes,
            group=group,
            on_result=found,
            on_part=self._respond_partly,
        )
        polling.start()

    def _ignore_second_group(self, request: GroupPoll) -> None:
        """Count an ignored second group, and log it once per connection."""
        connection = self._connection
        connection.site.count("ignored", "second_group")
        if not self._logged_second_group:
            self._logged_second_group = True
            text = "client %s on %s named two groups, %s and %s; using the first"
            groups = short_repr(request.group), short_repr(request.second)
            _log.info(text, connection.peer, connection.site.url, *groups)

    def _respond(self, polling: Polling, found: Sequence[Delivery]) -> None:
        """Write the last part of a poll response."""
        if self._finished:  # SHUTTING_DOWN was already sent
            for delivery in found:
                delivery.release()
            return

        def on_arrived(has_arrived: bool) -> None:  # noqa: FBT001  # a WriteCallback
            for delivery in found:
                delivery.auto_ack(has_arrived)
            polling.close()

        connection, records = self._connection, map(record_of, found)
        begins, self._list_open = not self._list_open, False
        connection.write(encode_records(records, begins=begins), on_arrived if found else None)
        if not found:
            polling.close()
        if connection.is_backpressured:
            self._awaiting_flush = True  # the next response could exceed the unsent limit
            connection.when_flushed(self._poll_done)
        else:
            self._poll_done()

    def _poll_done(self) -> None:
        self._busy = self._awaiting_flush = False
        self._process()

    def _respond_partly(self, found: Sequence[Delivery], resume: Callable[[], None]) -> None:
        """Write part of a poll response, and call `resume` once its messages are acked."""
        if self._finished:
            for delivery in found:
                delivery.release()
            return
        unsettled = len(found)

        def settled(_error: EmbedqError | None) -> None:
            nonlocal unsettled
            unsettled -= 1
            if not unsettled:
                resume()

        def on_arrived(has_arrived: bool) -> None:  # noqa: FBT001  # a WriteCallback
            for delivery in found:
                if has_arrived:
                    delivery.ack(settled)
                else:
                    delivery.release()

        records = map(record_of, found)
        begins = not self._list_open
        self._list_open = True
        self._connection.write(encode_records(records, begins=begins, ends=False), on_arrived)

    def _end_list(self) -> None:
        """Terminate a partly written poll response."""
        if self._list_open and not self._finished:
            self._list_open = False
            self._connection.write(END, ends=True)

    def _failed(self, error: EmbedqError, queue: str) -> None:
        if self._finished:
            return
        code = code_of(error)
        # Do not reveal to an unauthorized client whether the queue exists.
        details = {Code.QUEUE_NOT_FOUND: queue, Code.AUTH_FAILED: ""}
        self._refuse(code, details.get(code, error.message))


def draft_of(request: Send) -> Draft:
    """Build the text message of a request. A group other than "main" is its ordering key.

    Raises InvalidName if the group is not a valid ordering key.
    """
    group = request.ordering_group
    if group == MAIN_GROUP:
        return Draft(request.body, TEXT)
    return draft(request.body, TEXT, ordering_key=group)


def code_of(error: EmbedqError) -> Code:
    """Map an error to the code of an error line."""
    if isinstance(error, QueueNotFound):
        return Code.QUEUE_NOT_FOUND
    if isinstance(error, NotAllowed):
        return Code.AUTH_FAILED
    if isinstance(error, QueueFull | StoreFull):
        return Code.QUEUE_FULL
    if isinstance(error, LimitExceeded):
        # To a client, reaching `created_queues` looks the same as `create=false`.
        not_created = error.details.get("limit") == "created_queues"
        return Code.QUEUE_NOT_FOUND if not_created else Code.TOO_LARGE
    return Code.BAD_REQUEST if isinstance(error, UsageError) else Code.SHUTTING_DOWN
