"""Read-only access that does not report the deliveries of exited processes as running.

A host records interrupted attempts when it opens the database. Until then they are still open in
the file, so the status queries read temporary views in place of the delivery and job tables.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Concatenate, ParamSpec, TypeVar

from embedq.access.location import locate
from embedq.clock import Clock
from embedq.errors import EmbedqError
from embedq.ipc import runtime_dir
from embedq.storage.disk.lockfile import owner_of
from embedq.storage.read.interrupted import (
    SavedResult,
    SessionProgress,
    Started,
    close_interrupted,
)
from embedq.storage.read.readonly import ReadOnlyStore
from embedq.storage.read.standalone import StandaloneReader

P = ParamSpec("P")
T = TypeVar("T")


def open_reader(path: str, clock: Clock | None = None) -> StandaloneReader:
    """Return the reader of a file or a PostgreSQL URL. Raises InvalidOption if it is missing."""
    location = locate(path)
    if not location.is_postgres:
        return StatusReader(path, clock)
    from embedq.storage.postgres.readonly import PostgresReader  # noqa: PLC0415  # lazy import

    return PostgresReader(path, clock, partial(_running_sessions, location.public_path()))


def _running_sessions(url: str) -> list[bytes]:
    tokens = runtime_dir.previous_sessions(url)
    return [token for token in tokens if _read_progress(url, token) == "running"]


class StatusReader(ReadOnlyStore):
    """A `ReadOnlyStore` that checks the holders of open deliveries if no host is running."""

    def read_status(
        self, query: Callable[Concatenate[Any, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Like `read`, but without the open deliveries that no running process holds.

        Those that have succeeded appear as acknowledged, with the results of jobs. The others
        appear as crashed attempts if they have started, and are otherwise omitted.
        """

        def run(db: Any) -> T:  # noqa: ANN401  # only storage imports sqlite3
            # The snapshot has begun, so it has no deliveries of a host that starts later.
            if not self._has_host():
                progress = partial(_read_progress, self.path, now_ms=self.now_ms())
                db = close_interrupted(db, progress, self._sessions)
            return query(db, *args, **kwargs)

        return self.read(run)

    def _sessions(self) -> set[bytes]:
        with suppress(OSError, EmbedqError):
            return runtime_dir.previous_sessions(self.path)
        return set()

    def _has_host(self) -> bool:
        try:
            owner = owner_of(self.path)
        except EmbedqError:
            return True  # unknown, so report what is stored
        return owner is not None and owner.alive


def _read_progress(path: str, token: bytes, now_ms: int = 0) -> SessionProgress:
    """Read the progress table of a session. A session without one has no local process."""
    from embedq.ipc.progress import table  # noqa: PLC0415  # needed only after a crash

    try:
        file = runtime_dir.progress_path(runtime_dir.progress_dirs(path), token)
        if table.is_alive(file):
            return "running"
        words = table.read_slots(file)
        results = table.saved_results(file, words)
    except (OSError, EmbedqError):
        return "running"  # unknown, so report what is stored
    if not words:
        return "interrupted"
    found: dict[int, Started] = {
        counter: "acked" if progress is table.DONE else "interrupted"
        for counter, progress in table.decode_words(words).items()
    }
    for counter, ack in results.items():
        name, value, started, ttl_ms = ack.result
        finished = now_ms if ack.run_us is None else started + (ack.run_us + 500) // 1000
        found[counter] = SavedResult(name, value, started, min(finished, now_ms), now_ms + ttl_ms)
    return found
