"""zbus RPC: publishes calls to the queue that their URL selects, and routes replies back."""

from __future__ import annotations

from embedq.errors import EmbedqError
from embedq.message import Receipt
from embedq.names import from_wire
from embedq.net.timers import Timer
from embedq_transports.zbus.codec.responses import TRANSPORT_HEADERS, Response
from embedq_transports.zbus.context import Client, RequestContext, error_response
from embedq_transports.zbus.mapping import to_draft
from embedq_transports.zbus.registry import Registry

#: Maximum number of URL segments in a matched prefix.
_MAX_SEGMENTS = 32
#: Headers that are stripped from a routed reply.
_ROUTING_HEADERS = TRANSPORT_HEADERS | {
    "cmd",
    "target",
    "source",
    "ack",
    "id",
    "apikey",
    "signature",
    "signfields",
}


class RpcHandler:
    """Handles one connection's RPC calls and replies."""

    def __init__(self, session: Client, registry: Registry) -> None:
        self._session = session
        self._registry = registry
        self._waiting: dict[str, list[tuple[RequestContext, Timer]]] = {}

    def call(self, request: RequestContext) -> None:
        """Publish a message without `cmd` to the queue that its URL selects."""
        session, message = self._session, request.message
        url = message.url
        if url is None:
            request.reply(400, "cmd key required")
            return
        broker = session.connection.broker
        names = _url_prefixes(url)
        removed = self._registry.removed
        request.block()

        def found(known: list[str] | EmbedqError) -> None:
            if isinstance(known, EmbedqError):
                request.complete(error_response(known, request))
                return
            there = set(known) - removed
            name = next((each for each in names if from_wire(each.encode()) in there), None)
            if name is None:
                path = url.partition("?")[0]
                request.reply(404, f"{path} Not Found")
            elif not self._registry.has_subscribers(from_wire(name.encode())):
                request.reply(502, f"MQ({name}) has no subscriber")
            else:
                self._publish(request, name)

        broker.call(broker.office.queues, found)

    def _publish(self, request: RequestContext, name: str) -> None:
        session, message = self._session, request.message
        try:
            draft = to_draft(message, request.wire_id, session.source, session.peer)
        except EmbedqError as error:
            request.complete(error_response(error, request))
            return

        def on_stored(result: Receipt | EmbedqError) -> None:
            if isinstance(result, EmbedqError):
                self._stop_waiting(request)
                request.complete(error_response(result, request))
            elif session.is_websocket:
                request.complete(None)  # The reply is pushed as a separate message.
            else:
                request.detach()

        if not session.is_websocket:
            self._wait(request)
        queue = from_wire(name.encode())
        session.connection.broker.put(queue, draft, on_stored, create=False)
        request.track_put(queue)

    def _wait(self, request: RequestContext) -> None:
        seconds = self._session.config.call_timeout_s

        def on_timeout() -> None:
            self._stop_waiting(request)
            request.reply(504, f"the service did not reply within call_timeout={seconds:g}s")
            self._session.advance()

        timer = self._session.connection.later(seconds, on_timeout)
        self._waiting.setdefault(request.wire_id, []).append((request, timer))

    def _stop_waiting(self, request: RequestContext) -> None:
        waiting = self._waiting.get(request.wire_id, [])
        for entry in waiting:
            if entry[0] is request:
                waiting.remove(entry)
                entry[1].cancel()
                break
        if not waiting:
            self._waiting.pop(request.wire_id, None)

    def route(self, request: RequestContext) -> None:
        """Execute `route`: forward a reply. The result is reported only with `ack: true`."""
        message = request.message
        ack = message.flag("ack", default=False)
        target = message.text("target")
        if target is None:
            request.reply(400, "route command, missing target field")
            return
        headers = {
            name: value
            for name, value in message.headers.items()
            if name.lower() not in _ROUTING_HEADERS
        }
        headers["id"] = request.wire_id
        headers["remote-addr"] = self._session.peer
        response = Response(
            headers, message.kind, message.body, message.status, message.url, message.method
        )
        deliver = self._registry.reply_targets.get(target)
        if deliver is None or not deliver(response):
            request.reply(404, f"Target={target} Not Found", ack=ack)
        else:
            request.reply(200, "OK", ack=ack)

    def deliver_reply(self, response: Response) -> bool:
        """Deliver a reply to this connection. Return False if no call is waiting for it."""
        session = self._session
        waiting = self._waiting.get(response.headers["id"])
        if not waiting:
            if session.is_websocket:
                session.push(response)
            return session.is_websocket
        request = waiting[0][0]
        self._stop_waiting(request)
        request.complete(response)
        session.advance()
        return True


def _url_prefixes(url: str) -> list[str]:
    """Return the URL's path prefixes, longest first, with and without the leading slash."""
    path = url.partition("?")[0]
    parts = path.split("/")[: _MAX_SEGMENTS + 1]
    names = []
    for count in range(len(parts), 0, -1):
        name = "/".join(parts[:count])
        names += [name, name.removeprefix("/")] if name.startswith("/") else [name]
    return [name for name in dict.fromkeys(names) if name]
