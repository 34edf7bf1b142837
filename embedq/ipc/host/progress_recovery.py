"""Startup recovery from the progress tables of a crashed host and of exited clients."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final

from embedq.broker.acks import save_results_op
from embedq.broker.dispositions import AckWithResult
from embedq.broker.engine import Engine
from embedq.broker.leases import is_unique_counter
from embedq.broker.redaction import encode_error
from embedq.broker.refill import rebuild_index
from embedq.broker.state import GroupState
from embedq.errors import EmbedqError
from embedq.ipc import runtime_dir
from embedq.ipc.progress.table import Progress, decode_words, is_alive, read_slots, saved_results
from embedq.ipc.progress.tracker import HOST_TOKEN_PREFIX
from embedq.lifecycle import Outcome
from embedq.message import ErrorInfo
from embedq.storage.ops import Ack, Fail, Op, Release
from embedq.storage.read.open_deliveries import open_deliveries_of
from embedq.storage.rows import DeliveryRow
from embedq.storage.sqlite import SqliteStore
from embedq.storage.writer import Task

_log = logging.getLogger("embedq.ipc")

_OUTCOME_LOST: Final = ErrorInfo.capped(
    "OutcomeLost", "the attempt ended, but its result or error was lost in a crash"
)


def recover_progress(engine: Engine) -> None:
    """Commit what the progress tables of exited processes record. Call before the first claim.

    Unstarted deliveries are released and finished ones are settled. Running ones stay open, and
    count as crashed when their message is loaded. Doing this at startup preserves the delivery
    order, and does not depend on whether this host ever consumes from those queues.
    """
    store = engine.store
    if not isinstance(store, SqliteStore):
        return
    try:
        folders = runtime_dir.progress_dirs(engine.path)
        results: dict[int, AckWithResult] = {}
        progress = {}
        tokens = runtime_dir.previous_sessions(engine.path)
        sessions = store.find_sessions(tokens) if tokens else {}
        hosts = {id_ for token, id_ in sessions.items() if token.startswith(HOST_TOKEN_PREFIX)}
        for token, session in sessions.items():
            path = runtime_dir.progress_path(folders, token)
            if not is_alive(path) and (words := read_slots(path)):
                progress[session] = decode_words(words)
                results |= saved_results(path, words)
        if progress:
            engine.writer.run(_RecoverProgress(engine, store, progress, results, hosts))
    except (OSError, EmbedqError) as error:
        # The IPC server treats the sessions as crashed clients, and so tries again.
        _log.warning("cannot recover the prefetched messages of %s: %s", engine.path, error)


class _RecoverProgress(Task):
    """Settle the open deliveries of exited sessions that were not running."""

    __slots__ = (
        "_acks",
        "_engine",
        "_hosts",
        "_progress",
        "_released",
        "_results",
        "_rows",
        "_store",
    )

    exclusive = True  # `prepare` reads the open deliveries from the store

    def __init__(
        self,
        engine: Engine,
        store: SqliteStore,
        progress: Mapping[int, Mapping[int, Progress]],
        results: Mapping[int, AckWithResult],
        hosts: set[int],
    ) -> None:
        super().__init__(64)
        self._engine = engine
        self._store = store
        self._progress = progress
        self._results = results
        self._hosts = hosts

    def prepare(self) -> Sequence[Op]:
        now = self._engine.now_ms()
        groups = {group.id: group for group in self._engine.groups()}
        self._rows: list[tuple[GroupState, DeliveryRow]] = []
        self._acks: dict[GroupState, Ack] = {}
        self._released: Counter[int] = Counter()
        ops: list[Op] = []
        results: list[tuple[int, int, AckWithResult]] = []
        for row in self._store.read(lambda db: open_deliveries_of(db, self._progress)):
            group, session = groups.get(row.group), row.session or 0
            if group is None or not is_unique_counter(row.counter):
                continue
            progress = self._progress[session].get(row.counter)
            if (ack := self._results.get(row.counter)) is not None:
                results.append((row.seq, row.attempt, ack))
                progress = Progress.DONE
            if progress is None:
                ops.append(Release(group.id, [(row.seq, row.attempt)]))
                self._released[session] += 1
            elif progress is Progress.DONE:
                self._acks.setdefault(group, Ack(group.id, now, [])).seqs.append(row.seq)
            elif progress is Progress.FAILED:
                error = encode_error(_OUTCOME_LOST, None)
                ops.append(Fail(group.id, row.seq, row.attempt, now, Outcome.FAILED, now, error))
            elif session not in self._hosts:
                continue  # the IPC server records the client's crash
            self._rows.append((group, row))
        if results:
            ops.append(save_results_op(results, now))
        return [*ops, *self._acks.values()]

    def apply(self) -> None:
        recovered = self._engine.recovered_leases
        if recovered is not None:
            recovered.released.update(self._released)
            for session in self._hosts:  # their running deliveries count as a crash of the host
                recovered.sessions.pop(session, None)
        history = self._engine.history
        for group, row in self._rows:
            if (saved := self._results.get(row.counter)) is not None:
                history.record_successes(group.queue.id, [saved])
            elif self._progress[row.session or 0].get(row.counter) is Progress.FAILED:
                history.record_failure(group, row.seq)
            group.leases.pop(row.seq, None)  # maintenance may have loaded the message already
        for group, ack in self._acks.items():
            group.count_settled(len(ack.seqs), ack.removed)
        for group in {group for group, _ in self._rows}:
            rebuild_index(self._engine, group)
