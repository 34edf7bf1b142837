"""Passes the password of a PostgreSQL URL to Spark's Python workers, without showing it to Spark.

The options hold the public URL, and `keys` names a private file with the complete one. Workers on
other machines do not have that file, so libpq uses PGPASSWORD or ~/.pgpass there.
"""

from __future__ import annotations

import atexit
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from embedq.errors import InvalidOption
from embedq.platform.files import open_descriptor
from embedq.platform.locks import lock_descriptor
from embedq.platform.retry import remove_file
from embedq.support.database_url import has_password, hide_password, is_postgres_url, with_password
from embedq.support.locks import new_lock

CREDENTIALS_HINT: Final = (
    "on the driver's machine, use the result of queue.spark_options() while its process runs; "
    "on a cluster, set PGPASSWORD for the driver and spark.executorEnv.PGPASSWORD for the "
    "executors, or create ~/.pgpass on every machine"
)
_LOCATIONS: Final = ("endpoint", "path")
_SUFFIX: Final = ".url"

_lock: Final = new_lock()
#: The files of this process, by its pid and the complete URL.
_files: dict[tuple[int, str], Path] = {}


def hide_passwords(options: Mapping[str, str]) -> dict[str, str]:
    """Return `options` with public URLs, and with `keys` if this process knows a password."""
    result = dict(options)
    for name, value in options.items():
        if name.lower() in _LOCATIONS and is_postgres_url(value):
            public = result[name] = hide_password(value, name)
            if with_password(public) != public:
                result["keys"] = str(_private_file(public))
    return result


def _private_file(public: str) -> Path:
    """Return a file with the complete URL, which exists until this process exits."""
    from embedq.ipc.runtime_dir import create_runtime_dir, resolve_runtime_dir  # noqa: PLC0415
    from embedq.storage.disk.files import translate_os_error  # noqa: PLC0415

    key = (os.getpid(), with_password(public))
    with _lock:
        if key not in _files or not _files[key].exists():
            folder = create_runtime_dir(resolve_runtime_dir(public))
            try:
                _files[key] = _create(folder, key[1])
            except OSError as error:
                raise translate_os_error(folder, "store the password for Spark", error) from None
            atexit.register(_remove, _files[key], os.getpid())
        return _files[key]


def _create(folder: Path, url: str) -> Path:
    """Write a file that stays locked, and remove those of processes that were killed."""
    for stale in folder.glob(f"*{_SUFFIX}"):
        with suppress(OSError), os.fdopen(open_descriptor(stale, os.O_RDONLY), "rb") as file:
            # An empty file may not be locked yet.
            if file.read(1) and lock_descriptor(file.fileno(), wait=False):
                remove_file(stale)
    path = folder / f"{os.urandom(8).hex()}{_SUFFIX}"
    descriptor = open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        lock_descriptor(descriptor, wait=True)
        os.write(descriptor, os.fsencode(url))
    except BaseException:
        os.close(descriptor)
        _remove(path, os.getpid())
        raise
    return path


def _remove(path: Path, pid: int) -> None:
    if os.getpid() == pid:
        with suppress(OSError):
            remove_file(path)


def load_password(keys: str | None) -> None:
    """Remember the password in the file that `keys` names, if this machine has that file."""
    if keys is not None and keys.endswith(_SUFFIX):
        with suppress(OSError), os.fdopen(open_descriptor(keys, os.O_RDONLY), "rb") as file:
            hide_password(os.fsdecode(file.read()), "keys")


def refuse_passwords(settings: Mapping[str, str]) -> None:
    """Raise InvalidOption if Spark was given a password. The names must be in lowercase."""
    for name in _LOCATIONS:
        if is_postgres_url(settings.get(name)) and has_password(settings[name], name):
            raise InvalidOption(
                f"the option `{name}` must be a URL without a password, because Spark shows "
                "options in its plans and logs",
                hint=CREDENTIALS_HINT,
                argument=name,
            )
