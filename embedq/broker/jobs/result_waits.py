"""Running jobs that wait for other jobs, and therefore must not block them.

A job blocks its debounced successors until it waits for one, directly or through other running
jobs. The isolation of crash suspects also reads the recorded waits.
"""

from __future__ import annotations

import logging

from embedq.broker.core import Core
from embedq.broker.jobs.tasks import FencedTask
from embedq.broker.puts.debounce import recheck_blocked
from embedq.broker.queues.registry import get_group, get_queue
from embedq.names import BATCH_QUEUE
from embedq.storage.ops.debounce import UnlinkCall, precedes
from embedq.storage.read.jobs import JOB_GROUP, get_job, predecessors
from embedq.storage.read.workflows import child_seqs
from embedq.telemetry.log_entries import LogEntry


def report_wait(engine: Core, queue: str, seq: int, token: int, awaited: int) -> None:
    """Implement `Admin.job_report_wait`."""
    with engine.writer.entry, engine.writer.lock:
        lease = get_group(get_queue(engine, queue), JOB_GROUP).leases.get(seq)
        if lease is None or lease.counter != token:
            return
        waits = engine.result_waits
        for ended in [each for each in waits if each.group.leases.get(each.seq) is not each]:
            del waits[ended]
        waits.setdefault(lease, set()).add(awaited)
        graph = {each.seq: seqs for each, seqs in waits.items()}
        leases = list(waits)
    if calls := _calls_of_batch(engine, awaited):
        graph[awaited] = calls
    needed: set[int] = set()
    blockers: dict[int, int] = {}
    while new := _reachable(graph, awaited) - needed:  # a blocked call waits for its predecessor
        needed |= new
        blockers |= engine.reader.read(predecessors, list(new))
        graph |= {newer: {older, *graph.get(newer, ())} for newer, older in blockers.items()}
    with engine.writer.entry, engine.writer.lock:
        waits.get(lease, set()).update(blockers.values())
    for each in leases:
        if not blockers or seq not in _reachable(graph, each.seq):
            continue
        if successors := [b for b in blockers if engine.reader.read(precedes, each.seq, b)]:
            unlink = FencedTask(each.group, each.seq, each.counter, [UnlinkCall(each.seq)])
            engine.writer.run(unlink)
            recheck_blocked(engine)
            _warn(engine, each.group.queue.name, each.seq, successors[0])


def _calls_of_batch(engine: Core, seq: int) -> set[int]:
    """Return the calls that a batch waits for, or an empty set for any other job."""
    if BATCH_QUEUE not in engine.queues:
        return set()
    record = engine.reader.read(get_job, seq, engine.now_ms())
    if record is None or record.queue != BATCH_QUEUE:
        return set()
    return set(engine.reader.read(child_seqs, record.seq, engine.limits.batch_messages))


def _reachable(graph: dict[int, set[int]], seq: int) -> set[int]:
    """Return `seq` and the jobs that it waits for, directly or through other jobs."""
    found, unvisited = {seq}, [seq]
    while unvisited:
        unvisited += (new := graph.get(unvisited.pop(), set()) - found)
        found |= new
    return found


def _warn(engine: Core, queue: str, older: int, newer: int) -> None:
    text = (
        f"queue {queue!r}: the call {engine.ids.encode(newer)} starts on the next free "
        f"worker, because the older call {engine.ids.encode(older)} waits for it; the older call "
        "continues after it, so remove that wait if the order matters"
    )
    engine.events.log(LogEntry("embedq", logging.WARNING, text))
