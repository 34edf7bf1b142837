"""Build a consistent database from the rows found in a damaged one.

A message with a checksum mismatch becomes a dead letter with reason `corrupt`. Missing queues and
groups are recreated so that their messages stay deliverable. Other orphaned rows are dropped.
"""

from __future__ import annotations

import sqlite3
import zlib
from typing import Final

from embedq.envelope.ids import KEY_BYTES, SEQ_MAX, new_store_key
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.errors import StoreCorrupt
from embedq.policy import QueuePolicy
from embedq.storage import schema, statements
from embedq.storage.fileformat import Value
from embedq.storage.read import jobs as job_queries
from embedq.storage.rows import ATTEMPT_MASK, SUSPENDED
from embedq.storage.salvage.scanner import GROUP_NAMES, NUMBERS, QUEUE_NAMES, Row, Shape

#: How far a seq may exceed `seq_reserved`, which may have been read from an outdated page.
_SLACK: Final = 1 << 24
_EPOCH_MAX: Final = 1 << 22
#: Larger queue, group and session ids are treated as damage, since new ids would follow them.
_ID_MAX: Final = 1 << 31

# How a suspect message is stored at the end: as a dead letter with a new seq, as a dead letter
# with its own seq if that is unused, or as a message if its seq is unused.
_NEW_NUMBER, _OWN_NUMBER, _MESSAGE = 0, 1, 2

_BAD_CHECKSUM: Final = "checksum mismatch"
_TRUNCATED: Final = "the row is truncated"


class Rebuilder:
    """Collects rows with `add` (table meta first), then makes them consistent in `finish`.

    See `SalvageReport` for `damaged`, `dropped` and `notes`.
    """

    def __init__(
        self, connection: sqlite3.Connection, shapes: dict[str, Shape], now_ms: int
    ) -> None:
        self.damaged = 0
        self.dropped: dict[str, int] = {}
        self.notes: list[str] = []
        #: The highest seq and dead letter id of the source.
        self.last_seq = 0
        self.last_letter = 0
        self._high = 0
        self._execute = connection.execute
        self._now = now_ms
        self._limit = SEQ_MAX
        self._meta: dict[str, Value] = {}
        self._queue_names: dict[int, str] = {}
        self._group_names: dict[int, tuple[int, str]] = {}
        self._numbers: dict[str, int] = {}
        self._left_out: list[int] = []
        self._insert = {
            table: f"INSERT OR IGNORE INTO {table} VALUES ({','.join('?' * len(shape.columns))})"
            for table, shape in shapes.items()
        }
        self._columns = {
            table: {name: index for index, name in enumerate(shape.columns)}
            for table, shape in shapes.items()
        }
        self._execute(
            "CREATE TEMP TABLE suspect AS SELECT '' AS reason, 0 AS resolution, * FROM msg"
        )

    def add(self, row: Row) -> None:
        """Insert a row, or defer a suspect one until `finish`."""
        match row:
            case Row("msg"):
                self._add_message(row)
            case Row("dead"):
                self._add_dead_letter(row)
            case Row("meta", (str(key), value)):
                self._add_meta(key, value)
            case Row(table, (str(name), int(id_))) if table == QUEUE_NAMES:
                self._queue_names.setdefault(id_, name)
            case Row(table, (int(queue), str(name), int(id_))) if table == GROUP_NAMES:
                self._group_names.setdefault(id_, (queue, name))
            case Row(table, (str(name), int(number))) if table == NUMBERS:
                if 0 < number <= (SEQ_MAX if name == "dead" else _ID_MAX):
                    self._numbers[name] = max(number, self._numbers.get(name, 0))
            case Row("consumer_group" | "queue" | "session", (int(id_), *_)) if id_ > _ID_MAX:
                self._drop_one(row.table)
            case Row(table) if table in schema.JOB_TABLES and not self._is_intact_job_row(row):
                self._drop_one(table)
            case _:
                self._execute(self._insert[row.table], row.values)

    def _is_intact_job_row(self, row: Row) -> bool:
        values = dict(zip(self._columns[row.table], row.values, strict=True))
        if "crc" in values and not job_queries.is_intact(values["crc"], values["result"]):
            return False
        return (
            row.whole
            and not row.rowid_problem
            and 0 < int(str(values.get("seq", 1))) <= self._limit
        )

    def _drop_one(self, table: str) -> None:
        self.dropped[table] = self.dropped.get(table, 0) + 1

    def _add_meta(self, key: str, value: Value) -> None:
        self._meta.setdefault(key, value)
        if key == "seq_reserved" and isinstance(value, int) and 0 < value <= SEQ_MAX:
            self._limit = min(value + _SLACK, SEQ_MAX)

    def _add_message(self, row: Row) -> None:
        seq = int(str(row.values[0]))
        number_fits = 0 < seq <= self._limit and not row.rowid_problem
        if not self._is_intact(row):
            trusted = number_fits and not row.outside
            if row.used:
                reason = _BAD_CHECKSUM if row.whole else _TRUNCATED
                self._suspect(row, reason, _OWN_NUMBER if trusted else _NEW_NUMBER)
            elif trusted:  # either lost or deleted earlier
                self._left_out.append(seq)
            return
        if row.outside and number_fits:
            # The seq may belong to a message that has not been read yet.
            self._suspect(row, "its seq is outside the range of its parent page", _MESSAGE)
            return
        if number_fits and self._execute(self._insert["msg"], row.values).rowcount:
            return
        if not self._is_stored(row):
            reason = row.rowid_problem or f"seq {seq} is invalid or already used"
            self._suspect(row, f"its seq is unreliable: {reason}", _NEW_NUMBER)

    def _suspect(self, row: Row, reason: str, action: int) -> None:
        marks = ",".join("?" * (len(row.values) + 2))
        self._execute(f"INSERT INTO suspect VALUES ({marks})", (reason, action, *row.values))

    def _is_intact(self, row: Row) -> bool:
        columns = self._columns[row.table]
        headers, body = row.values[columns["headers"]], row.values[columns["body"]]
        if not row.whole or not isinstance(body, bytes):
            return False
        start = zlib.crc32(headers) if isinstance(headers, bytes) else 0
        return row.values[columns["crc"]] == zlib.crc32(body, start)

    def _is_stored(self, row: Row) -> bool:
        columns = self._columns["msg"]
        found = self._execute(
            "SELECT 1 FROM msg WHERE seq=? AND crc=? AND put_at=?",
            [row.values[columns[name]] for name in ("seq", "crc", "put_at")],
        ).fetchone()
        return found is not None

    def _add_dead_letter(self, row: Row) -> None:
        columns = self._columns["dead"]
        values = list(row.values)
        if not self._is_intact(row):
            if not row.used:
                return
            reason, detail = values[columns["reason"]], values[columns["detail"]]
            if reason != Reason.CORRUPT:
                self.damaged += 1
                values[columns["reason"]] = Reason.CORRUPT
                values[columns["detail"]] = f"{_BAD_CHECKSUM} ({reason!s}: {detail!s})"
        if row.rowid_problem or row.outside or not 0 < int(str(values[0])) <= SEQ_MAX:
            values[0] = None
        if not self._execute(self._insert["dead"], values).rowcount:
            # Retry with a new id. A true duplicate is ignored again.
            self._execute(self._insert["dead"], (None, *values[1:]))

    # ----------------------------------------------------------------------- finishing

    def recover_stranded(self) -> None:
        """Move each group back to the first message that it skipped without receiving it."""
        found = self._execute(statements.STRANDED, {"clean": bool(self._meta.get("clean"))})
        for id_, group, queue, count, first in found.fetchall():
            self._execute("UPDATE consumer_group SET floor=? WHERE id=?", (first - 1, id_))
            self.notes.append(
                f"recovered {count} stranded messages for group {group!r} of queue {queue!r}; "
                "stored messages that the group had already settled may be delivered again"
            )

    def finish(self) -> None:
        """Repair references, store the suspect messages, and recompute metadata and counts."""
        self._complete_groups()
        self._complete_queues()
        self._check_queues()
        self._check_groups()
        self._find_high()
        self._renumber_letters()
        self._store_suspects()
        self._drop_deliveries()
        self._resume_jobs()
        self._drop("rate_usage", "grp<>0 AND grp NOT IN (SELECT id FROM consumer_group)")
        for table in ("queue_history", "job_history"):
            self._drop(table, "queue<>0 AND queue NOT IN (SELECT id FROM queue)")
        self._drop("dedup", f"seq NOT BETWEEN 1 AND {self._limit}")
        self._write_meta()
        self._execute("UPDATE queue SET gaps=NULL")  # recovered messages may be inside them
        self._execute(statements.META_DELETE, (statements.SCAN_STARTS,))
        self._count()

    def _complete_groups(self) -> None:
        """Recreate groups that are known only from the name index or from deliveries."""
        orphans = self._execute(
            "SELECT DISTINCT d.grp, m.queue FROM delivery d JOIN msg m USING (seq) "
            "WHERE d.grp NOT IN (SELECT id FROM consumer_group)"
        )
        missing = {
            group: (queue, f"recovered-{group}")
            for group, queue in orphans.fetchall()
            if f"{statements.REMOVED_GROUP}{group}" not in self._meta
        }
        for group, (queue, name) in (missing | self._group_names).items():
            added = self._execute(
                "INSERT OR IGNORE INTO consumer_group(id,queue,name,floor) VALUES (?,?,?,0)",
                (group, queue, name),
            ).rowcount
            if added:
                self.notes.append(
                    f"the position of group {name!r} of queue {queue} was lost; the group will "
                    "receive all stored messages"
                )

    def _complete_queues(self) -> None:
        """Recreate queues that are known only from the name index or from other rows."""
        wanted = self._execute(
            "SELECT queue FROM msg UNION SELECT queue FROM dead "
            "UNION SELECT queue FROM dedup WHERE queue >= 0 "  # see `format2` for negative ids
            "UNION SELECT queue FROM consumer_group UNION "
            "SELECT queue FROM suspect WHERE NOT EXISTS (SELECT 1 FROM queue)"
        )
        known = {row[0] for row in self._execute("SELECT id FROM queue")}
        deleted = {x for key, x in self._meta.items() if key.startswith(statements.KEPT_KEYS)}
        missing = ({row[0] for row in wanted} | set(self._queue_names)) - known - deleted
        for queue in sorted(missing):
            name = self._queue_names.get(queue, f"recovered-{queue}")
            for suffix in ("", *(f"-{number}" for number in range(2, 100))):
                added = self._execute(
                    "INSERT OR IGNORE INTO queue(id,name,policy,retained) VALUES (?,?,?,0)",
                    (queue, name + suffix, QueuePolicy().encode().decode()),
                ).rowcount
                if added:
                    break
            self.notes.append(f"the settings of queue {name!r} were lost; using the defaults")

    def _check_queues(self) -> None:
        rows = self._execute("SELECT id,name,policy,retained FROM queue").fetchall()
        for queue, name, text, retained in rows:
            try:
                policy = QueuePolicy.decode(text)
            except StoreCorrupt:
                policy = QueuePolicy()
                self.notes.append(f"the settings of queue {name!r} were lost; using the defaults")
            retains = int(policy.retain_ms is not None)
            if retains != retained or text != policy.encode().decode():
                self._execute(
                    "UPDATE queue SET policy=?, retained=? WHERE id=?",
                    (policy.encode().decode(), retains, queue),
                )
        self._execute("UPDATE queue SET paused=0 WHERE paused NOT IN (0,1)")

    def _check_groups(self) -> None:
        invalid = f"floor NOT BETWEEN 0 AND {self._limit}"
        for (name,) in self._execute(f"SELECT name FROM consumer_group WHERE {invalid}"):
            self.notes.append(
                f"the position of group {name!r} was damaged; it will receive all stored messages"
            )
        self._execute(f"UPDATE consumer_group SET floor=0 WHERE {invalid}")

    def _drop_deliveries(self) -> None:
        outcomes = ",".join(str(int(outcome)) for outcome in Outcome)
        is_suspension = f"attempt&{ATTEMPT_MASK}=0 AND outcome IS NULL AND ifnull(due,0)>=0"
        self._drop(
            "delivery",
            "seq NOT IN (SELECT seq FROM msg) OR grp NOT IN (SELECT id FROM consumer_group) "
            # An invalid outcome could mark an unprocessed message as settled.
            f"OR outcome NOT IN ({outcomes}) OR CASE WHEN {is_suspension} THEN ended IS NULL "
            "ELSE (outcome IS NULL) <> (ended IS NULL) END",
        )
        # The next attempt follows the highest stored one, which must not be retained history.
        self._execute(
            "INSERT INTO delivery(seq,grp,attempt,epoch,counter,started,ended,due) "
            "SELECT seq,grp,0,max(epoch),0,:now,:now,:now FROM delivery GROUP BY seq,grp "
            "HAVING max(attempt)<0",
            {"now": self._now},
        )

    def _resume_jobs(self) -> None:
        """Have each suspended job repeat its wait, which replaces the children that are lost."""
        self._drop("job_child", "wait NOT IN (SELECT id FROM job_wait)")
        self._execute(
            "UPDATE job_wait SET state='repeat' WHERE kind='gather' AND (state='open' OR "
            "(state='done' AND total<>(SELECT count(*) FROM job_child WHERE wait=job_wait.id)))"
        )
        self._execute("UPDATE delivery SET due=? WHERE due=?", (self._now, SUSPENDED))

    def _drop(self, table: str, condition: str) -> None:
        gone = self._execute(f"DELETE FROM {table} WHERE {condition}").rowcount
        if gone:
            self.dropped[table] = self.dropped.get(table, 0) + gone

    def _find_high(self) -> None:
        """Find the highest assigned seq, ignoring implausible values."""
        reserved = self._meta.get("seq_reserved")
        known = [reserved] if isinstance(reserved, int) and 0 < reserved <= SEQ_MAX else [0]
        for column, table in (
            ("seq", "msg"),
            ("seq", "dead"),
            ("seq", "delivery"),
            ("seq", "dedup"),
            ("seq", "outbox_key"),
            ("floor", "consumer_group"),
            *[("seq", each) for each in ("job", *job_queries.DETAIL_TABLES)],
        ):
            query = f"SELECT max({column}) FROM {table} WHERE {column} <= {self._limit}"
            known.append(self._execute(query).fetchone()[0] or 0)
        self._high = self.last_seq = max(known)
        last_letter = self._execute("SELECT max(id) FROM dead").fetchone()[0] or 0
        self.last_letter = max(last_letter, self._numbers.get("dead", 0))

    def _renumber_letters(self) -> None:
        """Assign new seqs to dead letters whose seq is invalid."""
        invalid = f"SELECT id FROM dead WHERE seq NOT BETWEEN 1 AND {self._limit}"
        for (id_,) in self._execute(invalid).fetchall():
            self._high += 1
            self._execute("UPDATE dead SET seq=? WHERE id=?", (self._high, id_))

    def _store_suspects(self) -> None:
        """Dead-letter the suspect messages for which no intact copy was found."""
        first_groups = dict(
            self._execute("SELECT queue, min(id) FROM consumer_group GROUP BY queue")
        )
        queues = [row[0] for row in self._execute("SELECT id FROM queue ORDER BY id")]
        names = list(self._columns["msg"])
        for reason, action, *values in self._execute("SELECT * FROM suspect ORDER BY rowid"):
            row = dict(zip(names, values, strict=True))
            if self._is_stored(Row("msg", tuple(values))):
                continue
            if action == _MESSAGE and self._execute(self._insert["msg"], values).rowcount:
                continue
            if row["queue"] not in queues:
                row["queue"] = queues[0]
            group = first_groups.get(row["queue"], 0)
            text = reason
            if action != _OWN_NUMBER or self._is_taken(row["seq"]):
                text = f"{reason} (original seq: {row['seq']!r})"
                self._high += 1
                row["seq"] = self._high
            self.damaged += 1
            self._execute(
                "INSERT INTO dead(seq,grp,queue,died,reason,detail,moved_by,put_at,kind,crc,"
                "priority,okey,max_attempts,headers,body) "
                "VALUES (:seq,:grp,:queue,:died,:reason,:detail,'salvage',:put_at,:kind,:crc,"
                ":priority,:okey,:max_attempts,:headers,:body)",
                row | {"grp": group, "died": self._now, "reason": Reason.CORRUPT, "detail": text},
            )

    def left_out(self) -> list[int]:
        """Return the seqs of damaged messages that were skipped as possibly deleted."""
        return sorted({seq for seq in self._left_out if not self._is_taken(seq)})

    def _is_taken(self, seq: Value) -> bool:
        query = "SELECT 1 FROM msg WHERE seq=? UNION ALL SELECT 1 FROM dead WHERE seq=?"
        return self._execute(query, (seq, seq)).fetchone() is not None

    def _write_meta(self) -> None:
        key, epoch = self._meta.get("store_key"), self._meta.get("epoch")
        if not isinstance(key, bytes) or len(key) != KEY_BYTES:
            key = new_store_key()
            self.notes.append("the store key was lost; existing message ids are no longer valid")
        if not isinstance(epoch, int) or not 0 < epoch < _EPOCH_MAX:
            highest = f"SELECT max(epoch) FROM delivery WHERE epoch BETWEEN 1 AND {_EPOCH_MAX}"
            epoch = (self._execute(highest).fetchone()[0] or 0) + 1
        changed = {"store_key": key, "epoch": epoch, "seq_reserved": self._high, "clean": 0}
        for name, value in (self._meta | changed).items():
            self._execute("INSERT OR REPLACE INTO meta VALUES (?,?)", (name, value))

    def _count(self) -> None:
        self._execute("DROP TABLE suspect")
        self._execute("UPDATE queue SET stored=0, dead=0, last=NULL")
        stored = self._execute("SELECT count(*), max(seq), queue FROM msg GROUP BY queue")
        for row in stored.fetchall():
            self._execute("UPDATE queue SET stored=?, last=? WHERE id=?", row)
        dead = self._execute("SELECT count(*), queue FROM dead GROUP BY queue")
        for row in dead.fetchall():
            self._execute("UPDATE queue SET dead=? WHERE id=?", row)
        self._execute(statements.RECOUNT_SETTLED)
        self._advance_counters()

    def _advance_counters(self) -> None:
        """Advance the AUTOINCREMENT counters, so that group and dead letter ids are not reused."""
        groups = self._execute("SELECT max(grp) FROM dead WHERE grp <= ?", (_ID_MAX,))
        group = groups.fetchone()[0] or 0
        self._numbers["consumer_group"] = max(self._numbers.get("consumer_group", 0), group)
        for table, number in self._numbers.items():
            known = "UPDATE sqlite_sequence SET seq=max(seq,?) WHERE name=?"
            if table in self._insert and not self._execute(known, (number, table)).rowcount:
                self._execute("INSERT INTO sqlite_sequence VALUES (?,?)", (table, number))
