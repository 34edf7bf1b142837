"""The API for configuring listeners and writing transports.

See docs/listeners.md and docs/internals/transports.md.
"""

from embedq.broker.admin import Admin
from embedq.broker.dispositions import ACK, RELEASED, Ack, Disposition, Nack, Rejected, Released
from embedq.broker.monitoring.stats import QueueStats
from embedq.net.access import Access
from embedq.net.auth import ANYBODY, Authenticator, Credentials, Identity, TokenFile, UsersFile
from embedq.net.config import Options
from embedq.net.dispatch import Delivery, Subscription
from embedq.net.limits import NET_LIMITS, NetLimits
from embedq.net.server import Connection, Site, Transport
from embedq.net.session import Session
from embedq.net.timers import Timer
from embedq.net.tls import TLS
from embedq.telemetry.log_records import install_record_defaults as _install_record_defaults

__all__ = [
    "ACK",
    "ANYBODY",
    "NET_LIMITS",
    "RELEASED",
    "TLS",
    "Access",
    "Ack",
    "Admin",
    "Authenticator",
    "Connection",
    "Credentials",
    "Delivery",
    "Disposition",
    "Identity",
    "Nack",
    "NetLimits",
    "Options",
    "QueueStats",
    "Rejected",
    "Released",
    "Session",
    "Site",
    "Subscription",
    "Timer",
    "TokenFile",
    "Transport",
    "UsersFile",
]

_install_record_defaults()
