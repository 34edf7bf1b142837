"""`embedq jobs watch`, and the wait of `embedq jobs enqueue --wait`."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import click

from embedq.access.observer import NO_RESPONSE, Observer
from embedq.access.records import FINAL_STATES, JobRecord
from embedq.access.view import HostView, View
from embedq.broker.jobs.waiting import WATCH_MAX_S
from embedq.cli import database, output
from embedq.cli.commands.jobs import children_text, progress_text, result_text
from embedq.cli.job_filters import full_id
from embedq.cli.options import GlobalOptions, no_redact_option, with_global_options
from embedq.errors import InvalidPayload
from embedq.jobs.batches.batch_results import shown_job
from embedq.jobs.handle import existing, job_seq
from embedq.jobs.running.failures import job_error
from embedq.jobs.status import JobStatus, job_status
from embedq.support.printable import escape_controls
from embedq.support.stored_result import is_unstored

if TYPE_CHECKING:
    from embedq.broker.backend import Backend

#: How often the command looks for a host while there is none.
_RECONNECT_S: Final = 0.5


class _Reading(NamedTuple):
    """A job, and the view that has read it."""

    view: View
    record: JobRecord


@click.command()
@click.argument("job_id", metavar="ID")
@no_redact_option
@with_global_options
def watch(common: GlobalOptions, job_id: str) -> None:
    """Wait for a job to finish, and print its result as JSON.

    A terminal shows the job's progress on standard error. With --json, each change is printed as
    one line with the job's status. The exit code is 4 if the job has failed or was cancelled.

    Without a host, the command waits for one. Ctrl-C does not cancel the job.
    """
    wait_and_print(common, full_id(common, job_id))


def wait_and_print(common: GlobalOptions, job_id: str) -> None:
    """Show a job until it has finished, and print its result or raise its error."""
    try:
        with output.Progress("", as_json=common.json) as bar:
            record = _show_until_finished(common, job_id, bar)
    except KeyboardInterrupt:
        text = f"the job was not cancelled; to follow it again, run `embedq jobs watch {job_id}`"
        output.note(text, as_json=common.json)
        raise
    if record.state != "succeeded":
        error = record.errors[-1] if record.errors else None
        path = database.load_settings(common).location.path
        raise job_error(record.name, job_id, record.state, record.reason, error, path)
    if record.result is None or is_unstored(record.result):
        raise InvalidPayload(
            f"job {record.name!r} ({job_id}) has succeeded, but its result cannot be read",
            hint=f"run `embedq jobs show {job_id}` for the reason",
        )
    if not common.json:
        output.echo(escape_controls(result_text(record)))


def _show_until_finished(common: GlobalOptions, job_id: str, bar: output.Progress) -> JobRecord:
    """Return the finished job, redacted."""

    def warn_of_missing_host() -> None:
        bar.show("")
        output.warn("warning: no host responds; waiting for the application to start")

    redactor = None
    with ExitStack() as stack:
        for view, stored in _changes(common, job_id, stack, warn_of_missing_host):
            redactor = redactor or database.output_redactor(common, view)
            record = shown_job(view, stored, redactor)
            status = job_status(record, view.ids)
            if common.json:
                output.print_json_line(status.to_dict())
            bar.show(_status_line(status))
    return record


def _changes(
    common: GlobalOptions, job_id: str, stack: ExitStack, on_missing_host: Callable[[], None]
) -> Iterator[_Reading]:
    """Yield a job now and after each change, until it has finished."""
    connect = _connector(common, stack)
    seen = None
    had_host = True
    while True:
        host, reading = _read(common, job_id, connect)
        record = reading.record
        if record.fingerprint() != seen:
            seen = record.fingerprint()
            yield reading
        if record.state in FINAL_STATES:
            return
        if host is None and had_host:
            on_missing_host()
        had_host = host is not None
        if host is None or not _wait(host, record):
            time.sleep(_RECONNECT_S)


def _connector(common: GlobalOptions, stack: ExitStack) -> Callable[[], Backend | None]:
    """Return a function that finds the host. As the host, this command would block workers."""
    if database.load_settings(common).location.is_remote:
        backend = stack.enter_context(database.open_backend(common))
        return lambda: backend
    observer = stack.enter_context(closing(Observer("watch", closes_when_vacant=True)))
    return partial(observer.connect, database.existing_path(common), cached=True)


def _read(
    common: GlobalOptions, job_id: str, connect: Callable[[], Backend | None]
) -> tuple[Backend | None, _Reading]:
    """Read a job from the host, or from the database if no host responds."""

    def read(view: View) -> _Reading:
        record = view.job_get(job_seq(view.ids, job_id, view.outbox_job))
        return _Reading(view, existing(record, job_id))

    try:
        if (host := connect()) is not None:
            return host, read(HostView(host))
    except NO_RESPONSE:
        if database.load_settings(common).location.is_remote:
            raise
    return None, read(database.open_readonly(common).without_host())


def _wait(host: Backend, record: JobRecord) -> bool:
    """Wait for a change of a job. Return False if the host has been lost."""
    try:
        host.watch_job(record.seq, record.fingerprint(), WATCH_MAX_S)
    except NO_RESPONSE:
        return False
    return True


def _status_line(status: JobStatus) -> str:
    """Return the state, a bar for the progress or else the children, and their counts."""
    progress = status.progress
    children = status.children
    parts: list[str] = [status.state]
    if progress is not None and progress.total:
        parts.append(output.bar_text(progress.done / progress.total))
    elif children is not None and children.total:
        parts.append(output.bar_text(1 - children.unfinished / children.total))
    if children is not None:
        parts.append(children_text(children))
    if progress is not None:
        parts.append(progress_text(progress))
    # A line that wraps could not be overwritten.
    return escape_controls("  ".join(parts))[: shutil.get_terminal_size().columns - 1]
