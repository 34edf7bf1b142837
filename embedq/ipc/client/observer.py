"""A short connection to the current host, for a process that must not become the host."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Final

from embedq.errors import NoHost
from embedq.ipc.runtime_dir import find_host

if TYPE_CHECKING:
    from embedq.broker.backend import Backend

_TIMEOUT_S: Final = 3.0


@contextmanager
def observe_host(path: str) -> Iterator[Backend | None]:
    """Yield the host of a local file, or None if there is none. Raises NoHost if it is silent."""
    if find_host(path) is None:
        yield None
        return
    from embedq.ipc.client.engine import RemoteEngine  # noqa: PLC0415  # imports zmq

    name = f"observer-{os.getpid()}"
    with closing(RemoteEngine(path, name=name, host_timeout=_TIMEOUT_S)) as client:
        try:
            client.open(_TIMEOUT_S)
        except NoHost:
            if find_host(path) is not None:
                raise
            yield None
        else:
            yield client
