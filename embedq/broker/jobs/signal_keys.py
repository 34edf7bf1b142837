"""Store signals. One with a dedup key takes effect once, although `continue_as` frees its name."""

from __future__ import annotations

from contextlib import suppress
from hashlib import blake2b
from typing import Final

import msgspec

from embedq.broker.core import Core, StoreOnlyTask
from embedq.broker.jobs.suspension import check_signal
from embedq.broker.recovery.call_records import commit_once
from embedq.storage.ops import Op, SaveSignal, Transaction
from embedq.storage.ops.messages import DEDUP_FIND, DEDUP_SET
from embedq.storage.ops.workflows import SignalOutcome
from embedq.storage.read import jobs as job_queries
from embedq.storage.read.workflows import get_signal
from embedq.support.stored_result import plain_json

__all__ = ["SignalOutcome", "send_signal"]

#: Longer than the time for which the providers of webhooks commonly repeat an event.
_KEY_WINDOW_MS: Final = 30 * 86_400_000


class _SaveKeyedSignal(Op, msgspec.Struct):
    """Store a signal, with one dedup row for its key and one for its key and value."""

    signal: SaveSignal
    key: str
    queue: int
    expires: int
    outcome: SignalOutcome | None = None

    def execute(self, tx: Transaction) -> None:
        signal = self.signal
        job = job_queries.locate(tx.connection, signal.seq, signal.now)
        self.outcome = None if job is None else self._save(tx, job)

    def _save(self, tx: Transaction, job: job_queries.JobLocation) -> SignalOutcome:
        signal = self.signal
        stored = get_signal(tx.connection, job.seq, signal.name) if job.state == "failed" else None
        if self._is_known(tx, signal.value):
            # A late repeat must not undo a correction, nor be mistaken for one that has worked.
            is_outdated = stored and self._row_key(stored) != self._row_key(signal.value)
            if signal.replace and is_outdated:
                return SignalOutcome.KEY_REUSED
            return SignalOutcome.REPEATED
        # A failed job accepts a correction of the value that was sent with this key.
        if self._is_known(tx, b"") and not (stored and self._is_known(tx, stored)):
            return SignalOutcome.KEY_REUSED
        outcome = signal.save(tx, job)
        if outcome.is_stored:
            for value in (b"", signal.value):
                tx.execute(DEDUP_SET, (self.queue, self._row_key(value), job.seq, self.expires))
        return SignalOutcome.VALUE_PRESENT if outcome is SignalOutcome.REPEATED else outcome

    def _is_known(self, tx: Transaction, value: bytes) -> bool:
        arguments = (self.queue, self._row_key(value), self.signal.now)
        return tx.execute(DEDUP_FIND, arguments).fetchone() is not None

    def _row_key(self, value: bytes) -> str:
        value = plain_json(value)  # A repeat can come from another language.
        with suppress(ValueError, RecursionError):  # A repeat can have its members reordered.
            value = msgspec.json.encode(msgspec.json.decode(value), order="sorted")
        content = msgspec.json.encode([self.key, self.signal.name]) + value
        return blake2b(content, digest_size=16, person=b"signal").hexdigest()


def send_signal(
    engine: Core, seq: int, name: str, value: bytes, key: str | None, *, replace: bool
) -> SignalOutcome | None:
    """Implement `Admin.job_signal`."""
    check_signal(name, value, engine.limits)
    now, read = engine.now_ms(), engine.reader.read
    signal = SaveSignal(seq, name, value, now, replace)
    op: SaveSignal | _SaveKeyedSignal = signal
    if key is not None:
        job = read(job_queries.locate, seq, now)
        if job is None or (queue := engine.queues.get(job.queue)) is None:
            return None
        op = _SaveKeyedSignal(
            signal,
            f"{read(job_queries.first_seq, seq)} {key}",
            queue.id,
            now + max(_KEY_WINDOW_MS, queue.policy.dedup_window_ms),
        )
    outcome = commit_once(engine, StoreOnlyTask(op, len(value)), lambda: op.outcome)
    return None if outcome is None else SignalOutcome(outcome)
