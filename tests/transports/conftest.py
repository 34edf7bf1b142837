"""Fixtures for the tests of all protocols."""

from tests.net.loop_errors import loop_errors  # noqa: F401
