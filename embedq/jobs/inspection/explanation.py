"""The sentence that says why a job is not running."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from embedq.access.observer import NO_RESPONSE
from embedq.access.view import StoreView, View
from embedq.broker.jobs.blockers import Blocker, Blockers, is_waiting
from embedq.broker.limits.refusals import Refusal
from embedq.broker.waiting.stalls import START_HINT
from embedq.envelope.ids import MessageIds
from embedq.errors import short_repr
from embedq.jobs.inspection.unknown import unknown_calls
from embedq.names import BATCH_QUEUE
from embedq.storage.read.jobs import JOB_GROUP, Backlog, JobRecord
from embedq.storage.read.workflows import WaitRecord
from embedq.support.humanize import age, iso, pluralize

if TYPE_CHECKING:
    from embedq.broker.backend import Backend

IN_OUTBOX: Final = "The call is in the application's outbox, and no relay has moved it yet."
_TIMED: Final = frozenset({"due", "retry", "step_retry", "wait"})
_TIMED_OUT: Final = "has exceeded its timeout, and keeps its keys until its function returns"
_NAME_CHARS: Final = 100
_WAITS_SHOWN: Final = 5
#: The generations of children whose reasons are included.
_DEPTH: Final = 3


class Time(NamedTuple):
    """A time in a sentence, in milliseconds."""

    ms: int


class OtherJob(NamedTuple):
    """A job that a sentence refers to."""

    seq: int
    name: str


#: Text, and the values that the dashboard renders as a local time or a link.
Parts = list[str | Time | OtherJob]
#: The clauses for one job, and a child that is not running either.
_Answer = tuple[list[Parts], JobRecord | None]


def explain(
    record: JobRecord,
    view: View,
    *,
    hide: Callable[[JobRecord], JobRecord] = lambda record: record,
    is_sandbox: bool = False,
) -> Parts:
    """Return why a job is not running, or an empty list if it is working or has finished.

    Args:
        record: The job, already redacted. The sentence quotes only names of jobs and waits.
        view: Provides the host. After any error, the sentence has only the stored reasons.
        hide: Redacts a child of the job.
        is_sandbox: Whether handlers run only while a test waits.
    """
    if record.state == "running":
        with suppress(Exception), view.optional_host() as host:
            found = None if host is None else host.admin.job_blockers(record.seq)
            if found is not None and found.has_timed_out:
                return [f"The job {_TIMED_OUT}."]
            if found is not None and found.task:
                return [f"The job has an open wait, and task {found.task} keeps it in memory."]
    if not is_waiting(record):
        return []
    clauses: list[Parts] | None = None
    last: Parts = ["the application is not running"]
    try:
        with view.optional_host() as host:
            if host is not None:
                ask = partial(_ask_host, host, is_sandbox=is_sandbox)
                clauses = _with_child(record, ask, hide)
            elif isinstance(view, StoreView) and view.path:
                last = [f"the application is not running on {view.path}"]
    except NO_RESPONSE:
        last = ["the process that hosts the database is not responding"]
    except Exception as error:  # noqa: BLE001 - the job must remain readable without its host
        cause = str(error).partition("\n")[0].removesuffix(".") or type(error).__name__
        last = [f"the process that hosts the database cannot be reached ({cause})"]
    if clauses is None:
        clauses = [*_with_child(record, partial(_ask_database, view.stored_blockers), hide), last]
    parts = _join(clauses, "; ")
    return parts and [f"{parts[0]}"[0].upper() + f"{parts[0]}"[1:], *parts[1:], "."]


def stall_remedy(record: JobRecord, host: Backend) -> str:
    """Return what to do about a job that nothing running can complete, or "" for any other."""
    if not record.seq:
        return f"Start a broker that declares the outbox, {START_HINT}."
    found = host.admin.job_blockers(record.seq) if is_waiting(record) else None
    if found is not None and found.child is not None:
        return stall_remedy(found.child, host)
    if found is None or _TIMED & (kinds := {each.kind for each in found.reasons}):
        return ""
    if _worker_problem(record, host, found):
        return f"Start a worker that declares the job, {START_HINT}."
    return "Resume the queue with queue.resume()." if "paused" in kinds else ""


def as_text(parts: Parts, ids: MessageIds, now_ms: int) -> str | None:
    """Return a sentence as plain text, or None if it is empty."""

    def text(part: str | Time | OtherJob) -> str:
        if isinstance(part, OtherJob):
            return f"{short_repr(part.name, _NAME_CHARS)} ({ids.encode(part.seq)})"
        if isinstance(part, Time):
            left = f" (in {age((part.ms - now_ms) / 1000)})" if part.ms > now_ms else ""
            return f"{str(iso(part.ms))[:19].replace('T', ' ')} UTC{left}"
        return part

    return "".join(map(text, parts)) or None


def _join(clauses: list[Parts], separator: str) -> Parts:
    return [part for clause in clauses for part in (separator, *clause)][1:]


def _with_child(
    record: JobRecord,
    ask: Callable[[JobRecord], _Answer],
    hide: Callable[[JobRecord], JobRecord],
    depth: int = _DEPTH,
) -> list[Parts]:
    """Return the clauses for a job, and one for a waiting child of its gather."""
    clauses, child = ask(record)
    if child is None or not depth:
        return clauses
    if not (reasons := _with_child(hide(child), ask, hide, depth - 1)):
        return clauses
    for reason in reasons:
        reason[0] = re.sub("^the job('s)?", lambda m: "its" if m[1] else "it", f"{reason[0]}")
    name = OtherJob(child.seq, child.name)
    return [*clauses, ["its child ", name, " is waiting because ", *_join(reasons, ", and ")]]


def _ask_database(stored: Callable[[int], Blockers | None], record: JobRecord) -> _Answer:
    found = stored(record.seq) or Blockers()
    return [_clause(each, record) for each in found.reasons], found.child


def _ask_host(host: Backend, record: JobRecord, *, is_sandbox: bool) -> _Answer:
    found = host.admin.job_blockers(record.seq)
    if found is None:
        return [], None
    return list(_host_clauses(record, host, found, is_sandbox=is_sandbox)), found.child


def _host_clauses(
    record: JobRecord, host: Backend, found: Blockers, *, is_sandbox: bool
) -> Iterator[Parts]:
    yield from (_clause(each, record) for each in found.reasons)
    queue = f"queue {record.queue!r}"
    if is_sandbox:
        if not found.reasons:
            yield ["the sandbox runs jobs only while the test waits, as in run_until_idle()"]
        return
    needs_worker = not found.claims and _TIMED.isdisjoint(each.kind for each in found.reasons)
    if problem := _worker_problem(record, host, found):
        yield [problem]
    elif needs_worker and (cancelled := _cancelled_job(host, record.queue)):
        yield [f"all workers of {queue} are busy"]
        yield ["job ", cancelled, " was cancelled, but its function has not returned"]
    elif needs_worker and found.leases:
        yield [f"all workers of {queue} are busy"]
    elif found.reasons:
        return
    elif not found.claims:
        yield [f"the workers of {queue} are starting, stopping or blocked"]
    else:
        yield [f"the job is ready, and waits for its turn in {queue}"]


def _cancelled_job(host: Backend, queue: str) -> OtherJob | None:
    """Return a job that occupies a worker of the queue after its cancellation."""
    running = (job for each in host.admin.process_activity() for job in each.listed)
    found = (job for job in running if job.cancelled and job.queue == queue)
    return next((OtherJob(job.seq, job.job or "") for job in found), None)


def _worker_problem(record: JobRecord, host: Backend, found: Blockers) -> str:
    """Return the clause for a job that no running process can run, or ""."""
    if record.queue == BATCH_QUEUE:
        return ""
    wanted, processes = (record.queue, JOB_GROUP), host.admin.processes()
    consumers = [c for each in processes for c in each.consumers if (c.queue, c.group) == wanted]
    if not consumers:
        # A worker can claim before the host has its first report.
        problem = f"no worker consumes queue {record.queue!r} in {host.path}"
        return "" if found.leases or found.claims else problem
    if unknown_calls([Backlog(record.queue, record.name, 1)], processes):
        name = short_repr(record.name, _NAME_CHARS)
        return f"no worker of queue {record.queue!r} in {host.path} knows a job named {name}"
    if not found.claims and (failed := [each for each in consumers if each.failed_workers]):
        error = failed[0].start_error.removesuffix(".")
        problem = f"worker processes of queue {record.queue!r} cannot start ({error})"
        return f"some {problem}, and the others are busy" if found.leases else f"the {problem}"
    return ""


def _clause(blocker: Blocker, record: JobRecord) -> Parts:
    if blocker.kind in {"wait", "step_retry"}:
        current: list[Parts] = [[text] for text, is_latest in record.warnings.items() if is_latest]
        return _join([_waits_clause(record), *current], "; ")
    if blocker.quota is not None:
        return _quota_clause(blocker.quota)
    until, holder = Time(blocker.until or 0), OtherJob(*blocker.holder or (0, ""))
    limit = blocker.limit
    retry = "the retry"
    if record.cleanup is not None:
        retry = "the job's cancellation with cleanup"
    clauses: dict[str, Parts] = {
        "due": ["the job is not due until ", until],
        "retry": [f"attempt {record.attempts} has failed, and {retry} is due at ", until],
        "paused": [f"queue {record.queue!r} is paused"],
        "ordering_key": ["job ", holder, " has the same ordering key and must finish first"],
        "debounce": ["job ", holder, " has the same unique key and must finish first"],
        "rate": [f"the rate limit of {limit} is reached until ", until],
        "rate_per_key": [f"the job's key has reached its rate limit of {limit} until ", until],
        "concurrency_per_key": [
            f"the job's key has reached its concurrency limit of {limit} and is held by job ",
            holder,
            f" and {pluralize(limit - 1, 'other')}"
            if isinstance(limit, int) and limit > 1
            else "",
        ],
        "unknown_key": ["the job's key has reached a limit, or a worker has yet to compute it"],
        "crash_suspect": [
            "job ",
            holder,
            " must finish first, because jobs that a crash has interrupted are retried separately",
        ],
        "store_stopped": ["the database has stopped after an error, which `embedq doctor` shows"],
    }
    if blocker.has_timed_out:
        return [*clauses[blocker.kind], f" (that job {_TIMED_OUT})"]
    return clauses[blocker.kind]


def _quota_clause(refusal: Refusal) -> Parts:
    quota, until = f"quota {refusal.quota!r}", Time(refusal.until or 0)
    for_key = " for the job's key" if refusal.is_per_key else ""
    limit = refusal.limit
    clauses: dict[str, Parts] = {
        "hold": [f"{quota} is on hold{for_key} until ", until],
        "rate": [f"{quota} has reached its rate of {limit}{for_key} until ", until],
        "concurrency": [f"{quota} has reached its concurrency of {limit}{for_key}"],
        "turn": [f"earlier calls are waiting for {quota}"],
    }
    return clauses[refusal.kind]


def _waits_clause(record: JobRecord) -> Parts:
    if not (waits := record.waits):
        return ["the job is suspended"]
    clauses = [_wait_clause(each, has_snoozed=record.snoozes > 0) for each in waits[:_WAITS_SHOWN]]
    if others := len(waits) - len(clauses):
        clauses.append([f"the job has {pluralize(others, 'other open wait')}"])
    return _join(clauses, "; ")


def _wait_clause(wait: WaitRecord, *, has_snoozed: bool) -> Parts:
    name = short_repr(wait.name, _NAME_CHARS)
    if wait.is_backoff and has_snoozed and wait.error is None:
        return [f"step {name} runs again at ", Time(wait.deadline or 0)]
    if wait.is_backoff:
        return [f"step {name} has failed, and its retry is due at ", Time(wait.deadline or 0)]
    if wait.kind == "sleep":
        return [f"the job sleeps in {name} until ", Time(wait.deadline or 0)]
    text = f"the job waits for the signal {name}"
    if wait.signals is not None:
        signals = [f"the signal {short_repr(each, _NAME_CHARS)}" for each in wait.signals]
        events = signals[:_WAITS_SHOWN]
        if len(signals) > _WAITS_SHOWN:
            events.append("another signal")
        if wait.total:
            events.append("its child" if wait.total == 1 else f"one of {wait.total:,} children")
        text = f"the job waits for {' or '.join(events)} in first {name}"
    elif wait.kind == "gather":
        unfinished = wait.total - wait.succeeded - wait.failed
        children = "its child" if wait.total == 1 else f"{unfinished:,} of {wait.total:,} children"
        text = f"the job waits for {children} in gather {name}"
    return [text] if wait.deadline is None else [f"{text}, at most until ", Time(wait.deadline)]
