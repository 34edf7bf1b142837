"""Network listeners that start and stop with a broker's consumers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Self

from embedq.app.options import check_flag
from embedq.errors import InsecureListener, InvalidOption, invalid_value
from embedq.net.auth import authenticator
from embedq.net.config import AllowList, Endpoint, Options, is_loopback, parse_url
from embedq.net.discovery import check_transport, find_transport
from embedq.net.limits import NET_LIMITS, NetLimits
from embedq.net.listener import GRACE_S, Listener, ListenerStats, not_listening
from embedq.net.network import Network
from embedq.net.server import Site, Transport
from embedq.net.tls import TLS
from embedq.support.fork import immortalise, on_fork
from embedq.support.locks import LazyRLock
from embedq.workers.services import ServiceFactory

if TYPE_CHECKING:
    from embedq.broker.backend import Backend
    from embedq.node.backend import BackendHolder
    from embedq.workers.manager import ConsumerManager


class ListenerConfig:
    """The arguments of `Broker.listen`, validated as far as possible without binding."""

    def __init__(
        self,
        url: str,
        *,
        transport: Transport | None,
        limits: NetLimits | None,
        auth: object,
        tls: TLS | None,
        allow: Iterable[str] | None,
        insecure: bool,
        options: dict[str, object],
    ) -> None:
        self.endpoint: Endpoint = parse_url(url)
        if transport is None:
            transport = find_transport(self.endpoint.transport)
        self.transport = check_transport(transport, "transport=")
        if limits is not None and not isinstance(limits, NetLimits):
            raise invalid_value(
                "limits",
                limits,
                "a NetLimits object",
                "for example, limits=embedq.net.NetLimits(connections=100)",
            )
        if auth is not None and not self.transport.has_login:
            raise InvalidOption(
                f"{url}: the {self.transport.name} protocol does not support authentication",
                hint="use TLS client certificates instead of auth",
                argument="auth",
            )
        self.limits = limits or NET_LIMITS
        self.auth = authenticator(auth)
        if tls is not None and not isinstance(tls, TLS):
            raise invalid_value(
                "tls",
                tls,
                "a TLS object",
                'for example, tls=embedq.net.TLS("cert.pem", "key.pem")',
            )
        self.tls = tls
        self.allow = None if allow is None else AllowList(allow)
        check_flag(insecure, "insecure")
        if not insecure:
            self._check_secure(url)
        for name in options:
            if name in self.endpoint.options:
                text = f"option {name} is given both in the URL and as an argument"
                raise InvalidOption(text, argument=name)
        self.options: dict[str, object] = {**self.endpoint.options, **options}
        self.url = url

    def _check_secure(self, url: str) -> None:
        """Raise InsecureListener if other machines could connect without authentication."""
        endpoint = self.endpoint
        if endpoint.path is not None or is_loopback(endpoint.host):
            return
        if self.auth is None and (self.tls is None or not self.tls.requires_client_cert):
            raise InsecureListener(
                f"{url} is reachable from other machines but has no authentication"
            )


class ListenerService(ServiceFactory):
    """A background service that runs all listeners of one broker."""

    def __init__(self, holder: BackendHolder) -> None:
        self._holder = holder
        self._runner: ConsumerManager | None = None
        self._grace_s = GRACE_S
        #: Held while listeners are bound, so that `close` finds all of them.
        self.lock = LazyRLock()
        self._network: Network | None = None
        self._closing = False
        self._listeners: list[BrokerListener] = []
        on_fork(self)

    def forked_in_child(self) -> None:
        """Forget the bound listeners, which keep running in the parent."""
        immortalise(self._network)
        self._network = self._runner = None
        for listener in self._listeners:
            listener.inner = None

    def add(self, listener: BrokerListener) -> None:
        """Add a listener, and bind it immediately if the service is running."""
        with self.lock.get():
            self._listeners.append(listener)
            if self._network is not None and not self._closing:
                try:
                    listener.begin(self._network)
                except BaseException:
                    self._listeners.remove(listener)
                    raise

    def stats(self) -> list[ListenerStats]:
        """Return the statistics of the bound listeners."""
        return [inner.stats for each in list(self._listeners) if (inner := each.inner) is not None]

    def set_grace(self, grace_s: float | None) -> None:
        """Set the shutdown grace period for clients. None selects the default."""
        self._grace_s = GRACE_S if grace_s is None else grace_s

    def create_service(self, backend: Backend) -> Self:
        """Remember the backend of the next `start`."""
        self._backend = backend
        return self

    def start(self) -> None:
        """Bind all listeners. If one fails, close the others and raise its error."""
        with self.lock.get():
            try:
                runner = self._runner = self._holder.runner
                self._network = Network(self._backend, runner.share_loop() if runner else None)
                self._closing = False
                for listener in self._listeners:
                    listener.begin(self._network)
            except BaseException:
                self.close()
                raise

    def stop(self) -> None:
        """Stop accepting connections and start draining clients, without waiting."""
        if (network := self._network) is not None:
            network.discards_puts = self._holder.location.is_memory
        bound = [inner for each in self._listeners if (inner := each.inner) is not None]
        for inner in bound:
            inner.begin_drain(self._grace_s)
        if not bound:
            self.close()

    def close(self) -> None:
        """Wait until all clients have disconnected and their work is settled. Idempotent."""
        with self.lock.get():
            network, self._closing = self._network, True
        if network is not None:
            for listener in self._listeners:
                listener.end(self._grace_s)
            network.stop()
            self._network = None
        if (runner := self._runner) is not None:
            runner.stop_loop()
            self._runner = None

    def end_grace_period(self) -> None:
        """End the grace period and disconnect the remaining clients."""
        for listener in self._listeners:
            if listener.inner is not None:
                listener.inner.end_grace_period()


class BrokerListener:
    """A network listener, returned by `Broker.listen`.

    Attributes:
        cut: The number of clients that were forcibly disconnected at the last shutdown.
    """

    def __init__(self, config: ListenerConfig) -> None:
        self._config = config
        self.inner: Listener | None = None
        self.cut = 0

    def begin(self, network: Network) -> None:
        """Bind the listener. The broker calls this when it starts."""
        config = self._config
        site = Site(
            network,
            config.transport,
            config.endpoint,
            Options(config.options),
            config.limits,
            auth=config.auth,
            tls=config.tls,
            allow=config.allow,
        )
        listener = Listener(network, site)
        try:
            listener.bind()
        except InvalidOption as error:  # raised long after listen(), so identify the listener
            error.args = (f"{config.url}: {error.message}",)
            raise
        self.inner = listener

    def end(self, grace_s: float) -> None:
        """Drain and unbind the listener. The broker calls this when it stops."""
        inner = self.inner
        if inner is not None:
            inner.close(grace_s)
            self.inner, self.cut = None, inner.cut

    def _running(self) -> Listener:
        if self.inner is None:
            raise not_listening(self._config.url)
        return self.inner

    @property
    def address(self) -> tuple[str, int] | Any:  # noqa: ANN401  # not str, so TCP needs no check
        """The bound (host, port) or Unix socket path. Raises NotRunning if not bound."""
        return self._running().address

    @property
    def url(self) -> str:
        """The listener URL. After binding, it contains the actual port instead of 0."""
        return self._config.url if self.inner is None else self.inner.url

    @property
    def protocol(self) -> str:
        """The protocol name."""
        return self._config.transport.name

    @property
    def stats(self) -> ListenerStats:
        """Connection and traffic statistics. Raises NotRunning if not bound."""
        return self._running().stats

    def reload(self) -> None:
        """Reload the TLS certificates for new connections.

        Raises:
            InvalidOption: The files are invalid. The previous certificates stay in use.
        """
        self._running().reload()

    def check_timeouts(self) -> None:
        """Check connection timeouts now, instead of at the next check (twice per second)."""
        self._running().check_timeouts()

    def close(self, grace: float = GRACE_S) -> None:
        """Stop accepting connections and disconnect the clients.

        Args:
            grace: Seconds that clients may take to finish before they are disconnected.
        """
        if self.inner is not None:
            self.inner.close(grace)

    def __repr__(self) -> str:
        return f"<Listener {self.url}>"
