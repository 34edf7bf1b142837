"""The summary at the top of a report: the main latency and failure findings."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal, NamedTuple

from embedq.spark.pipelines.reports.formatting import count, seconds, share, span, text, timestamp
from embedq.spark.pipelines.reports.model import (
    DeliveryStats,
    Failure,
    ReportData,
    StepStats,
    group_by_fingerprint,
)
from embedq.spark.pipelines.reports.spikes import find_spike
from embedq.support.spark_errors import headline

#: A queue is named if it has at least this share of the total, and this multiple of the mean.
_MIN_SHARE: Final = 0.2
_MIN_MEAN_RATIO: Final = 1.5
#: An interval is named if its p50 wait is at least this multiple of the overall p50.
_MIN_PEAK_RATIO: Final = 1.5
#: A p50 end-to-end time is named if it is this multiple of the p50 wait and run times, and
#: at least this many seconds.
_MIN_END_TO_END_RATIO: Final = 2
_MIN_END_TO_END_S: Final = 0.1
_NAME_CHARS: Final = 60
_MESSAGE_CHARS: Final = 140
_NAMED_QUEUES: Final = 5


class Finding(NamedTuple):
    """A sentence with an emphasized `subject` between `before` and `after`, plus details."""

    before: str
    subject: str = ""
    after: str = ""
    detail: str = ""


def slow(data: ReportData) -> list[Finding]:
    """Return at least one latency finding, most important first."""
    total = data.total
    if not total.deliveries:
        return [Finding(no_deliveries(data))]
    job, end_to_end = _slowest_job(data), _longest_end_to_end(data)
    subject = "Apart from delays, suspensions and retries, messages" if end_to_end else "Messages"
    findings = [_waiting_or_running(total, subject), *end_to_end, *job]
    findings += _dominant_queue(data, "wait")
    findings += [] if job else _dominant_queue(data, "run")
    findings += _worst_span(data)
    return findings


def no_deliveries(data: ReportData) -> str:
    """Return the sentence that replaces statistics if the report has no deliveries."""
    if data.without_history:
        return "Unknown, because there is no delivery history."
    return "No deliveries are recorded in this period."


def omissions(data: ReportData) -> list[str]:
    """Return a notice for each kind of data that the history lacks."""
    notices = list(data.notices)
    if queues := data.without_history:
        names = ", ".join(text(name, _NAME_CHARS) for name in queues[:_NAMED_QUEUES])
        if len(queues) > _NAMED_QUEUES:
            names += f" and {count(len(queues) - _NAMED_QUEUES)} more"
        notices.append(
            f"No delivery history for {'queues' if len(queues) > 1 else 'queue'} {names}: latency "
            "and failure rates are unknown there. History requires retain= on the queue or job."
        )
    if data.total.waits_from_put:
        notices.append(
            f"The due time of {share(data.total.waits_from_put, data.total.waits)} of messages is "
            "not recorded, so their wait time includes any requested delay. To archive due times "
            "and jobs from now on, set the option jobColumns."
        )
    return notices


def _longest_end_to_end(data: ReportData) -> list[Finding]:
    """Name the slowest job, or else queue, whose wait and run times omit most of its time."""

    def elapsed(stats: DeliveryStats) -> float:
        return stats.end_to_end.p50 or 0

    def is_mostly_omitted(stats: DeliveryStats) -> bool:
        known = (stats.wait.p50 or 0) + (stats.run.p50 or 0)
        return elapsed(stats) >= max(_MIN_END_TO_END_S, _MIN_END_TO_END_RATIO * known)

    for noun, rows in (("job", data.jobs), ("queue", data.queues)):
        if worst := max(filter(is_mostly_omitted, rows), key=elapsed, default=None):
            time = worst.end_to_end
            return [
                Finding(
                    f"End-to-end time of {noun}",
                    text(getattr(worst, noun), _NAME_CHARS),
                    f": p50 {seconds(time.p50)}, p95 {seconds(time.p95)}.",
                    "Most of that time is in delays, suspensions or retries. Wait time: p50 "
                    f"{seconds(worst.wait.p50)}. Run time: p50 {seconds(worst.run.p50)}.",
                )
            ]
    return []


def _slowest_job(data: ReportData) -> list[Finding]:
    """Name the job with the most run time, if its share is large, and its slowest step."""
    if not data.jobs or data.jobs[0].run.total <= _MIN_SHARE * data.total.run.total:
        return []
    job = data.jobs[0]
    step = next((step for step in data.step_groups if step.job == job.job), None)
    return [
        Finding(
            f"{share(job.run.total, data.total.run.total)} of total run time is in job",
            text(job.job, _NAME_CHARS),
            f": p50 {seconds(job.run.p50)}, p95 {seconds(job.run.p95)}.",
            "" if step is None else _step_share(step, data),
        )
    ]


def _step_share(step: StepStats, data: ReportData) -> str:
    name, run_total = text(step.step, _NAME_CHARS), data.jobs[0].run.total
    # The history has the steps of a run that ended in a suspension, but not its run time.
    if sum(item.run.total for item in data.step_groups if item.job == step.job) > run_total:
        return f'Its slowest step is "{name}", with {seconds(step.run.total)} in total.'
    return f'Step "{name}" takes {share(step.run.total, run_total)} of that time.'


def _failing_job(data: ReportData) -> list[Finding]:
    """Name the job with the most failed attempts, and its step with the most failures."""
    job = max(data.jobs, key=lambda item: item.unsuccessful, default=None)
    if job is None or not job.unsuccessful:
        return []
    steps = {
        s.step: s.unsuccessful for s in data.step_groups if s.job == job.job and s.unsuccessful
    }
    step = max(steps, key=steps.__getitem__, default=None)
    return [
        Finding(
            "The job with the most failures is",
            text(job.job, _NAME_CHARS),
            f": {count(job.unsuccessful)} of {count(max(job.deliveries, job.unsuccessful))} "
            "attempts.",
            ""
            if step is None
            else f'Failed runs of step "{text(step, _NAME_CHARS)}": {count(steps[step])}.',
        )
    ]


def _waiting_or_running(total: DeliveryStats, subject: str) -> Finding:
    wait, run = total.wait, total.run
    if wait.p99 is None or run.p99 is None or not total.waits:
        return Finding(
            f"Run time: p50 {seconds(run.p50)}, p99 {seconds(run.p99)}.",
            detail="Wait times are unknown because the messages are no longer stored.",
        )
    waits, mean_run = wait.total / total.waits, run.total / total.deliveries
    return Finding(
        f"{subject} spend most of their time {'waiting' if waits > mean_run else 'running'}.",
        detail=(
            f"Wait time: p50 {seconds(wait.p50)}, p99 {seconds(wait.p99)}, max "
            f"{seconds(wait.longest)}. Run time: p50 {seconds(run.p50)}, p99 {seconds(run.p99)}, "
            f"max {seconds(run.longest)}."
        ),
    )


def _dominant_queue(data: ReportData, kind: Literal["wait", "run"]) -> list[Finding]:
    """Name the queue with the largest share of a metric, if there are several queues."""
    total = getattr(data.total, kind).total
    if not total or data.queue_count < 2:  # noqa: PLR2004
        return []
    worst = max(data.queues, key=lambda stats: getattr(stats, kind).total)
    time = getattr(worst, kind)
    part = share(time.total, total)
    if time.total < max(_MIN_SHARE, _MIN_MEAN_RATIO / data.queue_count) * total:
        return [Finding(f"No queue dominates {kind} time; the largest share is {part}.")]
    return [
        Finding(
            f"{part} of total {kind} time is in",
            text(worst.queue, _NAME_CHARS),
            f": p50 {seconds(time.p50)}, p99 {seconds(time.p99)}.",
        )
    ]


def _worst_span(data: ReportData) -> list[Finding]:
    intervals = [item for item in data.intervals if item.wait.p50 is not None]
    overall = data.total.wait.p50
    if len(intervals) < 3 or not overall:  # noqa: PLR2004  # too few to show a peak
        return []
    worst = max(intervals, key=lambda item: item.wait.total)
    if (worst.wait.p50 or 0) < _MIN_PEAK_RATIO * overall:
        return []
    return [
        Finding(
            f"Wait time peaked in the {span(data.interval_s)} starting "
            f"{timestamp(worst.since)} UTC: p50 {seconds(worst.wait.p50)} "
            f"over {count(worst.deliveries)} deliveries."
        )
    ]


def failing(data: ReportData) -> list[Finding]:
    """Return at least one failure finding, most important first."""
    total = data.total
    findings = [_rate(total)] if total.unsuccessful else []
    findings += _spike(data)
    findings += _failing_job(data)
    causes = group_by_fingerprint(data.failures, lambda row: row.deliveries)
    findings += [_cause(rows, total.unsuccessful) for rows in causes[:2]]
    findings += _crashes_and_timeouts(data)
    if data.letter_count:
        findings.append(_dead(data))
    if findings:
        return findings
    if not total.deliveries:
        return [Finding(no_deliveries(data))]
    noun = "delivery" if total.deliveries == 1 else "deliveries"
    return [Finding(f"No failures in {count(total.deliveries)} {noun}.")]


def _rate(total: DeliveryStats) -> Finding:
    attempted = max(total.deliveries, total.unsuccessful)
    first_try_rate = share(total.acked_at_once, total.messages)
    return Finding(
        f"{share(total.unsuccessful, attempted)} of deliveries failed "
        f"({count(total.unsuccessful)} of {count(attempted)}).",
        detail=(
            f"{first_try_rate} of messages succeeded on the first attempt; "
            f"{count(total.dead)} dead-lettered."
        ),
    )


def _spike(data: ReportData) -> list[Finding]:
    spike = find_spike(data)
    if spike is None:
        return []
    inside, outside = spike.inside, spike.outside
    return [
        Finding(
            "Failure spike" if spike.queue is None else "Failure spike in queue",
            "" if spike.queue is None else text(spike.queue, _NAME_CHARS),
            f" from {timestamp(spike.start)} to {timestamp(spike.end)} UTC: {share(*inside)} of "
            f"first attempts failed ({count(inside.failures)} of {count(inside.attempts)}).",
            f"At other times, {share(*outside)} failed "
            f"({count(outside.failures)} of {count(outside.attempts)}).",
        )
    ]


def _cause(rows: list[Failure], total_failures: int) -> Finding:
    cause = max(rows, key=lambda row: row.last)
    queues = {row.queue for row in rows}
    scope = (
        f"{len(queues)} queues" if len(queues) > 1 else f"queue {text(cause.queue, _NAME_CHARS)}"
    )
    where = f" in {text(cause.place, _NAME_CHARS)}" if cause.place else ""
    return Finding(
        f"{share(sum(row.deliveries for row in rows), total_failures)} of failures:",
        text(cause.type, _NAME_CHARS),
        f"{where} ({scope}), last seen {timestamp(cause.last)} UTC.",
        detail=text(headline(cause.type, cause.message), _MESSAGE_CHARS) if cause.message else "",
    )


def _crashes_and_timeouts(data: ReportData) -> list[Finding]:
    """Summarize the failures that were not handler exceptions."""
    total = data.total
    parts: Iterable[tuple[int, str]] = (
        (total.crashed, "interrupted by a worker or host crash"),
        (total.timeouts, "timed out"),
    )
    summary = " and ".join(f"{count(number)} {label}" for number, label in parts if number)
    return [Finding(f"Deliveries: {summary}.")] if summary else []


def _dead(data: ReportData) -> Finding:
    first = (data.letters or [])[0]
    return Finding(
        f"Dead letters: {count(data.letter_count)}. The largest group "
        f"({share(first.letters, data.letter_count)}) has the reason",
        text(first.reason, _NAME_CHARS),
        f" in queue {text(first.queue, _NAME_CHARS)}.",
    )
