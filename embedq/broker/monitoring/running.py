"""The messages that each process is handling, read on request from the host's leases."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Final

import msgspec

from embedq.broker.core import Core
from embedq.broker.monitoring.processes import ClientSession, ProcessInfo
from embedq.storage.read.jobs import JOB_GROUP, JOB_NAME

#: How many running messages are listed per process.
LISTED_MAX: Final = 100

_OPEN: Final = """
SELECT d.seq,d.grp,d.attempt,d.started,d.session,ifnull(s.name,'')
FROM json_each(?) j CROSS JOIN delivery d
  ON d.seq=json_extract(j.value,'$[0]') AND d.grp=json_extract(j.value,'$[1]')
LEFT JOIN session s ON s.id=d.session WHERE d.ended IS NULL ORDER BY d.started,d.seq
"""
_NAMES: Final = f"""
SELECT q.name,CASE WHEN q.is_job AND g.name='{JOB_GROUP}' THEN {JOB_NAME} END
FROM msg m CROSS JOIN queue q ON q.id=m.queue CROSS JOIN consumer_group g WHERE m.seq=? AND g.id=?
"""  # noqa: S608  # only constants are interpolated


class RunningRecord(msgspec.Struct, frozen=True):
    """A message whose handler is running. `job` is None unless the message is a job."""

    seq: int
    queue: str
    job: str | None
    attempt: int
    started: int
    worker: str
    pid: int


class ProcessActivity(msgspec.Struct):
    """A process, the number of its running messages, and those that have run longest.

    `listed` is None if the host is too old to report them.
    """

    process: ProcessInfo
    running: int = 0
    listed: list[RunningRecord] | None = None


def process_activity(engine: Core) -> list[ProcessActivity]:
    """Implement `Admin.process_activity`."""
    registry = engine.process_registry
    processes, running = registry.processes(), _running(engine)
    clients = {each.id: each for each in registry.client_sessions()}

    def read(db: sqlite3.Connection) -> list[ProcessActivity]:
        found = [ProcessActivity(each, 0, []) for each in processes]
        by_session: dict[int, ProcessActivity] = {}
        for seq, group, attempt, started, session, name in db.execute(
            _OPEN, (running,)
        ).fetchall():
            if session == engine.listener_session:
                continue
            is_own = session == engine.session or name == f"host-{os.getpid()}"
            pid = clients[session].pid if session in clients else os.getpid() if is_own else 0
            if session not in by_session:
                owner = _owner(found[: len(processes)], clients, session, pid)
                if owner is None:
                    found.append(owner := ProcessActivity(_unreported(name, pid), 0, []))
                by_session[session] = owner
            activity = by_session[session]
            activity.running += 1
            if activity.listed is not None and activity.running <= LISTED_MAX:
                queue, job = db.execute(_NAMES, (seq, group)).fetchone() or ("", None)
                activity.listed.append(RunningRecord(seq, queue, job, attempt, started, name, pid))
        return found

    return engine.reader.read(read)


def _running(engine: Core) -> str:
    """Return, as JSON, the seq and group of each lease whose handler has started and not ended."""
    found: list[tuple[int, int]] = []
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        for group in engine.groups():
            for source, same in groupby(group.leases.values(), lambda each: each.prefetched_by):
                leases = list(same)
                states = [None] * len(leases) if source is None else source.finished(leases)
                pairs = zip(leases, states, strict=True)
                found += [(lease.seq, group.id) for lease, state in pairs if state is None]
    return msgspec.json.encode(found).decode()


def _owner(
    reported: Sequence[ProcessActivity],
    clients: Mapping[int, ClientSession],
    session: int,
    pid: int,
) -> ProcessActivity | None:
    """Return the process that has a session, or that supervises the worker process with it."""
    supervisor = clients[session].supervisor if session in clients else None
    sessions = {session, *(each.id for each in clients.values() if each.token == supervisor)}
    # Containers and machines can have the same pids, so those are compared only as a last resort.
    by_session = (each for each in reported if each.process.session in sessions)
    by_pid = (
        each for each in reported if not each.process.session and _has_pid(each.process, pid)
    )
    return next(by_session, None) or next(by_pid, None)


def _has_pid(process: ProcessInfo, pid: int) -> bool:
    return pid == process.pid or any(pid in each.pids for each in process.consumers)


def _unreported(name: str, pid: int) -> ProcessInfo:
    """Describe a process that calls `get`, or that has not reported since a failover."""
    return ProcessInfo(pid=pid, hostname="", program=name, version="", started_ms=0)
