"""zbus listener options."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from embedq.limits import LIMITS
from embedq.net import Options, Site
from embedq_transports.zbus.codec.message import ZBUS_LIMITS, ZbusLimits
from embedq_transports.zbus.codec.origins import WILDCARD, OriginPolicy

_MAX_CAPACITY: Final = (1 << 48) - 1
#: Default timeout of an RPC call over HTTP, in seconds.
_CALL_TIMEOUT_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class ListenerConfig:
    """Parsed listener options.

    `memory` is the capacity of `memory` queues (None: unbounded). `constant` accepts signatures
    that cover only the API key. `monitor` serves queue descriptions instead of RPC calls.
    """

    limits: ZbusLimits
    memory: int | None
    call_timeout_s: float
    constant: bool
    origin_policy: OriginPolicy
    monitor: bool

    def cors_headers(self, origin: str) -> dict[str, str]:
        """Return the CORS response headers for an origin, if it is allowed."""
        if not origin or not self.origin_policy.cors & {WILDCARD, origin}:
            return {}
        return {
            "access-control-allow-origin": origin,
            "vary": "origin",
            "access-control-allow-credentials": "true",
        }


def parse_config(options: Options, site: Site) -> ListenerConfig:
    """Parse the listener options. Raises InvalidOption."""
    memory = options.number("memory", 0, 0, _MAX_CAPACITY)
    return ListenerConfig(
        limits=replace(
            ZBUS_LIMITS,
            body_bytes=min(LIMITS.body_bytes, site.limits.message_bytes),
            frame_bytes=site.limits.frame_bytes,
        ),
        memory=memory or None,
        call_timeout_s=options.seconds("call_timeout", _CALL_TIMEOUT_S),
        constant=options.flag("constant", default=False),
        origin_policy=_origin_policy(options, site),
        monitor=options.flag("monitor", default=False),
    )


def _origin_policy(options: Options, site: Site) -> OriginPolicy:
    hosts = _words((options.text("hosts") or "").lower())
    # DNS rebinding cannot bypass authentication or reach a Unix socket.
    any_host = (
        WILDCARD in hosts or site.endpoint.path is not None or (site.requires_auth and not hosts)
    )
    return OriginPolicy(
        origins=_words(options.text("origins") or ""),
        cors=_words(options.text("cors") or ""),
        hosts=None if any_host else hosts | {site.endpoint.host.lower()},
    )


def _words(text: str) -> frozenset[str]:
    return frozenset(word for word in text.replace(",", " ").split() if word)
