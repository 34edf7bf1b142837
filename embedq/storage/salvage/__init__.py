"""Recover the readable contents of a damaged database into a new file.

`image` copies the database and applies its WAL, `scanner` finds the rows that SQLite cannot read,
and `rebuilder` turns them into a consistent database. The source is never modified.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from itertools import product
from mmap import ACCESS_READ, mmap
from pathlib import Path
from typing import Final, NamedTuple

from embedq.clock import Clock, SystemClock, to_ms
from embedq.errors import InvalidOption, NotAnEmbedqFile, SchemaTooNew, StoreCorrupt
from embedq.platform.files import sync_file, sync_folder
from embedq.platform.retry import remove_file, replace_file
from embedq.storage import format2, schema
from embedq.storage.connection import open_immutable, translate_error
from embedq.storage.disk.files import (
    check_name,
    check_platform,
    create_private,
    translate_os_error,
)
from embedq.storage.disk.wal import refuse_foreign_wal
from embedq.storage.fileformat import Pages, decode_text
from embedq.storage.salvage.image import Image, make_image
from embedq.storage.salvage.rebuilder import Rebuilder
from embedq.storage.salvage.scanner import (
    NUMBERS,
    Range,
    Row,
    RowScanner,
    Shape,
    gaps,
    roots_of,
    shapes_of,
)

Progress = Callable[[str, int], object]

_PROGRESS_ROWS: Final = 10_000

#: The effect of losing rows from tables for which no id range is reported.
_CONSEQUENCES: Final = {
    "delivery": "attempts may start again at 1, and settled messages may be delivered again",
    "dedup": "a repeated put may be stored twice",
    "session": "some deliveries have no worker name",
    "stage": "a staged Spark batch must be written again",
    "sink": "a repeated Spark batch may be stored twice",
    "job": "some job results are lost",
    "job_step": "some finished steps will run again",
    "job_step_error": "some failed steps will run again",
    "job_step_failure": "some timelines lack failed steps",
    "job_state": "some jobs will get another id, or continue although they were cancelled",
    "job_key": "a unique job may be enqueued twice",
    "job_failure": "some earlier errors of jobs are lost",
    "expired_job": "some jobs that had errors are no longer listed",
    "job_wait": "some jobs will wait again, and may enqueue their children twice",
    "job_child": "some child jobs will run again",
    "job_signal": "some signals must be sent again",
    "job_cancellation": "some children of cancelled jobs will run",
    "job_signature": "a search may miss positional arguments until the application has started",
    "job_log": "some log records of jobs are lost",
    "failure_handler": "failure handlers are not enqueued until the application has started",
    "step_run": "the history lacks some steps",
    "outbox_key": "an outbox row may be relayed twice, and some job ids no longer resolve",
    "queue_history": "the charts lack some intervals",
    "job_history": "the job statistics lack some attempts",
    "rate_usage": "a rate limit may be exceeded for one period",
    "quota": "some values that were set for quotas at run time are lost",
    "redaction": "commands may show secrets until the application has started",
    "schedule": "some schedules will not catch up on missed ticks",
    "schedule_job": "a tick may overlap an earlier run of its schedule",
}


class Lost(NamedTuple):
    """An unreadable range of row ids. The rows are lost, or had already been deleted."""

    table: str
    first: int
    last: int


class Missing(NamedTuple):
    """Ranges of row ids by table: `holes` were unreadable, and `spans` were read completely."""

    holes: dict[str, list[Range]]
    spans: dict[str, list[Range]]


@dataclass(slots=True)
class SalvageReport:
    """The result of `salvage`.

    Attributes:
        path: The new database.
        whole: Whether the source was structurally intact.
        counts: The number of rows per table in the new database.
        lost: The ranges of row ids that could not be read.
        damaged: The number of messages that became dead letters with reason `corrupt`.
        dropped: The number of orphaned or invalid rows dropped per table.
        lost_frames: The number of damaged WAL frames. Their rows may be absent from `lost`.
        notes: Descriptions of the repairs that were made.
    """

    path: Path
    whole: bool
    counts: dict[str, int] = field(default_factory=dict)
    lost: list[Lost] = field(default_factory=list)
    damaged: int = 0
    dropped: dict[str, int] = field(default_factory=dict)
    lost_frames: int = 0
    notes: list[str] = field(default_factory=list)


def salvage(
    source: str | os.PathLike[str],
    target: str | os.PathLike[str],
    *,
    progress: Progress | None = None,
    clock: Clock | None = None,
) -> SalvageReport:
    """Recover the readable contents of a database into a new file.

    Messages with a valid checksum keep their seq and deliveries, and stranded messages become
    deliverable. Other messages become dead letters with reason `corrupt`. Rows are found even if
    the header, schema or interior pages are destroyed. A deleted message can reappear only if the
    WAL is damaged, or both the freelist and the pointer map are.

    Stop the host first. Salvage needs free space of twice the size of the source.

    Args:
        source: The damaged database. It is only read.
        target: The new file. It must not exist, and is not created on failure.
        progress: Called with the current phase and the number of rows read.
        clock: Supplies the timestamp of new dead letters.

    Returns:
        A report of what was recovered, repaired and lost.

    Raises:
        InvalidOption: `source` does not exist, or `target` exists or cannot be created.
        NotAnEmbedqFile: `source` belongs to another application.
        SchemaTooNew: A newer version of embedq wrote `source`.
        StoreCorrupt: No embedq data is readable, or the -wal file belongs to another file.
        StoreFull: There is no space for the new file.
        StoreFailed: An I/O error occurred.
    """
    check_platform()
    check_name(target, "salvage target", "target")
    old, new = Path(source).absolute(), Path(target).absolute()
    report = progress or (lambda _phase, _rows: None)
    now = to_ms((clock or SystemClock()).time())
    _check_paths(old, new)
    refuse_foreign_wal(old)
    try:
        with ExitStack() as stack:
            copy = stack.enter_context(_temporary_file(new, ".image"))
            part = stack.enter_context(_temporary_file(new, ".part"))
            report("copying", 0)
            salvaged = _rebuild(make_image(old, copy), part, new, now, report)
            has_data = any(salvaged.counts[table] for table in ("queue", "msg", "dead"))
            if not has_data and not salvaged.whole:
                raise StoreCorrupt(
                    f"no embedq data could be read from {old}",
                    hint="restore a backup; if there is none, keep the file and its -wal",
                )
            report("syncing", 0)
            sync_file(part)
            _check_paths(old, new)
            replace_file(part, new)
            sync_folder(new.parent)
    except OSError as error:
        raise translate_os_error(new, f"salvage {old}", error) from error
    except sqlite3.Error as error:
        raise translate_error(error, str(new)) from error
    return salvaged


def _check_paths(old: Path, new: Path) -> None:
    if not old.is_file():
        raise InvalidOption(f"cannot salvage {old}: no such file", argument="source")
    if new.exists() or new.is_symlink():
        raise InvalidOption(
            f"salvage target {new} already exists", hint="choose a new path", argument="target"
        )
    if not new.parent.is_dir():
        raise InvalidOption(
            f"the folder of {new} does not exist",
            hint="create the folder first",
            argument="target",
        )


@contextmanager
def _temporary_file(new: Path, suffix: str) -> Iterator[Path]:
    """Create a private temporary file next to the target; remove it unless it was renamed."""
    path = new.with_name(new.name + suffix)
    try:
        create_private(path)
    except FileExistsError as error:
        raise InvalidOption(
            f"{path} exists: another salvage is running or was killed",
            hint="remove it if no salvage is running",
            argument="target",
        ) from error
    try:
        yield path
    finally:
        for each in ("", "-wal", "-shm"):  # Apple's SQLite keeps the last two after closing
            remove_file(f"{path}{each}", missing_ok=True)


def _rebuild(image: Image, part: Path, new: Path, now: int, report: Progress) -> SalvageReport:
    tables = _tables_if_intact(image)
    version = _version_of(image, tables)
    with closing(sqlite3.connect(str(part), isolation_level=None)) as connection:
        connection.execute(f"PRAGMA page_size={image.page_size}")
        connection.execute("PRAGMA auto_vacuum=INCREMENTAL")
        # The temporary file need not survive a crash.
        connection.execute("PRAGMA journal_mode=OFF")
        connection.execute("PRAGMA synchronous=OFF")
        # Only the objects of the first two versions have the same root pages in every file.
        fixed = min(version, format2.VERSION)
        schema.migrate(connection, 0, schema.MIGRATIONS[:fixed])
        roots = dict(connection.execute("SELECT name, rootpage FROM sqlite_schema"))
        schema.migrate(connection, fixed)
        shapes = shapes_of(connection)
        connection.execute("BEGIN")
        rebuilder = Rebuilder(connection, shapes, now)
        salvaged = SalvageReport(new, whole=tables >= set(schema.tables_of(version)))
        add = _counting(rebuilder, report)
        if salvaged.whole:
            missing = _read_intact(image, shapes, add)
            rebuilder.recover_stranded()
        else:
            missing = _read_damaged(image, shapes, roots, add)
        rebuilder.finish()
        format2.convert_rows(connection)  # a damaged header does not show the true version
        connection.execute("COMMIT")
        connection.execute("PRAGMA journal_mode=WAL")
        report("checking", 0)
        _complete_report(connection, rebuilder, missing, salvaged)
    salvaged.lost_frames = image.lost_frames
    return salvaged


def _counting(rebuilder: Rebuilder, report: Progress) -> Callable[[Row], None]:
    count = 0

    def add(row: Row) -> None:
        nonlocal count
        rebuilder.add(row)
        count += 1
        if count % _PROGRESS_ROWS == 0:
            report("reading", count)

    return add


def _names(connection: sqlite3.Connection) -> set[str]:
    """Return the names of the tables and indexes, and "table.column" for each column."""
    rows = connection.execute(
        "SELECT name FROM sqlite_schema UNION ALL SELECT s.name||'.'||c.name "
        "FROM sqlite_schema s,pragma_table_info(s.name) c WHERE s.rootpage"
    )
    return {name for (name,) in rows}


def _tables_if_intact(image: Image) -> set[str]:
    """Return the result of `_names`, or an empty set if the integrity check fails."""
    if not image.sound:
        return set()
    try:
        with closing(open_immutable(image.path)) as connection:
            connection.text_factory = decode_text  # the output may quote damaged names
            if connection.execute("PRAGMA integrity_check(1)").fetchone()[0] != "ok":
                return set()
            return _names(connection)
    except (sqlite3.DatabaseError, UnicodeDecodeError):
        # UnicodeDecodeError: SQLite's message quotes a damaged name. The row scanner takes over.
        return set()


def _version_of(image: Image, tables: set[str]) -> int:
    """Return the schema version, rejecting an intact database that is foreign or too new."""
    is_embedq = tables >= set(schema.FIRST_TABLES)
    if tables and not is_embedq and image.application != schema.APPLICATION_ID:
        raise NotAnEmbedqFile(
            "the file to salvage is an SQLite database of another application",
            hint="choose another file; nothing was written",
        )
    version = image.version or 0
    if 0 < version <= schema.VERSION:
        return version
    if version > schema.VERSION and is_embedq and tables not in _known_names():
        raise SchemaTooNew(
            f"the file to salvage has schema version {version}; this embedq reads versions up to "
            f"{schema.VERSION}",
            hint="upgrade embedq",
        )
    return schema.VERSION


def _known_names() -> list[set[str]]:
    """Return the names in each schema that this release can read."""
    names = []
    for version, jobs in product(range(1, schema.VERSION + 1), (False, True)):
        with schema.empty_database(version, jobs=jobs) as connection:
            names.append(_names(connection))
    return names


def _read_intact(image: Image, shapes: dict[str, Shape], add: Callable[[Row], None]) -> Missing:
    """Read the rows of a structurally intact image with SQLite."""
    missing = Missing({}, {})
    with closing(open_immutable(image.path)) as connection:
        connection.text_factory = decode_text
        stored = schema.definitions(connection)
        for table, shape in shapes.items():
            if table not in stored:
                continue
            for values in connection.execute(f"SELECT * FROM {table}"):
                fitted = shape.fit(list(values))
                if fitted is not None:
                    add(Row(table, fitted))
                elif shape.numbered:
                    missing.holes.setdefault(table, []).append(Range(values[0], values[0]))
        for values in connection.execute(f"SELECT name, seq FROM {NUMBERS}"):
            add(Row(NUMBERS, values))
    return missing


def _read_damaged(
    image: Image, shapes: dict[str, Shape], roots: dict[str, int], add: Callable[[Row], None]
) -> Missing:
    """Parse the pages directly. `roots` is used where the schema is unreadable."""
    if not image.path.stat().st_size:
        return Missing({}, {})
    with image.path.open("rb") as file, mmap(file.fileno(), 0, access=ACCESS_READ) as data:
        pages = Pages(data, image.page_size)
        try:
            mixed = image.lost_frames > 0
            scanner = RowScanner(pages, roots | roots_of(pages), shapes, mixed=mixed)
            for row in scanner.rows():
                add(row)
            for row in scanner.stray_rows(image.strays):
                add(row)
        finally:
            pages.close()
    return Missing(scanner.holes, scanner.spans)


def _complete_report(
    connection: sqlite3.Connection, rebuilder: Rebuilder, missing: Missing, salvaged: SalvageReport
) -> None:
    found = connection.execute("PRAGMA integrity_check(1)").fetchone()[0]
    if found != "ok":
        raise StoreCorrupt(f"{salvaged.path}: the new file failed its integrity check: {found}")
    for table in shapes_of(connection):
        count = connection.execute(f"SELECT count(*) FROM {table}").fetchone()[0]
        salvaged.counts[table] = count
    salvaged.lost += [Lost("msg", seq, seq) for seq in rebuilder.left_out()]
    salvaged.damaged = rebuilder.damaged
    salvaged.dropped = rebuilder.dropped
    salvaged.notes = rebuilder.notes
    salvaged.notes += [
        f"a part of table {table} could not be read: {_CONSEQUENCES[table]}"
        for table in schema.TABLES
        if table in missing.holes and table in _CONSEQUENCES
    ]
    for table, end in (("msg", rebuilder.last_seq), ("dead", rebuilder.last_letter)):
        lost = gaps(missing.holes.get(table, ()), missing.spans.get(table, ()), end)
        salvaged.lost += [Lost(table, first or 1, last or end) for first, last in lost]
