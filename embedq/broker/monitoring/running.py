"""The messages that each process is handling, read on request from the host's leases."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from itertools import groupby

import msgspec

from embedq.broker.core import Core
from embedq.broker.monitoring.processes import LISTED_MAX, ClientSession, ProcessInfo, unreported
from embedq.storage.read.running import OpenDelivery, cancelled_calls, names_of, open_deliveries


class RunningRecord(msgspec.Struct, frozen=True):
    """A message whose handler is running. `job` is None unless the message is a job."""

    seq: int
    queue: str
    job: str | None
    attempt: int
    started: int
    worker: str
    pid: int
    #: The job was cancelled by force, but its function has not returned.
    cancelled: bool = False


class ProcessActivity(msgspec.Struct):
    """A process, the number of its running messages, and those that have run longest.

    `stuck` has the abandoned calls that have not returned, which do not count as running.
    """

    process: ProcessInfo
    running: int = 0
    listed: list[RunningRecord] = []
    stuck: list[RunningRecord] = []


def process_activity(engine: Core) -> list[ProcessActivity]:
    """Implement `Admin.process_activity`."""
    registry = engine.process_registry
    found = [ProcessActivity(each) for each in registry.processes()]
    reported, clients = found.copy(), {each.id: each for each in registry.client_sessions()}
    owners: dict[int, ProcessActivity] = {}
    listed: list[tuple[OpenDelivery, int]] = []
    for row in engine.reader.read(open_deliveries, _running(engine, reported)):
        if (session := row.session) == engine.listener_session:
            continue
        is_own = session == engine.session or row.worker == f"host-{os.getpid()}"
        pid = clients[session].pid if session in clients else os.getpid() if is_own else 0
        if session not in owners:
            if (owner := _owner(reported, clients, session, pid)) is None:
                found.append(owner := ProcessActivity(unreported(row.worker, pid)))
            owners[session] = owner
        owners[session].running += 1
        if owners[session].running <= LISTED_MAX:
            listed.append((row, pid))
    names = engine.reader.read(names_of, [row for row, _ in listed])
    for (row, pid), name in zip(listed, names, strict=True):
        if name is None:  # it has finished in the meantime
            owners[row.session].running -= 1
        else:
            owners[row.session].listed.append(
                RunningRecord(row.seq, *name, row.attempt, row.started, row.worker, pid)
            )
    for activity in reported:
        _add_cancelled(engine, activity)
        client = clients.get(activity.process.session)
        worker = f"host-{os.getpid()}" if client is None else client.name
        activity.stuck = _stuck_records(activity.process, worker)
    return found


def _add_cancelled(engine: Core, activity: ProcessActivity) -> None:
    """Add the jobs that have no lease but still occupy a worker, as of the latest report."""
    pids = dict(call for each in activity.process.consumers for call in each.calls)
    rows = engine.reader.read(cancelled_calls, list(pids))
    cancelled = [RunningRecord(*row, pids[row[0]], cancelled=True) for row in rows]
    activity.running += len(cancelled)
    records = sorted([*activity.listed, *cancelled], key=lambda each: each.started)
    activity.listed = records[:LISTED_MAX]


def _stuck_records(process: ProcessInfo, worker: str) -> list[RunningRecord]:
    records = [
        RunningRecord(
            call.seq, each.queue, call.job, call.attempt, call.started, worker, process.pid
        )
        for each in process.consumers
        for call in each.stuck_calls
    ]
    return sorted(records, key=lambda each: each.started)[:LISTED_MAX]


def _running(engine: Core, reported: Sequence[ProcessActivity]) -> list[tuple[int, int]]:
    """Return the seq and group of each lease whose handler is running and not listed as stuck."""
    consumers = [each for activity in reported for each in activity.process.consumers]
    stuck = {seq for each in consumers for call in each.stuck_calls for seq in call.kept}
    found: list[tuple[int, int]] = []
    engine.prefetched.refresh()
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        for group in engine.groups():
            for source, same in groupby(group.leases.values(), lambda each: each.prefetched_by):
                leases = [x for x in same if not (x.seq in stuck and x in group.timed_out)]
                states = [None] * len(leases) if source is None else source.finished(leases)
                pairs = zip(leases, states, strict=True)
                found += [(lease.seq, group.id) for lease, state in pairs if state is None]
    return found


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
