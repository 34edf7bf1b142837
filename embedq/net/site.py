"""TEMP-ALIAS."""

from embedq.net.server import Site
