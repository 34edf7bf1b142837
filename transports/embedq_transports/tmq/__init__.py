"""The TMQ 1.0 transport for Twino clients: channels, queues and direct messages."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from embedq.net import Connection, Session, Site
from embedq_transports.tmq.callbacks import Reply as Reply
from embedq_transports.tmq.options import parse_config
from embedq_transports.tmq.registry import Registry
from embedq_transports.tmq.session import TmqSession


class TmqTransport:
    """The TMQ transport. docs/protocols/tmq.md lists its listener options."""

    name: Final = "tmq"
    default_port: Final = 48_050
    has_login: Final = True

    def open(self, site: Site) -> Callable[[Connection], Session]:
        """Return a session factory. Raises InvalidOption for a bad listener option."""
        registry = Registry(site, parse_config(site.options, site))
        return lambda connection: TmqSession(connection, registry)


TMQ: Final = TmqTransport()
