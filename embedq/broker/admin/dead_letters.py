"""RPC methods for dead letters."""

from __future__ import annotations

from embedq.broker.core import Progress
from embedq.broker.dead_letters import (
    DeadLetterFilter,
    purge_dead_letters,
    redrive_dead_letters,
    redrive_edited,
)
from embedq.broker.monitoring.stats import (
    ensure_exact_counts,
)
from embedq.broker.producer_admin.base import AdminBase, non_idempotent
from embedq.broker.settlement import imported
from embedq.storage.rows import DeadRow


class DeadLetterAdmin(AdminBase):
    """Imports, reads, redrives and purges dead letters."""

    def import_dead_letters(self, queue: str, letters: list[imported.ImportedLetter]) -> int:
        """Store the dead letters whose dedup key is new, and return their number."""
        return imported.import_dead_letters(self._engine, self._queue(queue), letters)

    def import_jobs(self, families: list[imported.Family]) -> list[list[bool]]:
        """Store started jobs with their journals, and return whether each one was new."""
        return imported.import_jobs(self._engine, families)

    def dead_count(self, queue: str) -> int:
        """Return the number of dead letters in a queue."""
        ensure_exact_counts(self._engine)
        return self._queue(queue).dead

    def dead_rows(self, queue: int, after: int, limit: int) -> list[DeadRow]:
        """Return dead letters with ids above `after`, oldest first. `queue` is a queue id."""
        return self._engine.store.dead(queue, after, limit)

    def dead_letter(self, seq: int, group: int) -> DeadRow | None:
        """Return the dead letter of a message, or None. `group` is a group id."""
        return self._engine.store.dead_letter(seq, group)

    @non_idempotent
    def redrive(
        self, queue: str, selection: DeadLetterFilter, by: str, progress: Progress | None = None
    ) -> list[int]:
        """Redrive dead letters and return the new seqs. See `DeadLetters.redrive`."""
        return redrive_dead_letters(self._engine, self._queue(queue), selection, by, progress)

    @non_idempotent
    def redrive_edited(
        self, queue: str, message_id: str, group: str | None, body: bytes, by: str
    ) -> int:
        """Redrive one dead letter with a new body and return the new seq."""
        return redrive_edited(self._engine, self._queue(queue), message_id, group, body, by)

    @non_idempotent
    def purge_dead(
        self, queue: str, selection: DeadLetterFilter, progress: Progress | None = None
    ) -> int:
        """Delete dead letters and return their number. See `DeadLetters.purge`."""
        return purge_dead_letters(self._engine, self._queue(queue), selection, progress)
