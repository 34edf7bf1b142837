"""What the outboxes of one broker share: its backend, its time and the scope of its rows."""

from __future__ import annotations

import os
from pathlib import PurePath

from embedq.clock import SystemClock
from embedq.node.backend import BackendHolder
from embedq.node.runtime import django_test_directory
from embedq.node.settings import TEST_DIRECTORY


class Context:
    """A broker, as its outboxes see it."""

    def __init__(self, holder: BackendHolder) -> None:
        self.holder = holder
        self._memory_scope = f"memory-{os.urandom(8).hex()}"

    @property
    def scope(self) -> str:
        """The `scope` of this broker's rows. It is empty unless the broker is temporary.

        A test therefore neither takes the rows of a real broker nor leaves rows for it to run.
        """
        django_test_directory()
        if directory := os.environ.get(TEST_DIRECTORY):
            return PurePath(directory).name
        return self._memory_scope if self.holder.location.is_memory else ""

    @property
    def in_sandbox(self) -> bool:
        """Whether a sandbox is active, in which no relay runs in the background."""
        return not self.holder.runtime.requires_start

    def now_ms(self) -> int:
        """Return the broker's time without opening its database file."""
        holder = self.holder
        node = holder.node if self.in_sandbox else holder.current
        if node is not None:
            return node.backend.now_ms()
        return int((holder.clock or SystemClock()).time() * 1000)
