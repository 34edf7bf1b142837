"""TEMP-ALIAS."""

from embedq.net.discovery import check_transport, find_transport
