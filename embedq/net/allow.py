"""TEMP-ALIAS."""

from embedq.net.config import AllowList, is_loopback
