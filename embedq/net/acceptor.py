"""The listening sockets of one listener: binding, accepting, pausing and closing.

Everything here runs on the listener thread and must not block.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from embedq.net import sockets
from embedq.net.config import Endpoint
from embedq.net.network import Network
from embedq.net.stream import Stream
from embedq.platform.sockets import READABLE, new_poller

_log = logging.getLogger("embedq.net")
#: Setting up a connection is slow enough that accepting a whole burst at once would delay
#: established connections.
MAX_ACCEPTS_PER_ITERATION: Final = 2
_PAUSE_S: Final = 0.1
_WARNING_INTERVAL_S: Final = 60.0


class Acceptor:
    """Accepts the clients of one endpoint, and calls `new_stream` for each."""

    def __init__(
        self, network: Network, endpoint: Endpoint, new_stream: Callable[[], Stream]
    ) -> None:
        self._network = network
        self._endpoint = endpoint
        self._new_stream = new_stream
        #: Host and port, or the path of the Unix socket. Empty until `bind`.
        self.address: tuple[str, int] | str = ""
        #: The listener's URL. Only its scheme until `bind`.
        self.url = endpoint.transport
        self._servers: list[asyncio.Server] = []
        self._bound: list[socket.socket] = []
        self._socket_file_id: tuple[int, int] | None = None
        self._pause: asyncio.Task[None] | None = None
        self._is_paused = False
        self._next_warning = network.monotonic()

    @property
    def has_waiting_clients(self) -> bool:
        """Whether clients have connected, but have not been accepted yet."""
        poller = new_poller()
        for sock in self._bound:
            poller.register(sock.fileno(), READABLE)
        return bool(self._bound and poller.poll(0))

    async def bind(self, default_port: int, *, resets: bool) -> None:
        """Create the listening sockets. See `sockets.bind` for `resets`. Raises OSError."""
        endpoint, network = self._endpoint, self._network
        port = default_port if endpoint.port is None else endpoint.port
        bind = partial(sockets.bind, endpoint, port, resets=resets)
        bound = await asyncio.get_running_loop().run_in_executor(None, bind)
        if len(bound) > network.free_sockets:
            for sock in bound:
                sock.close()
            raise OSError(errno.EMFILE, "the listeners have reached this system's socket limit")
        if endpoint.path is None:
            name = bound[0].getsockname()
            self.address = (name[0], name[1])
        else:
            self.address = endpoint.path
            if sockets.provider is None:  # otherwise the provider removes the file
                self._socket_file_id = sockets.file_id(endpoint.path)
        self.url = endpoint.url(self.address)
        self._bound = bound
        network.free_sockets -= len(bound)
        for sock in bound:
            network.accept_errors.register(sock, self.url)

    async def start(self) -> None:
        """Let the event loop accept clients."""
        serve = partial(asyncio.get_running_loop().create_server, self._new_stream)
        self._servers = []
        for sock in self._bound:
            self._servers.append(await serve(sock=sock, backlog=MAX_ACCEPTS_PER_ITERATION))
            sock.listen(sockets.BACKLOG)  # asyncio uses `backlog` for both purposes

    def pause_while(self, is_full: Callable[[], bool]) -> None:
        """Leave new clients in the backlog until `is_full` returns False."""
        self._ignore_new_connections()
        self._is_paused = True
        if self._pause is None or self._pause.done():
            self._pause = asyncio.ensure_future(self._resume(is_full))

    async def _resume(self, is_full: Callable[[], bool]) -> None:
        while self._is_paused:
            await asyncio.sleep(_PAUSE_S)
            if not is_full():
                self._is_paused = False
                await self.start()  # which can pause the listener again
            elif self._network.monotonic() >= self._next_warning:
                self._next_warning = self._network.monotonic() + _WARNING_INTERVAL_S
                _log.warning(
                    "listener %s accepts no connections until its waiting messages are stored, so "
                    "new clients wait and can time out; raise the limit `connections`",
                    self.url,
                )

    def _ignore_new_connections(self) -> None:
        for sock in self._bound:
            asyncio.get_running_loop().remove_reader(sock.fileno())

    async def stop(self) -> None:
        """Stop the event loop from accepting, and remove the file of a Unix socket."""
        if self._pause is not None:
            self._pause.cancel()
        self._ignore_new_connections()
        # Let sockets accepted in this iteration become connections first. asyncio leaks a socket
        # whose server closes in between.
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        path = self._endpoint.path
        if self._servers and path is not None and self._socket_file_id is not None:
            sockets.remove(path, self._socket_file_id)

    def accept_backlog(self) -> Iterator[socket.socket]:
        """Yield the clients that are waiting. Raises OSError if no descriptor is free."""
        if sockets.provider is None:  # otherwise the next process accepts them
            for sock in self._bound:
                yield from sockets.accept_waiting(sock)

    async def serve(self, client: socket.socket) -> None:
        """Create the connection for a socket from `accept_backlog`."""
        connect = asyncio.get_running_loop().connect_accepted_socket
        try:
            await connect(self._new_stream, client)
        except OSError:  # the client has reset the connection
            client.close()

    def close(self) -> bool:
        """Close the listening sockets, and return whether that has reset waiting clients."""
        has_refused = sockets.provider is None and self.has_waiting_clients
        for sock in self._bound:
            self._network.accept_errors.unregister(sock)
        for server in self._servers:
            server.close()
        for sock in self._bound:  # a pause can end before all of them have a server again
            sock.close()
        self._network.free_sockets += len(self._bound)
        self._servers = []
        self._bound = []
        return has_refused

    def close_after_fork(self) -> None:
        """Close the inherited sockets in a child process, without touching the event loop."""
        for sock in self._bound:
            sock.close()
