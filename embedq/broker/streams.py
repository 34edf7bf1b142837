"""The host's side of supervised streams.

Each stream has a record and an internal queue. While the stream is due, that queue holds one
message, whose lease is the right to run the query. A run acknowledges its message however it
ends, because the record has its outcome. See docs/internals/spark.md.
"""

from __future__ import annotations

from typing import Literal

from msgspec.structs import replace

from embedq.broker.core import HANDLER_OF, Core, StoreOnlyTask
from embedq.broker.jobs.tasks import commit_fenced
from embedq.broker.monitoring.stats import ensure_exact_counts
from embedq.broker.monitoring.streams import StreamStatus, stream_not_found, stream_statuses
from embedq.broker.queues.deletion import delete_queue
from embedq.broker.queues.registry import get_queue
from embedq.broker.recovery.call_records import commit_recorded
from embedq.errors import UsageError
from embedq.names import STREAM_QUEUE_PREFIX, is_stream_queue
from embedq.storage.ops.streams import SaveStream
from embedq.storage.read.jobs import JOB_GROUP
from embedq.storage.read.streams import StreamRecord, get_record, records

StreamAction = Literal["pause", "resume", "restart", "remove"]


def declare(engine: Core, name: str) -> None:
    """Implement `Admin.stream_declare`."""
    record = engine.reader.read(get_record, name) or StreamRecord(name)
    _save(engine, name, _due_again(record))


def request_run(engine: Core, name: str) -> StreamRecord:
    """Implement `Admin.stream_request_run`."""
    if (record := engine.reader.read(get_record, name)) is None:  # the database was replaced
        _save(engine, name, record := StreamRecord(name))
    if not record.is_due(engine.now_ms()):
        return record
    ensure_exact_counts(engine)
    queue = get_queue(engine, STREAM_QUEUE_PREFIX + name)
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        has_run = any(group.waiting or group.leases for group in queue.groups)
    if not has_run:
        # A stream frees disk space, so it must also start while producers are refused.
        token = HANDLER_OF.set((queue.name, JOB_GROUP))
        try:
            engine.put(queue, b"")
        finally:
            HANDLER_OF.reset(token)
    return record


def report(engine: Core, queue: str, seq: int, token: int, record: StreamRecord) -> None:
    """Implement `Admin.stream_report`."""
    stored = engine.reader.read(get_record, record.name) or record
    if record.generation != stored.generation:  # a restart takes precedence over the outcome
        record = _due_again(record)
    record = replace(
        record, paused=stored.paused, generation=stored.generation, checkpoint=stored.checkpoint
    )
    commit_fenced(engine, queue, seq, token, SaveStream(record.name, record))


def claim(engine: Core, queue: str, seq: int, token: int, checkpoint: str) -> str | None:
    """Implement `Admin.stream_claim`."""
    name = queue.removeprefix(STREAM_QUEUE_PREFIX)
    record, ops = engine.reader.read(get_record, name) or StreamRecord(name), []
    for owner in engine.reader.read(records):
        if owner.checkpoint == checkpoint and owner.name != name:
            if _is_declared(engine, owner.name):
                raise UsageError(
                    f"stream {name!r} cannot start, because its checkpoint belongs to stream "
                    f"{owner.name!r}, which a running process declares",
                    hint="give each stream its own checkpoint or, if the stream was renamed, stop "
                    "the processes that use the old name",
                )
            record = replace(record, lock=owner.lock or record.lock)
            ops.append(SaveStream(owner.name, replace(owner, checkpoint=None, lock=None)))
    ops.append(SaveStream(name, replace(record, checkpoint=checkpoint)))
    commit_fenced(engine, queue, seq, token, *ops)
    return record.lock


def control(engine: Core, name: str, action: StreamAction) -> None:
    """Implement `Admin.stream_control`."""
    if (record := engine.reader.read(get_record, name)) is None:
        raise stream_not_found(name)
    if action == "remove":
        _remove(engine, name)
    elif action == "restart":
        generation = record.generation + 1
        _save(engine, name, replace(_due_again(record), paused=False, generation=generation))
    else:
        _save(engine, name, replace(record, paused=action == "pause"))


def statuses(engine: Core) -> list[StreamStatus]:
    """Implement `Admin.stream_list`."""
    leased = {
        name.removeprefix(STREAM_QUEUE_PREFIX)
        for name, queue in list(engine.queues.items())
        if is_stream_queue(name) and any(group.leases for group in list(queue.groups))
    }
    return stream_statuses(engine.reader, leased)


def _remove(engine: Core, name: str) -> None:
    if _is_declared(engine, name):
        raise UsageError(
            f"cannot remove stream {name!r}, because a running process declares it",
            hint="pause the stream, or delete its declaration and restart the process first",
        )
    if (queue := engine.queues.get(STREAM_QUEUE_PREFIX + name)) is not None:
        delete_queue(engine, queue, None)
    _save(engine, name, None)


def _is_declared(engine: Core, name: str) -> bool:
    """Return whether a running process has the stream's consumer or its lease."""
    if (queue := engine.queues.get(STREAM_QUEUE_PREFIX + name)) is None:
        return False
    consumers = (x for each in engine.process_registry.processes() for x in each.consumers)
    return any(x.leases for x in queue.groups) or any(x.queue == queue.name for x in consumers)


def _due_again(record: StreamRecord) -> StreamRecord:
    """Forget that a stream has ended or is in a backoff."""
    if record.phase in {"starting", "running"}:
        return record
    return replace(record, phase="waiting", failures=0, retry_at=0)


def _save(engine: Core, name: str, record: StreamRecord | None) -> None:
    commit_recorded(engine, StoreOnlyTask(SaveStream(name, record)))
