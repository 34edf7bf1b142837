"""zbus RPC: publishes calls to the queue that their URL selects, and routes replies back."""

from __future__ import annotations

from typing import Annotated

import msgspec

from embedq.errors import EmbedqError
from embedq.message import Receipt
from embedq.names import check_queue_name, from_wire
from embedq.net.timers import Timer
from embedq_transports.zbus.codec.responses import TRANSPORT_HEADERS, Response
from embedq_transports.zbus.context import Client, RequestContext
from embedq_transports.zbus.mapping import client_name, to_draft
from embedq_transports.zbus.registry import Registry

#: Maximum number of URL segments in a matched prefix.
_MAX_SEGMENTS = 32
#: Maximum number of bound URLs per broker, and the maximum length of each.
_MAX_BINDINGS, _MAX_URL_LENGTH = 10_000, 1_024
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


class _Binding(msgspec.Struct):
    url: Annotated[str, msgspec.Meta(max_length=_MAX_URL_LENGTH)]
    mq: str


_Bindings = Annotated[list[_Binding], msgspec.Meta(max_length=_MAX_BINDINGS)]


class RpcHandler:
    """Handles one connection's RPC calls and replies."""

    def __init__(self, session: Client, registry: Registry) -> None:
        self._session = session
        self._registry = registry
        self._waiting: dict[str, list[tuple[RequestContext, Timer]]] = {}
        #: The visible queues. Consecutive calls that arrive together share one lookup.
        self._queues: set[str] | None = None

    def call(self, request: RequestContext) -> None:
        """Publish a message without `cmd` to the queue that its URL selects."""
        session, message = self._session, request.message
        url = message.url
        if url is None:
            request.reply(400, "cmd key required")
            return
        if self._queues is not None:
            self._dispatch(request, url, self._queues)
            return
        request.block()

        def on_queues(queues: list[str]) -> None:
            self._queues = set(queues) - self._registry.removed
            self._dispatch(request, url, self._queues)

        session.connection.broker.queues(request.on_success(on_queues))

    def forget_queues(self) -> None:
        """Make the next call list the queues again."""
        self._queues = None

    def _dispatch(self, request: RequestContext, url: str, queues: set[str]) -> None:
        queue = self._resolve(url, queues)
        if queue is None:
            request.reply(404, f"{url.partition('?')[0]} Not Found")
        elif not self._registry.has_subscribers(queue):
            request.reply(502, f"MQ({client_name(queue)}) has no subscriber")
        else:
            self._publish(request, queue)

    def _resolve(self, url: str, queues: set[str]) -> str | None:
        """Return the queue whose binding or name is the URL's longest prefix."""
        bindings = self._registry.bindings
        for prefix in _url_prefixes(url):
            for queue in (bindings.get(prefix.strip("/")), from_wire(prefix.encode())):
                if queue in queues:
                    return queue
        return next((root for root in (bindings.get(""), "/") if root in queues), None)

    def bind(self, request: RequestContext, mq: str) -> None:
        """Execute `bind`: send calls for the URLs in the body to a queue. Raises InvalidName."""
        queue = check_queue_name(from_wire(mq.encode()))
        urls = _parse_bindings(request, mq)
        if urls is None:
            return
        broker, registry = self._session.connection.broker, self._registry
        clear = request.message.flag("clearbind", default=True)
        request.block()

        def on_queues(queues: list[str]) -> None:
            visible = set(queues) - registry.removed
            for url in urls:
                # A binding must not divert the calls of a queue that the client cannot manage.
                if not broker.may("manage", self._resolve(f"/{url}", visible) or queue):
                    request.reply(
                        403, f"binding /{url} requires the manage permission on its current queue"
                    )
                    return
            bindings = {
                url: name for url, name in registry.bindings.items() if name != queue or not clear
            }
            bindings.update(dict.fromkeys(urls, queue))
            if len(bindings) > _MAX_BINDINGS:
                request.reply(
                    413, f"at most {_MAX_BINDINGS} URLs can be bound; bind a common prefix"
                )
            else:
                registry.bindings = bindings
                request.reply(200, f"OK, BIND URL (mq={mq})")

        broker.call(
            broker.admin.queues, request.on_success(on_queues), right="manage", queue=queue
        )

    def _publish(self, request: RequestContext, queue: str) -> None:
        session, message = self._session, request.message
        # The original server turns a call into a `pub` with `ack: false`, which services can see.
        headers = {name: value for name, value in message.headers.items() if name.lower() != "ack"}
        message = msgspec.structs.replace(message, headers={**headers, "ack": False})
        try:
            draft = to_draft(
                message,
                request.wire_id,
                session.source,
                session.peer,
                self._registry.hold_credentials,
            )
        except EmbedqError as error:
            request.fail(error)
            return

        def on_stored(result: Receipt | EmbedqError) -> None:
            if isinstance(result, EmbedqError):
                self._stop_waiting(request)
                request.fail(result)
            elif session.is_websocket:
                request.complete(None)  # The reply is pushed as a separate message.
            else:
                request.detach()

        if not session.is_websocket:
            self._wait(request)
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


def _parse_bindings(request: RequestContext, mq: str) -> list[str] | None:
    """Return the URLs of a `bind` without outer slashes, or send an error and return None."""
    if not request.message.body:
        request.reply(400, "bind command, missing url entry list data in body")
        return None
    try:
        entries = msgspec.json.decode(request.message.body, type=_Bindings)
    except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        request.reply(400, f"bind body must be a JSON array of objects with url and mq: {error}")
        return None
    urls = [entry.url.strip("/") for entry in entries]
    if any(entry.mq != mq for entry in entries):
        request.reply(500, f"every bind entry must have mq={mq}")  # The original server's status.
    elif any(url.count("/") >= _MAX_SEGMENTS for url in urls):
        request.reply(400, f"a bound URL may have at most {_MAX_SEGMENTS} segments")
    else:
        return urls
    return None


def _url_prefixes(url: str) -> list[str]:
    """Return the URL's path prefixes, longest first, with and without the leading slash."""
    path = url.partition("?")[0]
    parts = path.split("/")[: _MAX_SEGMENTS + 1]
    names = []
    for count in range(len(parts), 0, -1):
        name = "/".join(parts[:count])
        names += [name, name.removeprefix("/")] if name.startswith("/") else [name]
    return [name for name in dict.fromkeys(names) if name]
