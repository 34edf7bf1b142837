"""Describe the host of a database file or of a PostgreSQL store."""

from __future__ import annotations

from embedq.storage.disk.lockfile import Owner, owner_of
from embedq.support.database_url import is_postgres_url


def find_owner(path: str) -> tuple[Owner | None, str]:
    """Like `owner_of`, but also return the host's machine, which is empty for a file."""
    if not is_postgres_url(path):
        return owner_of(path), ""
    from embedq.storage.postgres.election import find_host  # noqa: PLC0415  # lazy import

    host = find_host(path)
    if host is None:
        return None, ""
    owner = Owner(
        alive=True,
        pid=host.pid,
        started_ms=None,
        epoch=host.epoch,
        version="",
        clean=False,
        same_boot=None,
    )
    return owner, host.machine or "an unknown machine"
