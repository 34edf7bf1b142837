"""The findings of `embedq doctor` about the workers of the running processes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from embedq.cli import database
from embedq.cli.formatting import age, pluralize
from embedq.storage.inspect import Finding, Severity

if TYPE_CHECKING:
    from embedq.access.view import StoreView
    from embedq.broker.monitoring.processes import ProcessInfo
    from embedq.cli.options import GlobalOptions


def check_workers(processes: Iterable[ProcessInfo]) -> Iterator[Finding]:
    """Report processes that do not respond, pools that cannot start, and stuck handlers."""
    for process in processes:
        if process.unresponsive_s:
            yield Finding(
                Severity.WARNING,
                f"process {process.pid} on {process.hostname or process.program} has not "
                f"responded for {age(process.unresponsive_s)}, and receives no messages",
                "list its jobs with `embedq workers`; restart it if it hangs, and run a handler "
                'that holds the GIL with pool="process"',
            )
        for each in process.consumers:
            name = f"consumer {each.name!r} in process {process.pid} on {process.hostname}"
            if each.failed_workers:
                yield Finding(
                    Severity.WARNING,
                    f"{name}: {each.failed_workers} of {each.concurrency} worker processes "
                    f"cannot start: {each.start_error}",
                    "see the log of that process for details, fix the error, and restart it",
                )
            if each.stuck:
                yield Finding(
                    Severity.WARNING,
                    f"{name} has {pluralize(each.stuck, 'stuck handler')} that did not return "
                    "after cancellation",
                    "list them with `embedq workers`; restart the process to end them, and set "
                    "timeouts on the calls that block",
                )
            if kept := sum(len(call.kept) for call in each.stuck_calls):
                yield Finding(
                    Severity.WARNING,
                    f"{name} keeps the keys of {pluralize(kept, 'message')} until a handler that "
                    "has exceeded its timeout returns; retries and other messages with those keys "
                    "wait",
                    "restart the process, or free the keys of a job with "
                    "`embedq jobs cancel ID --force`",
                )


def check_spark_sessions(common: GlobalOptions, view: StoreView) -> Iterator[Finding]:
    """Report the jobs that cannot get a Spark session."""
    for name, errors in view.session_errors().items():
        error = database.redactor(common, view).text(errors[-1])
        yield Finding(
            Severity.WARNING,
            f"job {name!r} has no Spark session for {pluralize(len(errors), 'call')}: {error}",
            "fix the cause, and restart the worker if its settings or code have changed; the "
            "calls keep waiting, and use no attempts",
        )
