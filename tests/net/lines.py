"""LINES, the example protocol of docs/internals/transports.md. Each frame is one line.

    PUT queue text      STORED id
    GET queue           MESSAGE id text, as soon as there is one
    ACK id              OK
    LOGIN token         HELLO name

Anything else is answered with an ERROR line, and the connection is closed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from embedq.errors import EmbedqError
from embedq.message import Draft, Receipt
from embedq.net import Connection, Credentials, Delivery, Identity, Session, Site, Subscription


class LinesWire:
    """Splits a byte stream into lines."""

    def __init__(self, max_bytes: int) -> None:
        self._rest = b""
        self._max_bytes = max_bytes

    @property
    def pending(self) -> bool:
        return bool(self._rest)

    @property
    def too_long(self) -> bool:
        return len(self._rest) > self._max_bytes

    def feed(self, data: bytes) -> list[bytes]:
        *lines, self._rest = (self._rest + data).split(b"\n")
        return lines


class LinesSession(Session):
    def __init__(self, connection: Connection, *, create: bool) -> None:
        self.connection = connection
        self.create = create
        self.wire = LinesWire(connection.limits.frame_bytes)
        self.held: dict[str, Delivery] = {}
        self.subscriptions: dict[str, Subscription] = {}
        self.waiting: deque[bytes] = deque()
        self.authenticating = self.has_ended = False
        if not connection.site.requires_auth:
            connection.admit()

    def received(self, data: bytes) -> None:
        self.waiting += self.wire.feed(data)
        self.process()
        self.pending = self.wire.pending
        if self.wire.too_long:
            self.connection.fault("too_long", "line exceeds frame_bytes")

    def process(self) -> None:
        """Handle queued requests. Requests that follow a login wait for its result."""
        while self.waiting and not self.authenticating and not self.connection.is_closing:
            self.frames += 1
            self.request(self.waiting.popleft())

    def ended(self) -> bool:
        self.has_ended = True
        return self.authenticating

    def request(self, line: bytes) -> None:
        match line.decode("utf-8", "replace").split(" ", 2):
            case ["PUT", queue, text]:
                draft = Draft(text.encode())
                self.connection.broker.put(queue, draft, self.stored, create=self.create)
            case ["GET", queue]:
                self.get(queue)
            case ["ACK", id] if id in self.held:
                self.held.pop(id).ack(self.settled)
            case ["LOGIN", token]:
                self.authenticating = True
                self.connection.login(Credentials(secret=token.encode()), self.logged_in)
            case _:
                self.reply("ERROR unknown request")
                self.connection.fault("request", "not a request")

    def get(self, queue: str) -> None:
        known = self.subscriptions.get(queue)
        if known is not None and known.is_open:
            known.credit = (known.credit or 0) + 1
            return
        self.subscriptions[queue] = self.connection.broker.subscribe(
            queue, self.deliver, credit=1, create=self.create, failed=self.refuse
        )

    def stored(self, result: Receipt | EmbedqError) -> None:
        if isinstance(result, EmbedqError):
            self.refuse(result)
        else:
            self.reply(f"STORED {result.id}")

    def deliver(self, delivery: Delivery) -> None:
        self.held[delivery.id] = delivery
        self.reply(f"MESSAGE {delivery.id} {delivery.body.decode()}")

    def settled(self, error: EmbedqError | None) -> None:
        self.reply("OK" if error is None else f"ERROR {error.code}")

    def logged_in(self, identity: Identity | None) -> None:
        self.authenticating = False
        if identity is None:
            self.reply("ERROR login")
            self.connection.close("login")
            return
        self.reply(f"HELLO {identity.name}")
        self.process()
        if self.has_ended and not self.authenticating:
            self.connection.finish()

    def refuse(self, error: EmbedqError) -> None:
        self.reply(f"ERROR {error.code}")

    def reply(self, line: str) -> None:
        self.connection.write(line.encode() + b"\n")


class LinesTransport:
    name = "lines"
    default_port = 7777
    has_login = True

    def open(self, site: Site) -> Callable[[Connection], Session]:
        create = site.options.flag("create", default=True)
        return lambda connection: LinesSession(connection, create=create)


LINES = LinesTransport()
