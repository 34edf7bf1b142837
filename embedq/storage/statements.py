"""SQL statements for reading, and those that several modules of `ops` share. See also `dialect`.

Multi-row statements come in a few fixed sizes. One statement for 100 rows uses 10-30% less CPU
than 100 statements and releases the GIL only once. Do not use numbered placeholders: Python 3.12.0
to 3.12.3 emit a DeprecationWarning for them.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache

from embedq.envelope.lifecycle import FINAL
from embedq.storage.dialect import (
    META_BLOB,
    META_TEXT,
    NOT_INDEXED,
    exists,
    greatest,
    joined,
    lookup,
    replace,
)
from embedq.storage.rows import SUSPENDED

#: Sizes of multi-row statements. Any number of rows is a sum of these.
ROW_COUNTS = (100, 32, 16, 8, 4, 3, 2, 1)

#: Sizes of IN lists; a shorter list is padded with its last value.
IN_SIZES = (1, 4, 16, 100)

BEGIN = "BEGIN IMMEDIATE"
COMMIT = "COMMIT"
ROLLBACK = "ROLLBACK"

# ------------------------------------------------------------------------------- puts


@cache
def insert_plain(rows: int) -> str:
    """Insert plain messages. Parameters: first seq, queue, time, kind, then each crc and body."""
    if rows == 1:
        return insert_singles(1)
    values = ",".join(f"({n},?,?)" for n in range(rows))
    return (
        "INSERT INTO msg(seq,queue,put_at,kind,crc,body) "
        f"SELECT ?+column1,?,?,?,column2,column3 FROM (VALUES {values}) v"
    )


@cache
def insert_singles(rows: int) -> str:
    """Insert plain messages from several puts. Each row is (seq, queue, time, kind, crc, body)."""
    values = ",".join(["(?,?,?,?,?,?)"] * rows)
    return f"INSERT INTO msg(seq,queue,put_at,kind,crc,body) VALUES {values}"


_COLUMNS = "seq,queue,put_at,kind,crc,priority,due,expires,okey,max_attempts,headers,body"


@cache
def insert_rows(rows: int) -> str:
    """Insert messages with all their columns."""
    values = ",".join(["(?,?,?,?,?,?,?,?,?,?,?,?)"] * rows)
    return f"INSERT INTO msg({_COLUMNS}) VALUES {values}"


# ------------------------------------------------------------------------- deliveries


RELEASE = "DELETE FROM delivery WHERE seq=? AND grp=? AND attempt=? AND ended IS NULL"

# ------------------------------------------------------------------------- settlement


def placeholders(size: int) -> str:
    """Return the parameters of an IN list."""
    return ",".join("?" * size)


def is_in(tables: Iterable[str], seq: str) -> str:
    """Return the condition that one of the tables has a row for the qualified column `seq`."""
    return f"({' OR '.join(exists(f'{table} o WHERE o.seq={seq}') for table in tables)})"


def settled_by(group: str) -> str:
    """Return the condition that a delivery to `group` has settled the row of `msg`."""
    return exists(f"delivery d WHERE d.seq=msg.seq AND d.grp={group} AND d.outcome>={FINAL:d}")


_UNSETTLED_GROUP = f"g.queue=msg.queue AND g.floor<msg.seq AND NOT {settled_by('g.id')}"
#: True for a row of msg that some group has not settled.
UNSETTLED = exists(f"consumer_group g WHERE {_UNSETTLED_GROUP}")
_IS_ORPHANED = f"NOT {exists('msg WHERE msg.seq=delivery.seq')}"


def awaited(*conditions: str) -> str:
    """Return the condition that a consumer group `g` has not settled the row of `msg`."""
    is_consumer = "NOT EXISTS (SELECT 1 FROM meta WHERE key='held:'||g.id)"
    where = " AND ".join([_UNSETTLED_GROUP, is_consumer, *conditions])
    return exists(f"consumer_group g WHERE {where}")


@cache
def delete_orphaned_deliveries(size: int) -> str:
    """Delete the deliveries of the given seqs whose message no longer exists."""
    return f"DELETE {_orphaned_deliveries(size)}"


@cache
def select_orphaned_deliveries(size: int) -> str:
    """Read the seq, group and closing number of deliveries whose message no longer exists."""
    return f"SELECT seq,grp,closed {_orphaned_deliveries(size)}"


def _orphaned_deliveries(size: int) -> str:
    return f"FROM delivery WHERE seq IN ({placeholders(size)}) AND {_IS_ORPHANED}"


COLLECT_MESSAGES = (
    "DELETE FROM msg WHERE queue=? AND seq>? AND seq<=? "
    f"AND EXISTS (SELECT 1 FROM consumer_group g WHERE g.queue=msg.queue) AND NOT {UNSETTLED}"
)
COLLECT_DELIVERIES = f"DELETE FROM delivery WHERE seq>? AND seq<=? AND {_IS_ORPHANED}"
FIRST_IN_RANGE = (
    f"SELECT seq FROM msg {NOT_INDEXED} WHERE queue=? AND seq>? AND seq<=? ORDER BY seq LIMIT 1"
)
FIRST_IN_RANGE_SINCE = FIRST_IN_RANGE.replace("ORDER", "AND put_at>=? ORDER")

# ------------------------------------------------------------------------ dead letters

DEAD_COLUMNS = (
    "id,seq,grp,queue,died,reason,detail,moved_by,attempts,"
    "put_at,kind,crc,priority,okey,max_attempts,headers,body"
)
DEAD_BY_ID = f"SELECT {DEAD_COLUMNS} FROM dead WHERE id=? AND queue=?"
DEAD_LIST = f"SELECT {DEAD_COLUMNS} FROM dead WHERE queue=? AND id>? ORDER BY id LIMIT ?"
DEAD_ONE = f"SELECT {DEAD_COLUMNS} FROM dead WHERE seq=? AND grp=?"
DEAD_FIRST = f"SELECT {DEAD_COLUMNS} FROM dead WHERE seq=? AND grp>? ORDER BY grp LIMIT 1"
DEAD_COUNTS = "SELECT queue,count(*) FROM dead GROUP BY queue"

# --------------------------------------------------------------------- reading messages


@cache
def select_messages(size: int) -> str:
    """Read whole messages by seq."""
    return f"SELECT {_COLUMNS} FROM msg WHERE seq IN ({placeholders(size)})"


SELECT_MESSAGE = f"SELECT {_COLUMNS} FROM msg WHERE seq=?"
SELECT_MESSAGES_BETWEEN = f"SELECT {_COLUMNS} FROM msg WHERE seq BETWEEN ? AND ?"

RANGE = f"SELECT {_COLUMNS} FROM msg {NOT_INDEXED} WHERE queue=? AND seq>? ORDER BY seq LIMIT ?"

#: Returns one row with two comma-separated lists: all seqs, and those with an ordering key.
#: sqlite3 releases the GIL for each row, and can wait 5 ms each time to get it back.
_JOINED = f"SELECT {joined('seq', ',')},{joined('seq', ',', 'okey IS NOT NULL')} FROM ({{}}) m"
#: Scans the table, so that plain puts have no index to maintain.
LOAD_PLAIN = _JOINED.format(
    f"SELECT seq,okey FROM msg {NOT_INDEXED} WHERE seq>? AND seq<=? AND queue=? AND priority=0 "
    "AND due IS NULL ORDER BY seq LIMIT ?"
)
#: Uses msg_priority.
LOAD_PRIORITY = _JOINED.format(
    "SELECT seq,okey FROM msg WHERE priority<>0 AND seq>? AND seq<=? AND queue=? AND priority=? "
    "AND due IS NULL ORDER BY seq LIMIT ?"
)
#: Uses msg_due.
LOAD_DELAYED = (
    "SELECT seq,priority,due,max_attempts,okey FROM msg WHERE queue=? AND due IS NOT NULL "
    "AND (due,seq)>(?,?) ORDER BY due,seq LIMIT ?"
)
_RETRIES = (
    "SELECT d.seq,m.priority,d.due,m.max_attempts,m.okey,d.attempt,d.crashes,d.epoch,d.counter,"
    f"d.outcome FROM delivery d {lookup('msg m', 'm.seq=d.seq')} "
    "WHERE d.grp=? AND d.due IS NOT NULL AND (d.due,d.seq)>(?,?) "
)
#: Uses delivery_due.
LOAD_RETRIES = f"{_RETRIES}AND d.due<>{SUSPENDED} ORDER BY d.due,d.seq LIMIT ?"
#: Uses delivery_due.
LOAD_TAIL = f"{_RETRIES}AND d.due<0 ORDER BY d.due,d.seq LIMIT ?"
#: Uses msg_key.
LOAD_KEY = (
    f"SELECT seq,priority,due,max_attempts,{exists('delivery d WHERE d.seq=msg.seq')} "
    "FROM msg WHERE queue=? AND okey=? AND okey IS NOT NULL "
    f"AND seq>? AND NOT {settled_by('?')} ORDER BY seq LIMIT 1"
)
#: Uses msg_key.
KEY_RUN = (
    f"SELECT seq,coalesce(due,0)>? OR {exists('delivery d WHERE d.seq=msg.seq AND d.grp=?')} "
    "FROM msg WHERE queue=? AND okey=? AND okey IS NOT NULL AND seq>? "
    "ORDER BY seq LIMIT ?"
)
WAITING = "SELECT seq,priority,okey,due,max_attempts FROM msg WHERE seq=?"

_TOUCHED = "seq,attempt,crashes,epoch,counter,ended,outcome,due"
TOUCHED_BETWEEN = (
    f"SELECT {_TOUCHED} FROM delivery WHERE seq>=? AND seq<=? AND grp=? ORDER BY seq,attempt"
)


@cache
def touched_in(size: int) -> str:
    """Read a group's deliveries of the given messages. Parameters: group, then seqs."""
    return (
        f"SELECT {_TOUCHED} FROM delivery WHERE grp=? AND seq IN ({placeholders(size)}) "
        "ORDER BY seq,attempt"
    )


DELIVERY_COLUMNS = (
    "seq,grp,attempt,epoch,counter,crashes,session,started,ended,outcome,due,closed,error"
)
_DELIVERIES = f"SELECT {DELIVERY_COLUMNS} FROM delivery WHERE seq=? AND +attempt>=0"
DELIVERIES = f"{_DELIVERIES} ORDER BY grp,attempt"
DELIVERIES_OF = f"{_DELIVERIES} AND grp=? ORDER BY attempt"
#: Like UNSETTLED, but ignoring offset groups.
AWAITED = awaited()
#: Uses msg_expires.
EXPIRED = (
    "SELECT expires,seq,queue FROM msg WHERE expires>? AND expires<=? "
    f"AND ({AWAITED} OR NOT EXISTS (SELECT 1 FROM consumer_group g WHERE g.queue=msg.queue)) "
    "ORDER BY expires,seq LIMIT ?"
)
#: Uses msg_expires.
EXPIRED_AT = EXPIRED.replace("expires>? AND ", "expires=? AND seq>? AND +")
UNSETTLED_GROUPS = (
    "SELECT g.id FROM msg JOIN consumer_group g ON g.queue=msg.queue AND g.floor<msg.seq "
    f"WHERE msg.seq=? AND NOT {settled_by('g.id')} ORDER BY g.id"
)
PRESENT = "SELECT seq FROM msg WHERE seq=? AND queue=?"

# -------------------------------------------------------------------------- counting

RANGE_END = "SELECT max(seq) FROM (SELECT seq FROM msg WHERE seq>? ORDER BY seq LIMIT ?) m"
TALLY_QUEUES = (
    f"SELECT queue,count(*),min(seq),max(seq) FROM msg {NOT_INDEXED} "
    "WHERE seq>? AND seq<=? GROUP BY queue"
)
TALLY_FLOOR = f"SELECT count(*) FROM msg {NOT_INDEXED} WHERE seq>? AND seq<=? AND queue=?"
TALLY_SETTLED = (
    f"SELECT d.grp,count(*) FROM delivery d {lookup('msg', 'msg.seq=d.seq')} "
    "JOIN consumer_group g ON g.id=d.grp "
    f"WHERE d.seq>? AND d.seq<=? AND d.outcome>={FINAL:d} AND d.seq>g.floor GROUP BY d.grp"
)

# -------------------------------------------------------------------------- catalogue

QUEUES = "SELECT id,name,policy,paused,stored,dead,last FROM queue ORDER BY id"
QUEUE_NAMES = "SELECT id,name,retained FROM queue"
#: Prefix of the meta key that marks an offset group. The group id follows.
HELD = "held:"
_HOLD = f"(SELECT CAST(value AS BIGINT) FROM meta WHERE key='{HELD}'||consumer_group.id)"
#: Prefix of the meta key that counts a group's failed attempts since its last acknowledgement.
FAILURES = "failures:"
_FAILURES = f"(SELECT CAST(value AS BIGINT) FROM meta WHERE key='{FAILURES}'||consumer_group.id)"
#: Prefix of the meta key that has the `GroupUse` of a group until a consumer uses it.
UNUSED = "unused:"
#: Prefixes of meta keys that releases up to 0.10 wrote. They are deleted with their group.
SKIPPED, SKIPPED_AT = "skipped:", "skipped_at:"
GROUPS = (
    f"SELECT id,queue,name,floor,settled,{_HOLD},coalesce({_FAILURES},0) "
    "FROM consumer_group ORDER BY id"
)
SESSION_FIND = "SELECT id,requests FROM session WHERE token=?"
SESSIONS_CLOSED = "SELECT id FROM session WHERE token IS NULL AND epoch<?"
SESSIONS_NAMED = "SELECT DISTINCT session FROM delivery WHERE session IS NOT NULL"
SESSION_NAME = "SELECT id,name FROM session WHERE id=?"
#: Prefix of the meta key that holds a session's parent; see `OpenSession`.
PARENT = "parent:"
#: Crash reports of earlier hosts. ";" is the character after ":".
#: Prefix of the meta keys "<group>:<seq>:<attempt>" of interrupted attempts that await events.
UNREPORTED = "unreported:"
#: The meta key for the checksum of the boot in which the file was last known to be intact, or 0.
INTACT_IN_BOOT = "intact_in_boot"
#: Prefix of the meta key that holds the queue of a removed group until its rows are deleted.
REMOVED_GROUP = "removed_group:"
#: Prefix of the meta keys "<queue>:<name>" that hold the id of a removed group.
REMOVED_NAME = "removed_name:"
#: Prefix of the meta key with the highest seq that a queue's removed last group had settled.
HANDLED = "handled:"
#: Prefix of the meta keys "<id>:<name>" that hold the id of a deleted queue whose keys remain.
KEPT_KEYS = "deleted:keys:"
_KEPT_KEYS_ROWS = f"FROM meta WHERE key>'{KEPT_KEYS}' AND key<'deleted:keys;'"
META_KEPT_KEYS = f"SELECT value {_KEPT_KEYS_ROWS}"
META_KEEP_KEYS = (
    f"INSERT INTO meta(key,value) SELECT '{KEPT_KEYS}'||id||':'||name,id FROM queue WHERE id=?"
)
#: Deletes the meta keys of the queues that have no dedup key left.
META_PRUNE_KEPT_KEYS = f"DELETE {_KEPT_KEYS_ROWS} AND NOT {exists('dedup WHERE queue=meta.value')}"
#: Prefix of the meta key that holds the seq up to which such a removal deletes no message.
KEPT_BACKLOG = "removed_group_keeps:"
#: The meta key for `ops.scan_starts`.
SCAN_STARTS = "scan_starts"
#: Prefix of the meta key for the attempt limits of a group's consumers. The group id follows.
ATTEMPTS = "attempts:"
#: The meta key for the first epoch whose host stored those limits.
ATTEMPTS_SINCE = "attempts_since"
META_ATTEMPTS = f"SELECT key,{META_TEXT} FROM meta WHERE key>'attempts:' AND key<'attempts;'"
META_ADD = "INSERT INTO meta(key,value) VALUES (?,?) ON CONFLICT DO NOTHING"
META_SET_TEXT = replace("meta", "key", f"key,{META_TEXT}")
META_CRASH_REPORTS = "SELECT key,value FROM meta WHERE key>='death:' AND key<'death;'"
META_DELETE = "DELETE FROM meta WHERE key=?"
META_GET = "SELECT value FROM meta WHERE key=?"
META_GET_TEXT = f"SELECT {META_TEXT} FROM meta WHERE key=?"
STORE_KEY = f"SELECT {META_BLOB} FROM meta WHERE key='store_key'"
STORE_KEY_SET = replace("meta", "key", f"key,{META_BLOB}", "VALUES ('store_key',?)")
#: The prefix of the meta keys of dashboard sessions that were signed out.
SIGNED_OUT = "signed_out:"
SIGN_OUTS_DELETE = f"DELETE FROM meta WHERE key>'{SIGNED_OUT}' AND key<'signed_out;' AND value<?"
META_RANGE = "SELECT key,value FROM meta WHERE key>? AND key<?"
META_RAISE = (
    "INSERT INTO meta(key,value) VALUES (?,?) "
    f"ON CONFLICT(key) DO UPDATE SET value={greatest('meta.value', 'excluded.value')}"
)
META_SET = (
    "INSERT INTO meta(key,value) VALUES (?,?) ON CONFLICT(key) DO UPDATE SET value=excluded.value"
)

# ----------------------------------------------------------------- stages and sinks

_STAGED = "sink,token,number,queue,messages,size,at"
STAGED_BY = f"SELECT {_STAGED} FROM stage WHERE sink=? ORDER BY sink,token,number"
STAGED_ALL = f"SELECT {_STAGED} FROM stage ORDER BY sink,token,number"
SINK_NEWEST = (
    "SELECT queue,name,batch,messages,at,expires,query FROM sink WHERE queue=? AND name=?"
)


_SETTLED_BY_GROUP = (
    f"EXISTS (SELECT 1 FROM delivery d WHERE d.seq=m.seq AND d.grp=g.id AND d.outcome>={FINAL:d})"
)
#: Find groups whose floor has passed messages that they never received, which happens when two
#: hosts write to one file. Such a group has more messages below its floor than its saved `settled`
#: count explains. That count is exact only after a clean close; otherwise only messages below the
#: floors of all groups are considered. Columns: group id, group, queue, count, first seq.
STRANDED = f"""
SELECT id, name, queue, min(skipped, skipped + :clean * recorded - settled) AS stranded, first
FROM (
  SELECT g.id, g.name, q.name AS queue, g.settled, count(*) AS skipped, min(m.seq) AS first,
    (SELECT count(DISTINCT seq) FROM delivery WHERE grp=g.id AND outcome>={FINAL:d}) AS recorded
  FROM consumer_group g JOIN queue q ON q.id=g.queue
  CROSS JOIN msg m ON m.queue=g.queue AND m.seq<=g.floor
  WHERE NOT EXISTS (SELECT 1 FROM meta WHERE key='{HELD}'||g.id) AND NOT {_SETTLED_BY_GROUP}
    AND (:clean OR m.seq<=(SELECT min(floor) FROM consumer_group WHERE queue=g.queue))
  GROUP BY g.id
) WHERE stranded>0
"""
RECOUNT_SETTLED = (
    "UPDATE consumer_group AS g SET settled=(SELECT count(*) FROM msg m "
    f"WHERE m.queue=g.queue AND (m.seq<=g.floor OR {_SETTLED_BY_GROUP}))"
)


def is_run(seqs: list[int]) -> bool:
    """Return whether `seqs` has two or more consecutive ascending values."""
    return len(seqs) > 1 and seqs == list(range(seqs[0], seqs[0] + len(seqs)))


def in_chunks(values: list[int]) -> list[tuple[int, list[int]]]:
    """Split values into (size, values padded to that size) for the IN statements."""
    if len(values) == 1:
        return [(1, values)]
    chunks = []
    largest = IN_SIZES[-1]
    for start in range(0, len(values), largest):
        part = values[start : start + largest]
        size = next(size for size in IN_SIZES if size >= len(part))
        if len(part) < size:
            part = part + [part[-1]] * (size - len(part))
        chunks.append((size, part))
    return chunks


def split_rows(count: int) -> list[tuple[int, int]]:
    """Split `count` rows into (start, size) pairs with sizes from ROW_COUNTS."""
    if count == 1:
        return [(0, 1)]
    cuts = []
    start = 0
    for size in ROW_COUNTS:
        while count - start >= size:
            cuts.append((start, size))
            start += size
    return cuts
