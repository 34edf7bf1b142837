"""TEMP-ALIAS."""

from embedq.net.auth import Authenticator, Credentials
from embedq.net.server import Transport
