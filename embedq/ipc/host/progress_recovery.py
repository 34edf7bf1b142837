"""Startup recovery from the progress tables of a crashed host and of exited clients."""

from __future__ import annotations

import logging
import operator
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from embedq.broker.claims.leases import is_unique_counter
from embedq.broker.claims.refill import rebuild_index
from embedq.broker.core import ExclusiveOpsTask
from embedq.broker.dispositions import AckWithResult
from embedq.broker.engine import Engine
from embedq.broker.recovery.crash_reports import describe_crash
from embedq.broker.recovery.interruptions import Interruption, by_host
from embedq.broker.recovery.lease_recovery import left_open
from embedq.broker.redaction.redaction import Redact, encode_error
from embedq.broker.settlement.acks import save_results_op
from embedq.broker.state import NO_TIMES, GroupState, Times
from embedq.envelope.lifecycle import Outcome
from embedq.errors import EmbedqError
from embedq.ipc import runtime_dir
from embedq.ipc.progress.table import (
    OUTCOMES_SUFFIX,
    Progress,
    decode_words,
    is_alive,
    read_slots,
    saved_results,
)
from embedq.ipc.progress.times import read_times
from embedq.ipc.progress.tracker import HOST_TOKEN_PREFIX
from embedq.message import ErrorInfo
from embedq.storage.ops import Ack, Fail, Op, Release
from embedq.storage.ops.prefetch import SetStarted
from embedq.storage.read.open_deliveries import resumable_sessions
from embedq.storage.rows import CrashReport, DeliveryRow
from embedq.storage.writer import Task

_log = logging.getLogger("embedq.ipc")

_OUTCOME_LOST: Final = ErrorInfo.capped(
    "OutcomeLost", "the attempt ended, but its result or error was lost in a crash"
)
#: A network client cannot have crashed the process that sent it a message.
_RUNNING: Final = {Progress.STARTED: Outcome.CRASHED, Progress.LISTENER: Outcome.TIMED_OUT}

#: Receives a step of the recovery that emits events, and calls it once the listeners are attached.
Postpone = Callable[[Callable[[], None]], object]


def recover_progress(
    engine: Engine,
    redact: Redact | None = None,
    *,
    strict: bool = False,
    postpone: Postpone = operator.call,
) -> None:
    """Settle the open deliveries of exited processes. Call before the first claim.

    Unstarted deliveries are released, finished ones are settled, and running ones become failed
    attempts. Doing this at startup preserves the delivery order, and does not depend on whether
    this host ever consumes from those queues. `redact` is applied to crash reports. Errors are
    logged, or raised if `strict` is true.
    """
    if engine.path == ":memory:":
        return
    try:
        _adopt_timed_out_calls(engine, postpone)
        _recover_sessions(engine, redact)
    except (OSError, EmbedqError) as error:
        if strict:
            raise
        # The IPC server and maintenance try again.
        _log.warning("cannot recover the open deliveries of %s: %s", engine.path, error)


def outcome_files(database: str) -> list[Path]:
    """Return the files with the outcomes of timed-out calls. See `timed_out_leases`."""
    folders = runtime_dir.progress_dirs(database)
    return sorted(path for folder in folders for path in folder.glob(f"*{OUTCOMES_SUFFIX}"))


def _adopt_timed_out_calls(engine: Engine, postpone: Postpone) -> None:
    for path in outcome_files(engine.path):
        from embedq.ipc.host import timed_out_leases  # noqa: PLC0415  # rarely needed

        postpone(timed_out_leases.adopt(engine, path))


def _recover_sessions(engine: Engine, redact: Redact | None) -> None:
    folders = runtime_dir.progress_dirs(engine.path)
    sessions = _previous_sessions(engine)
    hosts = {id_ for token, id_ in sessions.items() if token.startswith(HOST_TOKEN_PREFIX)}
    results: dict[int, AckWithResult] = {}
    times: dict[int, Times] = {}
    progress = {}
    for token, session in sessions.items():
        path = runtime_dir.progress_path(folders, token)
        if is_alive(path):
            continue
        words = read_slots(path)
        if words:
            progress[session] = decode_words(words)
            results |= saved_results(path, words)
            times |= read_times(path)
    if times:
        _store_starts(engine, times)
    if not progress and engine.store.clean:
        return
    rows = left_open(engine)
    if progress:
        tracked = [row for row in rows if row.session in progress]
        engine.writer.run(_RecoverProgress(engine, tracked, progress, results, times, hosts))
    if rows:
        _record_interruptions(engine, rows, progress, hosts, redact)


def _previous_sessions(engine: Engine) -> dict[bytes, int]:
    """Return the ids of the earlier sessions whose progress tables are up to date, by token."""
    tokens = runtime_dir.previous_sessions(engine.path)
    if not tokens:
        return {}
    sessions = engine.store.find_sessions(tokens)
    if engine.recovered_leases is None or engine.store.is_local:
        return sessions
    # A client does not update its table while the host is on another machine.
    remote = engine.recovered_leases.awaited
    return {token: id_ for token, id_ in sessions.items() if id_ not in remote}


def _store_starts(engine: Engine, times: Mapping[int, Times]) -> None:
    """Store when the handlers of open deliveries started. `times` is keyed by lease counter."""
    now = engine.now_ms()
    ops = [
        SetStarted(row.group, row.seq, row.attempt, min(times[row.counter][0], now))
        for row in left_open(engine)
        if row.counter in times and is_unique_counter(row.counter)
    ]
    if ops:
        engine.writer.run(ExclusiveOpsTask(ops))


def _record_interruptions(
    engine: Engine,
    rows: Sequence[DeliveryRow],
    progress: Mapping[int, Mapping[int, Progress]],
    hosts: set[int],
    redact: Redact | None,
) -> None:
    """Record the running deliveries of the previous host and of the clients in `progress`."""
    tokens = engine.reader.read(resumable_sessions, {row.session or 0 for row in rows})
    client_died = describe_crash(CrashReport(), "worker")
    found = []
    started: dict[int, list[int]] = {}
    for row in rows:
        session = row.session or 0
        if session in progress and session not in hosts:
            state = progress[session].get(row.counter)
            if state in _RUNNING and is_unique_counter(row.counter):
                found.append(Interruption(row, _RUNNING[state], client_died))
                started.setdefault(session, []).append(row.seq)
        elif session in progress or session not in tokens or session == engine.listener_session:
            found.append(by_host(engine, row))
    engine.maintenance.interruptions.record(found, redact)
    if engine.recovered_leases is not None:
        engine.recovered_leases.interrupted = started


@dataclass(eq=False, repr=False)
class _RecoverProgress(Task):
    """Settle the open deliveries of exited sessions that were not running."""

    exclusive = True

    _engine: Engine
    _open: Sequence[DeliveryRow]
    _progress: Mapping[int, Mapping[int, Progress]]
    _results: Mapping[int, AckWithResult]
    _times: Mapping[int, Times]
    _hosts: set[int]

    def __post_init__(self) -> None:
        super().__init__(64)

    def prepare(self) -> Sequence[Op]:
        now = self._engine.now_ms()
        groups = {group.id: group for group in self._engine.groups()}
        self._rows: list[tuple[GroupState, DeliveryRow]] = []
        self._acks: dict[GroupState, Ack] = {}
        self._released: Counter[int] = Counter()
        ops: list[Op] = []
        for row in self._open:
            group, session = groups.get(row.group), row.session or 0
            if group is None or not is_unique_counter(row.counter):
                continue
            progress = self._progress[session].get(row.counter)
            if (ack := self._results.get(row.counter)) is not None:
                ops.append(save_results_op([(row.seq, row.attempt, ack)], now, row.session))
                progress = Progress.DONE
            times = self._times.get(row.counter, NO_TIMES)
            if progress is None:
                ops.append(Release(group.id, [(row.seq, row.attempt)]))
                self._released[session] += 1
            elif progress is Progress.DONE:
                self._acks.setdefault(group, Ack(group.id, now, [])).add(row.seq, times)
            elif progress is Progress.FAILED:
                error = encode_error(_OUTCOME_LOST, None)
                ended = min(times[1] or now, now)
                ops.append(Fail(group.id, row.seq, row.attempt, ended, Outcome.FAILED, now, error))
            else:
                continue  # see `_record_interruptions`
            self._rows.append((group, row))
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
