"""Detection of a progress table that a local client lacked, or that was unreadable, at its Hello.

A client that has connected on a full disk creates its table once there is space. It writes the
host's epoch last, which shows that it is ready to record deliveries.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from embedq.broker.core import ExclusiveOpsTask
from embedq.broker.engine import Engine
from embedq.errors import EmbedqError
from embedq.ipc import protocol, runtime_dir
from embedq.ipc.host.recovery import SessionCleanup
from embedq.ipc.host.session import Session
from embedq.ipc.progress.table import read_words
from embedq.storage.ops.sessions import StopAwaiting

_CHECK_S: Final = 1.0


class TableSearch:
    """Looks for the table of a session until it is found, or until the connection ends."""

    def __init__(
        self, engine: Engine, cleanup: SessionCleanup, session: Session, hello: protocol.Hello
    ) -> None:
        self._engine = engine
        self._cleanup = cleanup
        self._session = session
        self._address = session.address
        #: The client uses the slots that an earlier host has assigned until these leases end.
        self._earlier = [session.find(each) for each in hello.held if each.mark >= 0]

    @property
    def _is_wanted(self) -> bool:
        session = self._session
        return session.address == self._address and not session.slots

    def schedule(self) -> None:
        """Check for the table after an interval."""
        asyncio.get_running_loop().call_later(_CHECK_S, self._check)

    def _check(self) -> None:
        if not self._is_wanted:
            return
        session = self._session
        if session.claimants and not any(each and each.lease.is_held for each in self._earlier):
            folders = self._cleanup.progress_dirs
            path = str(runtime_dir.progress_path(folders, session.token))
            with suppress(OSError):
                words = read_words(path)
                if words and words[0] == self._engine.store.epoch:
                    self._cleanup.spawn(self._adopt(path, len(words) - 1))
                    return
        self.schedule()

    async def _adopt(self, path: str, slots: int) -> None:
        session = self._session
        try:  # the next host ignores the table of an awaited session
            await self._engine.arun(ExclusiveOpsTask([StopAwaiting(session.id)]))
        except EmbedqError:
            self.schedule()
            return
        if self._is_wanted:
            session.table_path = path
            session.allocate_slots(slots)
