"""SSPQ: one queue per listener, and one unconfirmed message per connection."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from embedq.net import Connection, Session, Site
from embedq_transports.sspq.session import SspqConfig, SspqSession
from embedq_transports.sspq.wire import ENDLESS, WireLimits


class SspqTransport:
    """The SSPQ transport. Its options are described in docs/protocols/sspq.md."""

    name: Final = "sspq"
    default_port: Final = 8888
    has_login: Final = False

    def open(self, site: Site) -> Callable[[Connection], Session]:
        """Return the session factory. Raises InvalidOption."""
        options = site.options
        queue = options.required("queue", "the queue to serve; SSPQ clients cannot name one")
        forced = options.number("retries", -1, 0, ENDLESS)
        config = SspqConfig(
            queue=queue,
            limits=WireLimits(site.limits.message_bytes),
            retries=None if forced < 0 else forced,
            dead=options.flag("dead", default=True),
            hold_s=options.seconds("hold", 0.0),
        )

        site.before_accept(partial(site.broker.declare, queue))
        return lambda connection: SspqSession(connection, config)


SSPQ: Final = SspqTransport()
