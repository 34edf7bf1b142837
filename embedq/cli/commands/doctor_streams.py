"""The findings of `embedq doctor` about supervised streams."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from embedq.cli import database
from embedq.cli.formatting import age, iso, pluralize
from embedq.clock import to_ms
from embedq.platform.shell import quote
from embedq.storage.inspect import Finding, Severity

if TYPE_CHECKING:
    from embedq.access.view import StoreView
    from embedq.broker.monitoring.streams import StreamStatus
    from embedq.cli.options import GlobalOptions

#: The lag from which a stream that should be running is reported.
_BEHIND_S: Final = 600


def check_streams(
    common: GlobalOptions, view: StoreView, facts: list[tuple[str, str]], *, alive: bool
) -> Iterator[Finding]:
    """Report the streams that fail, do not run or are behind, and append to `facts`."""
    if statuses := view.stream_list():
        facts.append(("streams", "; ".join(map(_summary, statuses))))
    for each in statuses:
        subject, name = f"stream {each.name!r}", quote(each.name)
        if each.state == "paused":
            yield Finding(Severity.NOTE, f"{subject} is paused", f"embedq streams resume {name}")
        elif each.state == "waiting":
            yield Finding(
                Severity.WARNING if alive else Severity.NOTE,
                f"{subject} is not running in any process",
                "start the application that declares it or, if it is no longer declared, run "
                f"`embedq streams remove {name}`",
            )
        elif each.state in {"starting", "running"} and (each.lag_s or 0) > _BEHIND_S:
            yield Finding(
                Severity.WARNING,
                f"{subject} has not read a message that was put {age(each.lag_s)} ago",
                "give Spark more resources, or shorten the query's trigger interval",
            )
        if each.failures and each.state != "paused":
            error = database.redactor(common, view).text(each.last_error or "")
            times = pluralize(each.failures, "time")
            effect, hint = "is retried", "see the worker's log for the traceback"
            if each.state == "failed":
                effect, hint = (
                    "has stopped",
                    f"fix the cause, then `embedq streams restart {name}`",
                )
            text = f"{subject} has failed {times} without progress, and {effect}: {error}"
            yield Finding(Severity.WARNING, text, hint)


def _summary(status: StreamStatus) -> str:
    parts = [f"{status.name}: {status.state}"]
    if status.last_batch_at is not None:
        finished = iso(to_ms(status.last_batch_at.timestamp()))
        parts.append(f"batch {status.last_batch} at {finished}")
    if status.state == "running":
        parts.append(f"{status.rows_per_second:,.0f} rows/s")
    if status.lag_s is not None:
        parts.append(f"lag {age(status.lag_s)}")
    return ", ".join(parts)
