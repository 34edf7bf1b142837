"""MMQP 0.1: the client sends a request, and the server responds or simply closes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from embedq.limits import KIB
from embedq.net import Connection, Session, Site
from embedq_transports.mmqp.config import read_queues
from embedq_transports.mmqp.protocol import MMQP_LIMITS
from embedq_transports.mmqp.session import QUIET_S, MmqpConfig, MmqpSession


class MmqpTransport:
    """The MMQP transport. Its options are described in docs/protocols/mmqp.md."""

    name: Final = "mmqp"
    default_port: Final = 8787
    has_login: Final = True

    def open(self, site: Site) -> Callable[[Connection], Session]:
        """Return the session factory. Raises InvalidOption for a bad option or config file."""
        site.end_confirms = True
        options, limits = site.options, site.limits
        path = options.text("config")
        queues = () if path is None else read_queues(path)
        config = MmqpConfig(
            limits=replace(
                MMQP_LIMITS,
                body_bytes=min(MMQP_LIMITS.body_bytes, limits.message_bytes),
                text_bytes=min(MMQP_LIMITS.text_bytes, limits.name_bytes),
                answer_bytes=options.number(
                    "answer_bytes", MMQP_LIMITS.answer_bytes, 1 * KIB, MMQP_LIMITS.answer_bytes
                ),
            ),
            create=options.flag("create", default=False),
            queues=frozenset(queues),
            quiet_s=options.seconds("quiet", QUIET_S),
        )
        for queue in queues:
            site.before_accept(partial(site.broker.declare, queue))
        return lambda connection: MmqpSession(connection, config)


MMQP: Final = MmqpTransport()
