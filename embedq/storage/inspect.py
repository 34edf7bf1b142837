"""The full read-only integrity check behind `embedq check`.

On a running store the check holds one snapshot for its whole duration. `embedq.storage.verify` is
the incremental check that the host runs.
"""

from __future__ import annotations

import os
import re
import sqlite3
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote

from embedq.envelope.ids import KEY_BYTES, SEQ_MAX
from embedq.envelope.lifecycle import Outcome
from embedq.errors import InvalidOption, NotAnEmbedqFile, StoreCorrupt
from embedq.platform.standard_descriptors import reserve_standard_descriptors
from embedq.policy import QueuePolicy
from embedq.storage import schema, statements
from embedq.storage.connection import open_immutable
from embedq.storage.disk.wal import refuse_foreign_wal
from embedq.storage.fileformat import read_wal
from embedq.storage.read import jobs as job_queries
from embedq.storage.rows import ATTEMPT_MASK
from embedq.storage.verify import CHECKSUM_COLUMNS, is_intact

_MAX_INTEGRITY_ERRORS: Final = 100
_MAX_LISTED: Final = 5
_LITESTREAM_TABLES: Final = frozenset({"table _litestream_lock", "table _litestream_seq"})

_SALVAGE: Final = "stop the host and run `embedq salvage SOURCE TARGET`, or restore a backup"
_DEAD_LETTERED: Final = (
    "the host dead-letters these messages when it reads them; others are unaffected"
)
_BUG: Final = (
    "keep a copy of the file and report a bug; `embedq salvage SOURCE TARGET` removes these rows"
)


#: Called with (current step, steps completed, total steps).
Progress = Callable[[str, int, int], object]


class Severity(StrEnum):
    """The severity of a finding."""

    DAMAGE = "damage"  # data is lost or inconsistent
    WARNING = "warning"  # unexpected, but the store works
    NOTE = "note"  # informational


class Finding(NamedTuple):
    """One finding of a check: a description (`what`) and a suggested action (`hint`)."""

    severity: Severity
    what: str
    hint: str = ""


@dataclass(slots=True)
class CheckReport:
    """The result of `check`.

    Attributes:
        path: The database file.
        findings: The findings, most severe first.
        pages: The number of pages checked.
        messages: The number of messages checked.
        letters: The number of dead letters checked.
    """

    path: str
    findings: list[Finding] = field(default_factory=list)
    pages: int = 0
    messages: int = 0
    letters: int = 0

    @property
    def sound(self) -> bool:
        """Whether no finding has severity `damage`."""
        return all(finding.severity is not Severity.DAMAGE for finding in self.findings)


def check(
    file: str | os.PathLike[str] | sqlite3.Connection, *, progress: Progress | None = None
) -> CheckReport:
    """Check a database for corruption, inconsistent rows and stranded messages.

    The database is not modified.

    Args:
        file: A path or an open connection. With a path, the -wal file is checked too.
        progress: Called with (current step, steps completed, total steps).

    Returns:
        A report with all findings.

    Raises:
        InvalidOption: The file does not exist.
        NotAnEmbedqFile: The database belongs to another application.
        SchemaTooNew: A newer version of embedq wrote the file.
        StoreCorrupt: The -wal file belongs to another database file.
    """
    if isinstance(file, sqlite3.Connection):
        return _Check(file, _path_of(file)).run(progress)
    path = Path(file).absolute()
    if not path.is_file():
        raise InvalidOption(f"cannot check {path}: no such file", argument="path")
    reserve_standard_descriptors()
    log = path.with_name(f"{path.name}-wal")
    live = log.exists() and log.stat().st_size > 0
    with closing(_open_with_wal(path) if live else open_immutable(path)) as connection:
        found = _Check(connection, str(path))
        found.report.findings += _check_wal(log) if live else []
        return found.run(progress)


def _open_with_wal(path: Path) -> sqlite3.Connection:
    refuse_foreign_wal(path)
    uri = f"file:{quote(os.fsencode(path))}?mode=ro"
    connection = sqlite3.connect(uri, uri=True, isolation_level=None, timeout=5)
    connection.execute("PRAGMA query_only=1")
    connection.execute("BEGIN")  # all checks see the same snapshot
    return connection


def _path_of(connection: sqlite3.Connection) -> str:
    files = connection.execute("PRAGMA database_list").fetchall()
    return next((file for _, name, file in files if name == "main"), "") or "the database"


def _check_wal(path: Path) -> list[Finding]:
    content = path.read_bytes()
    log = read_wal(content)
    usable_frames = 0 if log is None else log.usable_frames
    findings = [
        Finding(
            Severity.NOTE,
            f"{path.name} holds {usable_frames} pages that may not be in the database file yet",
            "a host is running or did not shut down cleanly; keep both files together",
        )
    ]
    # A concurrent write also looks like damage, so report it only if the WAL is unchanged.
    if log is not None and usable_frames < log.committed and path.read_bytes() == content:
        findings.append(
            Finding(
                Severity.DAMAGE,
                f"{path.name} is damaged after frame {usable_frames}: SQLite will discard "
                f"{log.committed - usable_frames} committed frames",
                f"opening the store would drop them; {_SALVAGE}",
            )
        )
    return findings


_OUTCOMES: Final = ", ".join(str(int(outcome)) for outcome in Outcome)

#: (severity, description, query, hint). Each query counts violations and returns the first.
_INVARIANTS: Final[tuple[tuple[Severity, str, str, str], ...]] = (
    (
        Severity.DAMAGE,
        "messages belong to no queue",
        "SELECT count(*), min(seq) FROM msg WHERE queue NOT IN (SELECT id FROM queue)",
        _SALVAGE,
    ),
    (
        Severity.DAMAGE,
        "deliveries belong to no message",
        "SELECT count(*), min(seq) FROM delivery WHERE seq NOT IN (SELECT seq FROM msg)",
        _SALVAGE,
    ),
    (
        Severity.WARNING,
        "deliveries belong to no group",
        (
            "SELECT count(*), min(seq) FROM delivery "
            "WHERE grp NOT IN (SELECT id FROM consumer_group) "
            f"AND '{statements.REMOVED_GROUP}'||grp NOT IN (SELECT key FROM meta)"
        ),
        _BUG,
    ),
    (
        Severity.DAMAGE,
        "deliveries have an invalid outcome",
        (
            "SELECT count(*), min(seq) FROM delivery "
            # A row with attempt 0 and no outcome only records a tail position or a suspension.
            f"WHERE (outcome IS NULL) <> (ended IS NULL) AND attempt & {ATTEMPT_MASK} "
            f"OR outcome NOT IN ({_OUTCOMES})"
        ),
        _SALVAGE,
    ),
    (
        Severity.WARNING,
        "messages have several open deliveries to one group",
        (
            "SELECT count(*), min(seq) FROM (SELECT seq FROM delivery WHERE ended IS NULL "
            "GROUP BY seq, grp HAVING count(*) > 1)"
        ),
        _BUG,
    ),
    (
        Severity.DAMAGE,
        "dead letters belong to no queue",
        "SELECT count(*), min(id) FROM dead WHERE queue NOT IN (SELECT id FROM queue)",
        _SALVAGE,
    ),
    (
        Severity.DAMAGE,
        "groups belong to no queue",
        "SELECT count(*), min(id) FROM consumer_group WHERE queue NOT IN (SELECT id FROM queue)",
        _SALVAGE,
    ),
    (
        Severity.WARNING,
        "dedup keys belong to no queue",
        (
            "SELECT count(*), min(seq) FROM dedup WHERE queue NOT IN (SELECT id FROM queue) "
            f"AND queue NOT IN ({statements.META_KEPT_KEYS}) AND queue >= 0"
        ),  # negative ids hold rate usage; see `format2`
        _BUG,
    ),
    (
        Severity.DAMAGE,
        "messages have an invalid priority",
        "SELECT count(*), min(seq) FROM msg WHERE priority NOT BETWEEN 0 AND 9",
        _SALVAGE,
    ),
)

#: Messages above the highest seq that the last host saved for their queue.
_BEYOND_LAST: Final = (
    "SELECT q.name, count(*), min(seq) FROM msg JOIN queue q ON q.id = msg.queue "
    "WHERE seq > q.last GROUP BY q.id"
)

#: Columns that contain seqs, which must not exceed `seq_reserved`.
_SEQ_COLUMNS: Final = (
    ("messages", "seq", "msg", 1),
    ("dead letters", "seq", "dead", 1),
    ("deliveries", "seq", "delivery", 1),
    ("dedup keys", "seq", "dedup", 1),
    ("groups", "floor", "consumer_group", 0),
)


def _counted(count: object, text: str) -> str:
    """Prefix a count to a plural noun and "have" or "belong", which become singular for 1."""
    if count == 1:
        noun, verb, rest = re.split(r" (belong|have)\b", text, maxsplit=1)
        noun = re.sub("ies$", "y", noun).removesuffix("s")
        text = f"{noun} {'has' if verb == 'have' else 'belongs'}{rest}"
    return f"{count} {text}"


def _name(step: Callable[[], bool | None]) -> str:
    return step.__name__.removeprefix("_check_")


class _Check:
    """The state of a running check."""

    def __init__(self, connection: sqlite3.Connection, path: str) -> None:
        self.report = CheckReport(path)
        self._connection = connection
        self._meta: dict[str, object] = {}

    def run(self, progress: Progress | None = None) -> CheckReport:
        before = self._connection.text_factory
        # Invalid UTF-8 must not abort the check.
        self._connection.text_factory = lambda data: data.decode(errors="replace")
        try:
            if self._run_step(self._check_identity):
                steps = (
                    self._check_structure,
                    self._check_schema,
                    self._check_meta,
                    self._check_invariants,
                    self._check_seqs,
                    self._check_settings,
                    self._check_bodies,
                    self._check_counts,
                )
                for done, step in enumerate(steps):
                    if progress is not None:
                        progress(_name(step), done, len(steps))
                    self._run_step(step)
        finally:
            self._connection.text_factory = before
        order = list(Severity)
        self.report.findings.sort(key=lambda finding: order.index(finding.severity))
        return self.report

    def _run_step(self, step: Callable[[], bool | None]) -> bool:
        try:
            return step() is not False
        except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
            # UnicodeDecodeError: SQLite's message quotes a damaged name.
            text = f"the {_name(step)} check could not finish: {error}"
            self._report(Severity.DAMAGE, text, _SALVAGE)
            return False

    def _report(self, severity: Severity, what: str, hint: str = "") -> None:
        self.report.findings.append(Finding(severity, what, hint))

    def _one(self, sql: str) -> tuple[object, ...]:
        row: tuple[object, ...] = self._connection.execute(sql).fetchone()
        return row

    def _check_identity(self) -> bool:
        names = {row[0] for row in self._connection.execute("SELECT name FROM sqlite_schema")}
        try:
            version = schema.version_of(self._connection, self.report.path)
        except NotAnEmbedqFile:
            if not names >= set(schema.FIRST_TABLES):
                raise
            self._report(Severity.DAMAGE, "the application id in the header is damaged", _SALVAGE)
            return True
        if version == 0:
            self._report(Severity.NOTE, "the file is empty: it has not been opened as a store yet")
        return version > 0

    def _check_structure(self) -> None:
        self.report.pages = int(str(self._one("PRAGMA page_count")[0]))
        for (line,) in self._connection.execute(
            f"PRAGMA integrity_check({_MAX_INTEGRITY_ERRORS})"
        ):
            if line != "ok":
                self._report(Severity.DAMAGE, f"SQLite integrity check: {line}", _SALVAGE)

    def _check_schema(self) -> None:
        version = int(str(self._one("PRAGMA user_version")[0]))
        listing = "SELECT type || ' ' || name, sql FROM sqlite_schema"
        actual = dict(self._connection.execute(listing))
        jobs = "table job_step" in actual or "index job_expires" in actual
        with schema.empty_database(version or schema.VERSION, jobs=jobs) as fresh:
            expected = dict(fresh.execute(listing))
        for name in sorted(expected.keys() - actual.keys()):
            self._report(Severity.DAMAGE, f"{name} is missing", _SALVAGE)
        if actual.keys() & _LITESTREAM_TABLES:
            hint = (
                "Python and Litestream both need SQLite 3.51.3 or later to share a file safely; "
                f"this Python has {sqlite3.sqlite_version}"
            )
            self._report(Severity.NOTE, "the file is or was replicated with Litestream", hint)
        for name in sorted(actual.keys() - expected.keys() - _LITESTREAM_TABLES):
            hint = "drop it: additional schema objects can make the store fail"
            self._report(Severity.WARNING, f"{name} is not part of the embedq schema", hint)
        for name in sorted(expected.keys() & actual.keys()):
            if expected[name] != actual[name]:
                self._report(Severity.WARNING, f"{name} has an unexpected definition", _SALVAGE)

    def _check_meta(self) -> None:
        self._meta = dict(self._connection.execute("SELECT key, value FROM meta"))
        key = self._meta.get("store_key")
        if not isinstance(key, bytes) or len(key) != KEY_BYTES:
            hint = f"existing message ids are no longer valid; {_SALVAGE}"
            self._report(Severity.DAMAGE, "the store key is missing or damaged", hint)
        for name, lowest in (("epoch", 1), ("seq_reserved", 0)):
            value = self._meta.get(name)
            if not isinstance(value, int) or not lowest <= value <= SEQ_MAX:
                self._report(
                    Severity.DAMAGE,
                    f"{name} in table meta has the invalid value {value!r}",
                    _SALVAGE,
                )

    def _check_invariants(self) -> None:
        for severity, what, sql, hint in _INVARIANTS:
            count, first = self._one(sql)
            if count:
                self._report(
                    severity, f"{_counted(count, what)} (the first is number {first})", hint
                )

    def _check_seqs(self) -> None:
        reserved = self._meta.get("seq_reserved")
        highest = reserved if isinstance(reserved, int) else SEQ_MAX
        for what, column, table, lowest in _SEQ_COLUMNS:
            count, first = self._one(
                f"SELECT count(*), min({column}) FROM {table} "
                f"WHERE {column} NOT BETWEEN {lowest} AND {highest}"
            )
            if count:
                subject = _counted(count, f"{what} have")
                text = f"{subject} a seq that was never assigned, such as {first}"
                self._report(Severity.DAMAGE, text, _SALVAGE)

    def _check_settings(self) -> None:
        for name, text, retained in self._connection.execute(
            "SELECT name, policy, retained FROM queue"
        ):
            try:
                policy = QueuePolicy.decode(text)
            except StoreCorrupt as error:
                self._report(Severity.DAMAGE, f"queue {name!r}: {error.message}", _SALVAGE)
                continue
            if retained != int(policy.retain_ms is not None):
                what = f"queue {name!r}: column `retained` does not match the queue settings"
                self._report(Severity.WARNING, what, "declare the queue again")

    def _check_bodies(self) -> None:
        self.report.messages, damaged, _ = self._read_bodies("msg", "seq", "0")
        self._report_bodies("messages", damaged, _DEAD_LETTERED)
        self.report.letters, damaged, known = self._read_bodies("dead", "id", "reason = 'corrupt'")
        self._report_bodies(
            "dead letters", damaged, "inspect their bodies before you redrive them"
        )
        if known:
            text = _counted(known, "dead letters have the reason 'corrupt'")
            self._report(Severity.NOTE, text)
        for table in sorted(schema.definitions(self._connection).keys() & schema.RESULT_TABLES):
            rows = self._connection.execute(f"SELECT seq, crc, result FROM {table}")
            damaged = [seq for seq, crc, result in rows if not job_queries.is_intact(crc, result)]
            self._report_bodies(f"{table.replace('_', ' ')} results", damaged, _SALVAGE)

    def _read_bodies(self, table: str, key: str, known: str) -> tuple[int, list[int], int]:
        """Return the row count, the newly damaged ids, and the count already marked corrupt."""
        count = already_marked = 0
        damaged: list[int] = []
        for number, expected, *content in self._connection.execute(
            f"SELECT {key}, {known}, {CHECKSUM_COLUMNS} FROM {table} NOT INDEXED"
        ):
            count += 1
            if is_intact(*content):
                continue
            if expected:
                already_marked += 1
            else:
                damaged.append(number)
        return count, damaged, already_marked

    def _report_bodies(self, what: str, damaged: list[int], hint: str) -> None:
        if damaged:
            named = ", ".join(map(str, damaged[:_MAX_LISTED]))
            more = ", …" if len(damaged) > _MAX_LISTED else ""
            text = _counted(len(damaged), f"{what} have a checksum mismatch ({named}{more})")
            self._report(Severity.DAMAGE, text, hint)

    def _find_stranded(self) -> None:
        clean = bool(self._meta.get("clean"))
        execute = self._connection.execute
        found = [
            (count, f"group {group!r} of queue {queue!r}", first)
            for _, group, queue, count, first in execute(statements.STRANDED, {"clean": clean})
        ]
        if clean:
            found += [(n, f"queue {name!r}", first) for name, n, first in execute(_BEYOND_LAST)]
        for count, where, first in found:
            if count == 1:
                stranded = f"1 message in {where} is stranded: it is"
            else:
                stranded = f"{count} messages in {where} are stranded: they are"
            self._report(
                Severity.DAMAGE,
                f"{stranded} stored but will not be delivered (first seq: {first})",
                "two hosts may have written to this file; stop the host and run "
                "`embedq salvage SOURCE TARGET` to recover the messages before you start it again",
            )

    def _check_counts(self) -> None:
        self._find_stranded()
        if not self._meta.get("clean"):
            return  # the next host recounts
        for column, table in (("stored", "msg"), ("dead", "dead")):
            counted = f"(SELECT count(*) FROM {table} WHERE {table}.queue = queue.id)"
            for name, saved, count in self._connection.execute(
                f"SELECT name, {column}, {counted} FROM queue WHERE {column} <> {counted}"
            ):
                rows = f"{count} rows"
                if count == 1:
                    rows = "1 row"
                text = f"queue {name!r} has {rows} in {table}, but its saved count is {saved}"
                self._report(
                    Severity.WARNING, text, "`embedq salvage SOURCE TARGET` recomputes the counts"
                )
