"""The class that serves local clients on this platform, for tests that patch it."""

from embedq.ipc.host.router import RouterSocket
from embedq.ipc.host.unix_router import UnixRouter
from tests.platforms import WINDOWS

LocalRouter = RouterSocket if WINDOWS else UnixRouter
