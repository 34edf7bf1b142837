"""The implementation of `Broker.backup`."""

from __future__ import annotations

import os

from embedq.app.options import check_flag
from embedq.errors import InvalidOption, invalid_value
from embedq.node.backend import BackendHolder
from embedq.node.host import Host
from embedq.storage.backup import BackupReport
from embedq.storage.read.readonly import ReadOnlyStore
from embedq.support.database_url import parse_url


def backup(holder: BackendHolder, path: object, *, overwrite: bool) -> BackupReport:
    """Copy a broker's database. The caller never becomes the host."""
    target = os.fspath(path) if isinstance(path, os.PathLike) else path
    if not isinstance(target, str) or not target or "\0" in target:
        raise invalid_value("path", path, "a file path")
    check_flag(overwrite, "overwrite")
    holder.check_fork()
    if not holder.location.is_file:
        hint = "open the Broker with a file path, on the host's machine"
        if holder.location.is_postgres:
            hint = f"use `pg_dump --schema={parse_url(holder.path).schema}`"
        message = f"cannot back up {holder.path}: a backup needs a local database file"
        raise InvalidOption(message, hint=hint)
    node = holder.current
    source = node.backend if isinstance(node, Host) else ReadOnlyStore(holder.path, holder.clock)
    return source.backup(target, overwrite=overwrite)
