"""TEMP-ALIAS."""

from tests.ipc.tcp import free_port, make_keys  # noqa: F401
