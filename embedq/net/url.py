"""TEMP-ALIAS."""

from embedq.net.config import Endpoint as Place, parse_url
