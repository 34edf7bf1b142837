"""The zbus 1.0 transport: queues, channels and RPC over HTTP/1.1 and WebSocket."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from typing import Final

from embedq.errors import TransportNotFound
from embedq.net import Connection, Session, Site
from embedq.support.extras import install_hint
from embedq_transports.zbus.stored_bounds import remove_default_bounds

#: Dependencies from the `zbus` extra.
_NEEDED: Final = ("httptools", "websockets")


class ZbusTransport:
    """The zbus transport. docs/protocols/zbus.md lists its listener options."""

    name: Final = "zbus"
    default_port: Final = 15555
    has_login: Final = True

    def open(self, site: Site) -> Callable[[Connection], Session]:
        """Return a session factory. Raises InvalidOption or TransportNotFound."""
        missing = [name for name in _NEEDED if find_spec(name) is None]
        if missing:
            are = "is" if len(missing) == 1 else "are"
            raise TransportNotFound(
                f"zbus needs {' and '.join(missing)}, which {are} not installed",
                hint=install_hint(missing),
            )
        # Imported lazily: httptools and websockets take longer to import than embedq.
        from embedq_transports.zbus.options import parse_config  # noqa: PLC0415
        from embedq_transports.zbus.registry import Registry  # noqa: PLC0415
        from embedq_transports.zbus.session import ZbusSession  # noqa: PLC0415

        config, registry = parse_config(site.options, site), site.share(Registry)
        if config.memory is None:
            migrate = partial(remove_default_bounds, site.broker.admin)
            site.before_accept(partial(site.broker.call, migrate))
        registry.metadata.load(site)
        return lambda connection: ZbusSession(connection, config, registry)


ZBUS: Final = ZbusTransport()
