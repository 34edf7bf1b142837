"""TEMP-ALIAS."""

from embedq.net.config import Options
