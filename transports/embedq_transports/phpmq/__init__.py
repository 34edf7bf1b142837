"""PHPMQ: named queues, a window of unacknowledged messages per connection, and acks by id."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from embedq.limits import LIMITS
from embedq.net import Connection, Options, Session, Site
from embedq_transports.phpmq.session import TTLS, PhpmqConfig, PhpmqSession
from embedq_transports.phpmq.wire import WIRE_LIMITS, Form

_SEPARATORS: Final = {"": b"", "lf": b"\n", "crlf": b"\r\n"}
#: The values of the `form` option: a package header width and a separator.
FORMS: Final = {
    f"{width}{separator and '-'}{separator}": Form(width, text)
    for width in (32, 35, 36)
    for separator, text in _SEPARATORS.items()
}


class PhpmqTransport:
    """The PHPMQ transport. Its options are described in docs/protocols/phpmq.md."""

    name: Final = "phpmq"
    default_port: Final = 9100
    has_login: Final = False

    def open(self, site: Site) -> Callable[[Connection], Session]:
        """Return the session factory. Raises InvalidOption."""
        config = read_config(site.options, site)
        return lambda connection: PhpmqSession(connection, config)


def read_config(options: Options, site: Site) -> PhpmqConfig:
    """Read the options of a listener. Raises InvalidOption."""
    form = options.choice("form", "auto", ["auto", *FORMS])
    attempts = options.number("attempts", -1, 0, LIMITS.attempts_max)
    return PhpmqConfig(
        limits=replace(
            WIRE_LIMITS,
            name_bytes=min(WIRE_LIMITS.name_bytes, site.limits.name_bytes),
            content_bytes=min(WIRE_LIMITS.content_bytes, site.limits.message_bytes),
        ),
        form=FORMS.get(form),
        group=options.text("group") or "default",
        attempts=None if attempts < 0 else attempts,
        receipts=options.flag("receipts", default=False),
        ttl=options.choice("ttl", "auto", TTLS),
        per_queue=options.choice("windows", "one", ("one", "per-queue")) == "per-queue",
        create=options.flag("create", default=True),
    )


PHPMQ: Final = PhpmqTransport()
