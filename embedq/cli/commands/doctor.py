"""`embedq doctor`: diagnose problems with a database and its environment."""

from __future__ import annotations

import os
import platform
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import click

import embedq
from embedq.access.location import locate
from embedq.access.observer import observe_host
from embedq.access.status_reader import open_reader
from embedq.access.view import StoreView
from embedq.broker.monitoring.outbox_problems import outbox_problems
from embedq.broker.queues.offsets import UNSETTLED_HINT, describe_unsettled
from embedq.cli import database, output
from embedq.cli.commands.admin import delete_group_command
from embedq.cli.commands.doctor_streams import check_streams
from embedq.cli.commands.doctor_workers import check_spark_sessions, check_workers
from embedq.cli.commands.recovery import finding_text, json_finding
from embedq.cli.commands.stats import host_for_json, host_text
from embedq.cli.exits import Exit
from embedq.cli.formatting import age, fields, iso, number, pluralize, size
from embedq.cli.options import GlobalOptions, with_global_options
from embedq.errors import (
    EmbedqError,
    NetworkFilesystem,
    NotAnEmbedqFile,
    SchemaTooNew,
    StoreCorrupt,
    WrongVersion,
)
from embedq.ipc.diagnosis import responds, unresponsive_host
from embedq.ipc.runtime_dir import find_host
from embedq.jobs.inspection.unknown import describe_unknown, unknown_calls
from embedq.limits import LIMITS
from embedq.platform.files import free_bytes
from embedq.platform.locks import readers_of
from embedq.platform.permissions import access_of, current_user, restrict_command
from embedq.platform.processes import is_suspended
from embedq.platform.shell import quote
from embedq.storage.disk.crashlog import read
from embedq.storage.disk.files import (
    PRIVATE_MODE,
    filesystem_of,
    filesystem_warning,
    world_writable_hint,
)
from embedq.storage.disk.lockfile import Owner, resume_hint
from embedq.storage.disk.space import free_page_bytes, minimum_bytes
from embedq.storage.disk.wal import has_foreign_wal
from embedq.storage.inspect import Finding, Severity
from embedq.storage.ownership import find_owner
from embedq.storage.read.counts import STRANDED_MAX, GroupCount, OfflineStats, QueueCount
from embedq.storage.read.readonly import ReadOnlyStore, sqlite_version
from embedq.storage.read.standalone import StandaloneReader
from embedq.support.printable import escape_controls

#: Name and value pairs for the summary. The names also determine the keys in --json output.
Facts = list[tuple[str, str]]

#: The limits included in --json output.
_LIMITS = (
    "body_bytes",
    "batch_messages",
    "disk_watermark_bytes",
    "ballast_bytes",
    "wal_limit_bytes",
    "busy_timeout_s",
    "max_crashes",
)


@click.command()
@click.option("--skip-check", is_flag=True, help="Skip SQLite's quick_check.")
@with_global_options
def doctor(common: GlobalOptions, *, skip_check: bool) -> int:
    """Diagnose problems with the database and its environment, and suggest fixes.

    This is read-only and can run while the database is in use. Each finding is damage (exit code
    5), a warning (needs attention) or a note. Use `embedq check` to verify every row of a file.

    For PostgreSQL, it checks the server's settings, old transactions, replication and the
    connection to the host. An unreachable server, a transaction pooler or a host that cannot
    listen on its TCP endpoint is an error.
    """
    path = database.existing_path(common)
    facts: Facts = [
        ("embedq", embedq.__version__),
        ("Python", f"{platform.python_version()} on {platform.system()} {platform.release()}"),
    ]
    owner, machine = find_owner(path)
    if locate(path).is_postgres:
        from embedq.cli.commands.doctor_postgres import check_postgres  # noqa: PLC0415

        view = database.open_readonly(common)
        findings = [*check_postgres(view, facts, has_host=owner is not None)]
    else:
        findings = [*_check_environment(path, owner, facts)]
    facts.append(("host", host_text(owner, machine)))
    snapshot = _check_database(path, owner, facts, findings, common=common, check=not skip_check)
    order = list(Severity)
    findings.sort(key=lambda finding: order.index(finding.severity))
    if common.json:
        host = host_for_json(owner, machine)
        output.print_json(_json_report(path, host, facts, findings, snapshot))
    else:
        output.echo(fields([(name, text.removeprefix("host: ")) for name, text in facts]) + "\n")
        for finding in findings:
            output.echo(finding_text(finding))
        counts = ", ".join(
            _severity_count(sum(finding.severity is severity for finding in findings), severity)
            for severity in order
        )
        output.echo(f"{escape_controls(path)}: {counts}")
    damaged = any(finding.severity is Severity.DAMAGE for finding in findings)
    return Exit.DAMAGE if damaged else Exit.OK


def _severity_count(count: int, severity: Severity) -> str:
    return (
        f"{count} {severity}" if severity is Severity.DAMAGE else pluralize(count, str(severity))
    )


def _check_database(
    path: str,
    owner: Owner | None,
    facts: Facts,
    findings: list[Finding],
    *,
    common: GlobalOptions,
    check: bool,
) -> OfflineStats | None:
    """Check the contents. Corruption is a finding, but a foreign or newer file is an error."""
    alive = owner is not None and owner.alive
    try:
        store = open_reader(path) if locate(path).is_postgres else ReadOnlyStore(path)
        if check and isinstance(store, ReadOnlyStore):
            found = store.quick_check()
            findings += _structure_findings(found)
            facts.append(("quick check", "ok" if not found else "damage found"))
        view = StoreView(store, partial(observe_host, path))
        snapshot = view.counts().counts
        findings += _check_contents(store, owner, snapshot, facts)
        findings += _check_jobs(view, alive=alive)
        findings += check_spark_sessions(common, view)
        findings += _check_outboxes(store, facts)
        findings += check_streams(common, view, facts, alive=alive)
    except (NotAnEmbedqFile, SchemaTooNew):
        raise
    except StoreCorrupt as error:
        findings.append(Finding(Severity.DAMAGE, error.message, error.hint or ""))
    except EmbedqError as error:
        findings.append(Finding(Severity.WARNING, error.message, error.hint or ""))
    else:
        return snapshot
    return None


def _json_report(
    path: str,
    host: dict[str, object] | None,
    facts: Facts,
    findings: list[Finding],
    snapshot: OfflineStats | None,
) -> dict[str, object]:
    return {
        "path": path,
        "host": host,
        "facts": {name.replace(" ", "_").lower(): value for name, value in facts},
        "exact": None if snapshot is None else snapshot.exact,
        "limits": {name: getattr(LIMITS, name) for name in _LIMITS},
        "findings": [json_finding(finding) for finding in findings],
    }


# Checks of the environment

#: The first version in which concurrent writes and checkpoints cannot corrupt the WAL.
_SAFE_SQLITE: Final = (3, 51, 3)
_FILE_SUFFIXES: Final = ("", "-wal", "-shm", ".lock", ".ballast", ".fatal")
_LOW_DISK_FACTOR: Final = 2


def _check_environment(path: str, owner: Owner | None, facts: Facts) -> Iterator[Finding]:
    """Yield findings about the database's environment, and append to `facts`."""
    real = Path(os.path.realpath(path))
    facts.append(("database", f"{real}, {size(real.stat().st_size)}"))
    yield from _check_sqlite(facts)
    yield from _check_permissions(real, facts)
    yield from _check_filesystem(real, facts)
    yield from _check_disk(real, facts)
    yield from _check_live_host(real, owner)
    yield from _check_last_host(real, owner, facts)
    yield from _check_wal(real, owner, facts)


def _check_sqlite(facts: Facts) -> Iterator[Finding]:
    version = sqlite_version()
    text = ".".join(map(str, version))
    facts.append(("SQLite", text))
    if version < _SAFE_SQLITE:
        yield Finding(
            Severity.NOTE,
            f"SQLite {text} can corrupt the WAL if two connections write and checkpoint "
            "concurrently (fixed in 3.51.3)",
            "embedq uses a single writer and is not affected; upgrade SQLite before you use "
            "Litestream or another program that writes",
        )


def _check_permissions(path: Path, facts: Facts) -> Iterator[Finding]:
    user = current_user()
    for suffix in _FILE_SUFFIXES:
        file = path.with_name(path.name + suffix)
        try:
            access = access_of(file, file.stat(follow_symlinks=False))
        except FileNotFoundError:
            continue
        mode, remedy = access.mode, restrict_command(file, access)
        if not suffix:
            facts.append(
                ("permissions", f"{access.summary.removeprefix('mode ')}, user {access.owner}")
            )
        if not access.is_own:
            yield Finding(
                Severity.WARNING,
                f"{file} is owned by user {access.owner}, but the current user is {user}",
                "run the host as the file's owner",
            )
        if mode & (stat.S_IWGRP | stat.S_IWOTH) and not access.is_inherited:
            yield Finding(
                Severity.WARNING,
                f"{file} has {access.summary}: embedq refuses files that other users can write",
                remedy,
            )
        elif not mode & stat.S_IWUSR:
            yield Finding(
                Severity.WARNING,
                f"{file} has {access.summary}: the host cannot write to it",
                remedy,
            )
        elif mode & ~PRIVATE_MODE:
            yield Finding(
                Severity.WARNING,
                f"{file} has {access.summary}: other users can read the messages",
                f"{remedy}; the next host also does this automatically",
            )
    if not os.access(path.parent, os.W_OK | os.X_OK):
        yield Finding(
            Severity.WARNING,
            f"user {user} cannot write to {path.parent}, so only read-only commands work",
            "grant write permission on the directory to the user that runs the host",
        )
    folder = access_of(path.parent, path.parent.stat())
    if folder.mode & stat.S_IWOTH and not folder.mode & stat.S_ISVTX:
        yield Finding(
            Severity.WARNING,
            f"{path.parent} is world-writable, so any user can replace the database",
            world_writable_hint(path, folder),
        )


def _check_filesystem(path: Path, facts: Facts) -> Iterator[Finding]:
    try:
        kind = filesystem_of(path)
    except NetworkFilesystem as error:
        facts.append(("file system", str(error.details.get("filesystem"))))
        yield Finding(Severity.WARNING, error.message, error.hint or "")
    else:
        facts.append(("file system", kind or "unknown on this platform"))
        if warning := filesystem_warning(kind):
            yield Finding(Severity.WARNING, warning)


def _check_disk(path: Path, facts: Facts) -> Iterator[Finding]:
    free, watermark = free_bytes(path.parent), _watermark()
    if free >= minimum_bytes(watermark):
        with suppress(EmbedqError):  # another check reports a database that cannot be read
            free += ReadOnlyStore(path).read(free_page_bytes)
    facts.append(("disk", f"{size(free)} free, puts are refused below {size(watermark)}"))
    if free < watermark:
        yield Finding(
            Severity.WARNING,
            f"the disk has {size(free)} free: new puts are refused, but consumers continue",
            "free disk space; puts resume within a second",
        )
    elif free < _LOW_DISK_FACTOR * watermark:
        yield Finding(
            Severity.WARNING,
            f"the disk has {size(free)} free; below {size(watermark)} puts are refused",
            "free disk space soon",
        )


def _check_live_host(path: Path, owner: Owner | None) -> Iterator[Finding]:
    if owner is not None and owner.alive and owner.pid is not None and is_suspended(owner.pid):
        text = f"the host (process {owner.pid}) is suspended, so no process can put or consume"
        yield Finding(Severity.WARNING, text, resume_hint(owner.pid))
    elif (host := find_host(path)) is not None and not responds(host) and find_host(path) == host:
        error = unresponsive_host(host)
        yield Finding(Severity.WARNING, error.message, error.hint or "")
    elif host is not None:
        yield from _check_release(path)


def _check_release(path: Path) -> Iterator[Finding]:
    """Report a host of another release."""
    try:
        with observe_host(str(path)):
            return
    except WrongVersion as error:
        yield Finding(Severity.WARNING, error.message, error.hint or "")
    except (EmbedqError, OSError):
        return  # a user who may read the database need not have access to the host


def _check_last_host(path: Path, owner: Owner | None, facts: Facts) -> Iterator[Finding]:
    if owner is None or owner.alive:
        return
    facts.append(("last host", "clean shutdown" if owner.clean else "unclean shutdown"))
    if owner.clean:
        return
    crash_log = read(path.with_name(f"{path.name}.fatal"))
    crash = ""
    if crash_log is not None and crash_log.fatal and crash_log.epoch == owner.epoch:
        crash = f" ({crash_log.fatal})"
    if owner.same_boot:
        yield Finding(
            Severity.NOTE,
            f"the last host (process {owner.pid}) exited unexpectedly{crash}; the machine has "
            "not rebooted since",
            "start the application: it recovers the database and redelivers interrupted messages",
        )
    else:
        yield Finding(
            Severity.NOTE,
            f"the last host exited unexpectedly{crash}, and the machine may have rebooted since",
            "the next host verifies the database in the background, or run `embedq check` now",
        )


def _check_wal(path: Path, owner: Owner | None, facts: Facts) -> Iterator[Finding]:
    try:
        length = path.with_name(f"{path.name}-wal").stat().st_size
    except FileNotFoundError:
        length = 0
    host = owner.pid if owner is not None and owner.alive else None
    readers = [pid for pid in readers_of(str(path)) if pid != host]
    others = ", ".join(map(str, readers))
    facts.append(("log", f"{size(length)}" + (f", read by processes {others}" if others else "")))
    if length > LIMITS.wal_limit_bytes:
        yield Finding(
            Severity.WARNING,
            f"the write-ahead log is {size(length)}, above {size(LIMITS.wal_limit_bytes)}, "
            f"because a reader holds an old snapshot (processes: {others or 'unknown'})",
            "stop the reader or end its transaction, so that the host can reuse the log",
        )
    elif length and (owner is None or not owner.alive) and not has_foreign_wal(path):
        yield Finding(
            Severity.NOTE,
            f"the write-ahead log ({number(length)} bytes) has not been checkpointed",
            "keep the -wal file with the database; the next host applies it",
        )


def _watermark() -> int:
    return LIMITS.disk_watermark_bytes


# Checks of the database contents

#: Deliveries that run longer than this are reported as possibly stuck.
_STUCK_S: Final = 600.0
#: How many of the oldest unfinished job calls are compared with the running workers.
_CALLS_CHECKED: Final = 100_000
_MANY_DEAD: Final = 5
_NEARLY_FULL: Final = 0.9
#: Transports store metadata in queues with this prefix, which have no consumers.
_METADATA_PREFIX: Final = "@"


def _structure_findings(found: Iterable[str]) -> Iterator[Finding]:
    """Convert the output of SQLite's quick_check to findings."""
    for line in found:
        yield Finding(
            Severity.DAMAGE,
            f"SQLite quick_check: {line}",
            "stop the host, then run `embedq salvage SOURCE TARGET` or restore a backup",
        )


def _check_contents(
    view: StandaloneReader, owner: Owner | None, snapshot: OfflineStats, facts: Facts
) -> Iterator[Finding]:
    """Yield findings about queues and groups, and append to `facts`."""
    alive = owner is not None and owner.alive
    clean = bool(view.meta.get("clean"))
    facts.append(("epoch", str(view.meta.get("epoch"))))
    facts.append(("counts", "saved at the last clean shutdown" if clean else "computed now"))
    messages = sum(queue.length for queue in snapshot.queues)
    dead = sum(queue.dead for queue in snapshot.queues)
    content = f"{pluralize(messages, 'message')}, {pluralize(dead, 'dead letter')}"
    facts.append(("content", f"{content} in {pluralize(len(snapshot.queues), 'queue')}"))
    if times := {q.name: q.oldest_at for q in snapshot.queues if q.oldest_at is not None}:
        oldest = min(times, key=times.__getitem__)
        seconds = (snapshot.at_ms - times[oldest]) / 1000
        text = f"{age(seconds)} in {oldest}, put {iso(times[oldest])}"
        facts.append(("oldest message", text))
    queues, groups = view.catalogue()
    names = {row.id: row.name for row in queues}
    # External readers such as Spark commit offsets and never hold leases.
    offset_groups = {(names.get(row.queue), row.name) for row in groups if row.hold_ms is not None}
    for queue in snapshot.queues:
        yield from _check_queue(queue)
        yield from _check_missing_group(queue, snapshot.at_ms)
        for group in queue.groups:
            yield from _check_group(queue, group, snapshot, alive=alive)
            external = (queue.name, group.name) in offset_groups
            yield from _check_unused_group(queue, group, alive=alive, external=external)


def _check_jobs(view: StoreView, *, alive: bool) -> Iterator[Finding]:
    """Report problems of the workers, and calls that no running worker knows."""
    try:
        with view.host() as host:
            processes = [] if host is None else host.admin.processes()
    except EmbedqError:
        return  # another check reports a host that does not respond, or runs another release
    if alive and host is None:  # it accepts no connections
        return
    yield from check_workers(processes)
    for calls in unknown_calls(view.job_backlog(_CALLS_CHECKED), processes):
        text, hint = describe_unknown(calls, view.store.path)
        if not alive:
            hint = "no host is running; start the application, as with `embedq run MODULE:broker`"
        yield Finding(Severity.WARNING if alive else Severity.NOTE, text, hint)


def _check_outboxes(view: StandaloneReader, facts: Facts) -> Iterator[Finding]:
    """Yield findings from the latest reports of the relays, and append to `facts`."""
    now, summaries = view.now_ms(), []
    for status in view.outbox_reports():
        rows = pluralize(status.pending, "pending row")
        summaries.append(f"{status.name}: {rows} at {iso(status.at_ms)}")
        for text, hint in outbox_problems(status, now):
            yield Finding(Severity.WARNING, text, hint)
    if summaries:
        facts.append(("outboxes", "; ".join(summaries)))


def _check_queue(queue: QueueCount) -> Iterator[Finding]:
    if queue.dead:
        many = queue.dead > max(_MANY_DEAD, queue.stored // 10)
        yield Finding(
            Severity.WARNING if many else Severity.NOTE,
            f"queue {queue.name!r} has {pluralize(queue.dead, 'dead letter')}",
            f"inspect with `embedq dead list {quote(queue.name)}`, then redrive or purge",
        )
    if queue.paused:
        yield Finding(
            Severity.NOTE,
            f"queue {queue.name!r} is paused with {pluralize(queue.length, 'message')} waiting",
            f"embedq resume {quote(queue.name)}",
        )
    limit = queue.policy.max_length
    if limit is not None and queue.length >= limit * _NEARLY_FULL:
        yield Finding(
            Severity.WARNING,
            f"queue {queue.name!r} holds {queue.length:,} of at most {limit:,} messages",
            "add consumers, or increase max_length",
        )
    if queue.stranded:
        more = " or more" if queue.stranded == STRANDED_MAX else ""
        yield Finding(
            Severity.WARNING,
            f"queue {queue.name!r} has {pluralize(queue.stranded, 'stranded message')}{more} that "
            "no group will receive, because its first group started at the end",
            'create a group with start="beginning" to consume them, or purge the queue',
        )


def _check_missing_group(queue: QueueCount, now_ms: int) -> Iterator[Finding]:
    """Report messages that no group will settle."""
    if not queue.length or queue.groups or queue.name.startswith(_METADATA_PREFIX):
        return
    retain = queue.policy.retain_ms
    if retain is not None and queue.oldest_at is not None and queue.oldest_at < now_ms - retain:
        yield Finding(Severity.WARNING, describe_unsettled(queue.name), UNSETTLED_HINT)
    else:
        yield Finding(
            Severity.NOTE,
            f"queue {queue.name!r} has {pluralize(queue.length, 'message')} but no consumer group",
            "register a consumer, or purge the queue" if retain is None else UNSETTLED_HINT,
        )


def _check_group(
    queue: QueueCount, group: GroupCount, snapshot: OfflineStats, *, alive: bool
) -> Iterator[Finding]:
    name = f"{queue.name!r}/{group.name!r}"
    if group.leased and group.leased_at is not None:
        seconds = (snapshot.at_ms - group.leased_at) / 1000
        if seconds > max(_STUCK_S, 4 * queue.policy.lease_ms / 1000):
            yield Finding(
                Severity.WARNING,
                f"group {name}: a delivery has been running for {age(seconds)}",
                "check for a stuck handler; set timeout= on the consumer, or restart to redeliver",
            )
    if group.interrupted:
        noun = "delivery" if group.interrupted == 1 else "deliveries"
        hint = "no action needed: they will be redelivered, one at a time"
        if not alive:
            hint = "start the application: it redelivers those whose handler had not finished"
        yield Finding(
            Severity.NOTE,
            f"group {name}: {group.interrupted:,} {noun} interrupted by a host crash",
            hint,
        )


def _check_unused_group(
    queue: QueueCount, group: GroupCount, *, alive: bool, external: bool
) -> Iterator[Finding]:
    """Report a group that has ready messages but is not consuming them."""
    ready = group.waiting - group.delayed
    if ready <= 0 or group.leased or queue.paused:
        return
    ahead = [each for each in queue.groups if each.waiting + each.leased < ready]
    behind = bool(ahead)
    if behind or group.name != "default" or (len(queue.groups) > 1 and alive):
        # A newer group can be ahead only because it started later, so either may be the mistake.
        unclear = behind and queue.groups.index(ahead[0]) > queue.groups.index(group)
        command = delete_group_command(queue.name, "NAME" if unclear else group.name)
        yield Finding(
            Severity.WARNING if behind and not (external or group.interrupted) else Severity.NOTE,
            f"group {queue.name!r}/{group.name!r} is idle with "
            f"{pluralize(ready, 'message')} waiting"
            + (f", and is behind group {ahead[0].name!r}" if behind else ""),
            "messages are kept until every group has consumed them; start its consumer or, if a "
            f"group is unused or mistyped, discard it and its backlog with {command}",
        )
