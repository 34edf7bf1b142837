"""TEMP-ALIAS."""

from tests.app.harness import Hosts as Hosts  # noqa: PLC0414
