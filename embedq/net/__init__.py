"""The API for configuring listeners and writing transports.

See docs/listeners.md and docs/internals/transports.md.
"""

from embedq.broker.endings import DONE, RELEASED, Done, Ending, Failed, Rejected, Released
from embedq.net.access import Access
from embedq.net.auth import ANYBODY, Authenticator, Credentials, Identity, TokenFile, UsersFile
from embedq.net.config import Options
from embedq.net.dispatch import Delivery, Subscription
from embedq.net.limits import NET_LIMITS, NetLimits
from embedq.net.server import Connection, Session, Site, Transport
from embedq.net.timers import Timer
from embedq.net.tls import TLS

__all__ = [
    "ANYBODY",
    "DONE",
    "NET_LIMITS",
    "RELEASED",
    "TLS",
    "Access",
    "Authenticator",
    "Connection",
    "Credentials",
    "Delivery",
    "Done",
    "Ending",
    "Failed",
    "Identity",
    "NetLimits",
    "Options",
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
