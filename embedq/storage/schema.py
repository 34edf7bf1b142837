"""The database schema and its migrations.

SQLite stores each CREATE statement verbatim and `check` compares that text, so the comments in
released DDL must not be edited. See "Changing the format" in docs/internals/storage.md.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, NamedTuple

from embedq.errors import NotAnEmbedqFile, SchemaTooNew
from embedq.storage import format2

if TYPE_CHECKING:
    import sqlite_utils

#: "embq" in ASCII. Identifies an embedq database.
APPLICATION_ID = 0x656D6271

_VERSION_1 = """
CREATE TABLE meta (
  key   TEXT PRIMARY KEY,
  value                        -- store key (BLOB), epoch, seq high-water mark, clean flag
) WITHOUT ROWID;

CREATE TABLE queue (
  id       INTEGER PRIMARY KEY,
  name     TEXT NOT NULL UNIQUE,
  policy   TEXT NOT NULL,      -- JSON, see embedq.policy.QueuePolicy
  retained INTEGER NOT NULL,   -- 1: settled messages stay until their retention is over
  paused   INTEGER NOT NULL DEFAULT 0,
  stored   INTEGER NOT NULL DEFAULT 0,   -- rows in msg; exact after a clean close only
  dead     INTEGER NOT NULL DEFAULT 0,   -- rows in dead; likewise
  last     INTEGER                       -- highest seq ever put here; NULL: not known
);

CREATE TABLE consumer_group (
  id      INTEGER PRIMARY KEY AUTOINCREMENT,
  queue   INTEGER NOT NULL,
  name    TEXT NOT NULL,
  floor   INTEGER NOT NULL,    -- messages up to this seq are settled for the group
  settled INTEGER NOT NULL DEFAULT 0,    -- rows in msg that the group has settled
  UNIQUE (queue, name)
);

-- One row for each message, inserted once, never updated, deleted once. The rowid is the seq.
CREATE TABLE msg (
  seq          INTEGER PRIMARY KEY,
  queue        INTEGER NOT NULL,
  put_at       INTEGER NOT NULL,           -- ms, wall clock
  kind         INTEGER NOT NULL,           -- content kind of the body
  crc          INTEGER NOT NULL,           -- CRC-32 of headers, then body
  priority     INTEGER NOT NULL DEFAULT 0,
  due          INTEGER,                    -- ms: not deliverable before
  expires      INTEGER,                    -- ms: not deliverable from then on
  okey         TEXT,                       -- ordering key
  max_attempts INTEGER,                    -- NULL: the queue's; 0: endless
  headers      BLOB,                       -- MessagePack map
  body         BLOB NOT NULL
);
CREATE INDEX msg_priority ON msg (queue, priority, seq) WHERE priority <> 0;
CREATE INDEX msg_due      ON msg (queue, due, seq)      WHERE due IS NOT NULL;
CREATE INDEX msg_expires  ON msg (expires)              WHERE expires IS NOT NULL;
CREATE INDEX msg_key      ON msg (queue, okey, seq)     WHERE okey IS NOT NULL;

-- One row for each delivery of a message to a group, open while `ended` is NULL.
-- Attempt 0: settled without a delivery (expired, cancelled in one group).
CREATE TABLE delivery (
  seq     INTEGER NOT NULL,
  grp     INTEGER NOT NULL,
  attempt INTEGER NOT NULL,
  epoch   INTEGER NOT NULL,
  counter INTEGER NOT NULL,                -- fencing token within the epoch
  crashes INTEGER NOT NULL DEFAULT 0,      -- workers and hosts that died with this message
  session INTEGER,
  started INTEGER NOT NULL,                -- ms
  ended   INTEGER,                         -- ms
  outcome INTEGER,                         -- embedq.lifecycle.Outcome; from 10 on final
  due     INTEGER,                         -- ms: the retry may start
  closed  INTEGER,                         -- order of closing; only where history is kept
  error   BLOB,                            -- MessagePack, see embedq.message.ErrorInfo
  PRIMARY KEY (seq, grp, attempt)
) WITHOUT ROWID;
CREATE INDEX delivery_due    ON delivery (grp, due, seq) WHERE due IS NOT NULL;
CREATE INDEX delivery_closed ON delivery (grp, closed)   WHERE closed IS NOT NULL;

CREATE TABLE dead (
  id           INTEGER PRIMARY KEY AUTOINCREMENT,   -- order of dying
  seq          INTEGER NOT NULL,
  grp          INTEGER NOT NULL,
  queue        INTEGER NOT NULL,
  died         INTEGER NOT NULL,           -- ms
  reason       TEXT NOT NULL,              -- code, see embedq.lifecycle.Reason
  detail       TEXT NOT NULL,
  moved_by     TEXT NOT NULL,
  attempts     BLOB,                       -- MessagePack list of AttemptRecord
  put_at       INTEGER NOT NULL,
  kind         INTEGER NOT NULL,
  crc          INTEGER NOT NULL,
  priority     INTEGER NOT NULL,
  okey         TEXT,
  max_attempts INTEGER,
  headers      BLOB,
  body         BLOB NOT NULL,
  UNIQUE (seq, grp)
);
CREATE INDEX dead_queue ON dead (queue, id);

CREATE TABLE dedup (
  queue   INTEGER NOT NULL,
  key     TEXT NOT NULL,
  seq     INTEGER NOT NULL,
  expires INTEGER NOT NULL,                -- ms
  PRIMARY KEY (queue, key)
) WITHOUT ROWID;
CREATE INDEX dedup_expires ON dedup (expires);

CREATE TABLE session (
  id      INTEGER PRIMARY KEY,
  name    TEXT NOT NULL,                   -- shown as the worker of a delivery
  epoch   INTEGER NOT NULL,
  opened  INTEGER NOT NULL,                -- ms
  token   BLOB,                            -- by which a client takes it up again
  requests BLOB                            -- MessagePack, see embedq.storage.answered
);
CREATE UNIQUE INDEX session_token ON session (token) WHERE token IS NOT NULL;
"""


_VERSION_2 = """
-- Messages that the tasks of a sink have written and nobody has published yet, in chunks.
CREATE TABLE stage (
  id     INTEGER PRIMARY KEY,
  queue  INTEGER NOT NULL,
  sink   TEXT NOT NULL,
  token  TEXT NOT NULL,                    -- of one attempt of one task
  number INTEGER NOT NULL,                 -- of the chunk, from 0
  messages INTEGER NOT NULL,               -- how many are in it
  size   INTEGER NOT NULL,                 -- bytes of the chunk
  at     INTEGER NOT NULL,                 -- ms
  crc    INTEGER NOT NULL,                 -- CRC-32 of the chunk
  chunk  BLOB NOT NULL                     -- MessagePack, see embedq.storage.staged
);
CREATE INDEX stage_sink ON stage (sink, token, number, queue, messages, size, at);

-- The newest batch that a sink has published: the same one again adds nothing.
CREATE TABLE sink (
  queue   INTEGER NOT NULL,
  name    TEXT NOT NULL,
  batch   INTEGER NOT NULL,
  messages INTEGER NOT NULL,               -- how many were in the batch
  at      INTEGER NOT NULL,                -- ms
  expires INTEGER NOT NULL,                -- ms
  PRIMARY KEY (queue, name)
) WITHOUT ROWID;
"""

#: Release 0.2.0 added these tables to a file of version 2 when jobs were first used.
_JOBS = """
-- Jobs that succeeded, were cancelled or were redriven. Other jobs are rows of msg or dead.
CREATE TABLE job (
  seq       INTEGER PRIMARY KEY,           -- of the job's message
  state     TEXT NOT NULL,
  name      TEXT NOT NULL,
  queue     TEXT NOT NULL,
  enqueued  INTEGER NOT NULL,              -- ms
  started   INTEGER,                       -- ms
  finished  INTEGER NOT NULL,              -- ms
  expires   INTEGER NOT NULL,              -- ms
  attempts  INTEGER NOT NULL,
  priority  INTEGER NOT NULL,
  successor INTEGER,                       -- the new seq of a redriven job
  crc       INTEGER NOT NULL,              -- CRC-32 of the result
  headers   BLOB,
  body      BLOB NOT NULL,
  result    BLOB NOT NULL                  -- JSON
);
CREATE INDEX job_expires ON job (expires);
CREATE INDEX job_cancelled ON job (state) WHERE state = 'cancelled';

CREATE TABLE job_step (
  id       INTEGER PRIMARY KEY,
  seq      INTEGER NOT NULL,
  name     TEXT NOT NULL,
  finished INTEGER NOT NULL,               -- ms
  crc      INTEGER NOT NULL,               -- CRC-32 of the result
  result   BLOB NOT NULL,                  -- JSON
  UNIQUE (seq, name)
);

CREATE TABLE job_progress (
  seq    INTEGER PRIMARY KEY,
  report BLOB NOT NULL                     -- JSON
);

CREATE TABLE schedule (
  id         INTEGER PRIMARY KEY,
  name       TEXT NOT NULL UNIQUE,
  last_tick  INTEGER NOT NULL,             -- ms: ticks up to here were enqueued or skipped
  next_tick  INTEGER,                      -- ms
  last_run   INTEGER,                      -- ms
  last_seq   INTEGER,
  paused     INTEGER NOT NULL,
  definition BLOB NOT NULL                 -- MessagePack
);
"""

#: The `job_key` table of release 0.2.0, which kept only the latest job with each key.
_LATEST_JOB_KEYS = """
CREATE TABLE job_key (
  seq   INTEGER PRIMARY KEY,
  queue INTEGER NOT NULL,
  key   TEXT NOT NULL,
  UNIQUE (queue, key)
);
"""

#: The additions of release 0.3.0.
_VERSION_3 = """
-- 1: the messages are job calls.
ALTER TABLE queue ADD COLUMN is_job INTEGER NOT NULL DEFAULT 0;
-- Ranges of seqs in which the queue has no messages, with a checksum.
ALTER TABLE queue ADD COLUMN gaps BLOB;
-- JSON list of DeliveryLimit.
ALTER TABLE consumer_group ADD COLUMN limits TEXT;
-- The id of the Spark query that published the batch.
ALTER TABLE sink ADD COLUMN query TEXT;
-- 1: the client has no progress table, and the next host waits for it to reconnect.
ALTER TABLE session ADD COLUMN awaited INTEGER NOT NULL DEFAULT 0;
-- 1: created at run time instead of being declared in code.
ALTER TABLE schedule ADD COLUMN dynamic INTEGER NOT NULL DEFAULT 0;
-- 1: removed, although an application may still declare it.
ALTER TABLE schedule ADD COLUMN removed INTEGER NOT NULL DEFAULT 0;
-- The final state of the job `last_seq`, once that job has been deleted.
ALTER TABLE schedule ADD COLUMN last_state TEXT;
CREATE INDEX schedule_run ON schedule (last_seq) WHERE last_seq IS NOT NULL;
CREATE INDEX schedule_due ON schedule (next_tick) WHERE dynamic AND next_tick IS NOT NULL;

-- The unique key of each job. Of the jobs with the same key, only the newest can hold it.
CREATE TABLE job_key (
  seq         INTEGER PRIMARY KEY,
  queue       INTEGER NOT NULL,
  key         TEXT NOT NULL,
  until_start INTEGER NOT NULL DEFAULT 0   -- 1: a running job does not hold the key
);
CREATE INDEX job_key_lookup ON job_key (queue, key);

-- Each run of a job's step, in queues that keep their delivery history.
CREATE TABLE step_run (
  id      INTEGER PRIMARY KEY,
  seq     INTEGER NOT NULL,
  grp     INTEGER NOT NULL,
  attempt INTEGER NOT NULL,
  name    TEXT NOT NULL,
  started INTEGER NOT NULL,                -- ms
  ended   INTEGER,                         -- ms; NULL: running, or the attempt ended first
  failed  INTEGER NOT NULL DEFAULT 0       -- 1: the step raised an exception
);
CREATE INDEX step_run_name ON step_run (seq, name);

-- The failed attempts of jobs. A redrive moves them to the new seq.
CREATE TABLE job_failure (
  id      INTEGER PRIMARY KEY,
  seq     INTEGER NOT NULL,
  origin  INTEGER NOT NULL,                -- the seq of the job when it failed
  attempt INTEGER NOT NULL,                -- 0: dead-lettered while it was waiting
  started INTEGER,                         -- ms
  failed  INTEGER NOT NULL,                -- ms
  error   BLOB NOT NULL                    -- MessagePack, see embedq.message.ErrorInfo
);
CREATE INDEX job_failure_seq ON job_failure (seq);
CREATE INDEX job_failure_time ON job_failure (failed);

-- Finished jobs whose results have expired, for as long as they have rows in job_failure.
CREATE TABLE expired_job (
  seq      INTEGER PRIMARY KEY,
  state    TEXT NOT NULL,
  name     TEXT NOT NULL,
  queue    TEXT NOT NULL,
  enqueued INTEGER NOT NULL,               -- ms
  started  INTEGER,                        -- ms
  finished INTEGER NOT NULL,               -- ms
  attempts INTEGER NOT NULL,
  priority INTEGER NOT NULL,
  body     BLOB                            -- NULL: too large
);

-- Each call of gather, wait_for or sleep that a job has reached.
CREATE TABLE job_wait (
  id        INTEGER PRIMARY KEY,
  seq       INTEGER NOT NULL,
  name      TEXT NOT NULL,
  kind      TEXT NOT NULL,                 -- gather, signal or sleep
  state     TEXT NOT NULL,                 -- open, done, timeout, cancelled or repeat
  started   INTEGER NOT NULL,              -- ms
  deadline  INTEGER,                       -- ms
  finished  INTEGER,                       -- ms
  total     INTEGER NOT NULL,              -- rows in job_child
  succeeded INTEGER NOT NULL DEFAULT 0,
  failed    INTEGER NOT NULL DEFAULT 0,    -- includes cancelled children
  digest    TEXT NOT NULL DEFAULT '',      -- checksums of the calls of a gather
  UNIQUE (seq, name)
);
CREATE INDEX job_wait_due ON job_wait (deadline) WHERE state = 'open' AND deadline IS NOT NULL;

-- The children of each gather, with copies of their results.
CREATE TABLE job_child (
  wait     INTEGER NOT NULL,
  position INTEGER NOT NULL,               -- in the list of calls
  seq      INTEGER NOT NULL,               -- of the child
  owned    INTEGER NOT NULL DEFAULT 1,     -- 0: ending the parent does not cancel it
  state    TEXT,                           -- succeeded, failed or cancelled; NULL: unfinished
  crc      INTEGER NOT NULL DEFAULT 0,     -- CRC-32 of the result
  result   BLOB NOT NULL DEFAULT x'',      -- JSON: the return value, or a ChildFailure
  PRIMARY KEY (wait, position)
) WITHOUT ROWID;
CREATE INDEX job_child_seq ON job_child (seq);

CREATE TABLE job_signal (
  id     INTEGER PRIMARY KEY,
  seq    INTEGER NOT NULL,
  sent   INTEGER NOT NULL,                 -- ms
  name   TEXT NOT NULL,
  crc    INTEGER NOT NULL,                 -- CRC-32 of the result
  result BLOB NOT NULL,                    -- JSON: the value that wait_for returns
  UNIQUE (seq, name)
);

-- Children of cancelled jobs that the host has not cancelled yet.
CREATE TABLE job_cancellation (
  seq INTEGER PRIMARY KEY
);

-- Recent deliveries that count against the rate limits of a group.
CREATE TABLE rate_usage (
  grp        INTEGER NOT NULL,
  expires    INTEGER NOT NULL,             -- ms
  window     TEXT NOT NULL,                -- JSON: the scope of the limit, and the limit key
  deliveries INTEGER NOT NULL,
  PRIMARY KEY (grp, expires, window)
) WITHOUT ROWID;

-- The activity of each queue in the intervals of the last hour, day and week.
CREATE TABLE queue_history (
  queue  INTEGER NOT NULL,                 -- 0: all queues
  step   INTEGER NOT NULL,                 -- ms: the length of the interval
  start  INTEGER NOT NULL,                 -- ms
  put    INTEGER NOT NULL,
  acked  INTEGER NOT NULL,
  failed INTEGER NOT NULL,
  first  INTEGER NOT NULL,                 -- the first, highest and last backlog
  peak   INTEGER NOT NULL,
  last   INTEGER NOT NULL,
  PRIMARY KEY (queue, step, start)
) WITHOUT ROWID;

-- The attempts of each job in the same intervals.
CREATE TABLE job_history (
  step      INTEGER NOT NULL,              -- ms
  start     INTEGER NOT NULL,              -- ms
  queue     INTEGER NOT NULL,              -- 0: the jobs beyond the limit on names
  name      TEXT NOT NULL,
  succeeded INTEGER NOT NULL,
  failed    INTEGER NOT NULL,
  total_us  INTEGER NOT NULL,              -- the duration of the successful attempts
  durations BLOB NOT NULL,                 -- MessagePack: their number by histogram bucket
  PRIMARY KEY (step, start, queue, name)
) WITHOUT ROWID;

-- What applications hide, for processes that display the data without the application's settings.
CREATE TABLE redaction (
  id   INTEGER PRIMARY KEY,
  kind TEXT NOT NULL,                      -- see embedq.broker.redaction_rules
  rule TEXT NOT NULL
);

-- The keys of relayed outbox rows. A key is deleted once it is released and has no job.
CREATE TABLE outbox_key (
  key     TEXT PRIMARY KEY,
  seq     INTEGER,                         -- of the job; NULL: not a call, or the job is gone
  outbox  TEXT NOT NULL,
  relayed INTEGER                          -- ms; NULL: released, because the row is gone
) WITHOUT ROWID;
CREATE INDEX outbox_key_job ON outbox_key (seq) WHERE seq IS NOT NULL;
CREATE INDEX outbox_key_relayed ON outbox_key (outbox, relayed) WHERE relayed IS NOT NULL;

-- The latest report of a relay about each outbox.
CREATE TABLE outbox_report (
  name     TEXT PRIMARY KEY,
  reported INTEGER NOT NULL,               -- ms
  report   BLOB NOT NULL                   -- JSON
) WITHOUT ROWID;

-- The latest declaration of each job, for processes that search jobs without the application.
CREATE TABLE job_signature (
  name       TEXT PRIMARY KEY,
  parameters TEXT NOT NULL                 -- the positional ones, such as "order *items"
) WITHOUT ROWID;
"""

#: The additions of release 0.4.0.
_VERSION_4 = """
-- The number of steps and waits that the run had reached before this wait.
ALTER TABLE job_wait ADD COLUMN position INTEGER;
-- The number of stored steps when the wait began.
ALTER TABLE job_wait ADD COLUMN steps INTEGER;
-- 1: a job that has started can compensate first.
ALTER TABLE job_cancellation ADD COLUMN cleanup INTEGER NOT NULL DEFAULT 0;
-- The name of the session that ran the last attempt.
ALTER TABLE job ADD COLUMN worker TEXT;
-- The name of the session that ran the attempt.
ALTER TABLE job_failure ADD COLUMN worker TEXT;
-- ms: how long the successful call of the function took.
ALTER TABLE job_step ADD COLUMN duration INTEGER;

-- The calls of steps that have failed, and that later runs of the job must not simply repeat.
CREATE TABLE job_step_error (
  id           INTEGER PRIMARY KEY,
  seq          INTEGER NOT NULL,
  name         TEXT NOT NULL,
  number       INTEGER NOT NULL,           -- orders the calls with the same name
  state        TEXT NOT NULL,              -- caught, discarded, retrying, final or interrupted
  attempts     INTEGER NOT NULL,
  first_failed INTEGER NOT NULL,           -- ms
  due          INTEGER NOT NULL,           -- ms: the next attempt may start
  crc          INTEGER NOT NULL,           -- CRC-32 of the result
  result       BLOB NOT NULL,              -- JSON: the exception
  UNIQUE (seq, name, number)
);

-- Jobs that were redriven, continued, cancelled with cleanup, or failed by a step or wait.
CREATE TABLE job_state (
  seq           INTEGER PRIMARY KEY,
  origin        INTEGER,                   -- the seq before the first redrive
  continuations INTEGER NOT NULL DEFAULT 0,
  cleanup       TEXT,                      -- requested, raised, continuation or finished
  cause         BLOB                       -- JSON: what failed the latest attempt
);
"""

#: The additions of release 0.5.0. A file of version 4 or 5 gains all additions that it lacks.
_VERSION_5 = """
-- The order in which an async job received its outcomes; see embedq.jobs.workflows.turns.
ALTER TABLE job_step ADD COLUMN turn INTEGER;
ALTER TABLE job_step_error ADD COLUMN turn INTEGER;
ALTER TABLE job_wait ADD COLUMN turn INTEGER;
-- Orders the concurrent waits of a job that end in the same millisecond.
ALTER TABLE job_wait ADD COLUMN end_order INTEGER;
-- 1: the job no longer awaits it.
ALTER TABLE job_wait ADD COLUMN abandoned INTEGER NOT NULL DEFAULT 0;
-- JSON: the signals of `first`, which is a gather that ends with one signal or child.
ALTER TABLE job_wait ADD COLUMN signals TEXT;
-- JSON: that signal or child.
ALTER TABLE job_wait ADD COLUMN winner TEXT;
CREATE INDEX job_wait_first ON job_wait (seq) WHERE signals IS NOT NULL;
-- JSON: the attempt numbers that the job's code has read before its waits.
ALTER TABLE job_state ADD COLUMN attempts BLOB;

-- The jobs to enqueue when a call of `job` is dead-lettered.
CREATE TABLE failure_handler (
  job     TEXT NOT NULL,                   -- '': every job
  handler TEXT NOT NULL,
  module  TEXT NOT NULL,                   -- of the handler's function
  queue   TEXT NOT NULL,
  message BLOB NOT NULL,                   -- MessagePack: its call, without arguments
  removed INTEGER NOT NULL DEFAULT 0,      -- 1: only a worker can declare it again
  PRIMARY KEY (job, handler)
) WITHOUT ROWID;

-- The log records of each attempt of a job. A redrive moves them to the new seq.
CREATE TABLE job_log (
  seq     INTEGER NOT NULL,
  origin  INTEGER NOT NULL,                -- the seq of the job during the attempt
  attempt INTEGER NOT NULL,
  run     INTEGER NOT NULL,                -- the fencing token of the latest run that logged
  total   INTEGER NOT NULL,                -- how many records of that run were received
  lines   BLOB NOT NULL,                   -- MessagePack, see embedq.storage.read.job_logs
  PRIMARY KEY (seq, origin, attempt)
) WITHOUT ROWID;
"""

#: The additions of release 0.11.0, which also stores values that earlier releases would misread.
_VERSION_6 = """
-- The name of the step that contains this step or wait.
ALTER TABLE job_step ADD COLUMN parent TEXT;
ALTER TABLE job_step_error ADD COLUMN parent TEXT;
ALTER TABLE job_wait ADD COLUMN parent TEXT;
-- JSON: the digests of the functions that have called the job's steps and waits.
ALTER TABLE job_state ADD COLUMN code BLOB;
-- The seq of the call that held the key when it enqueued this one.
ALTER TABLE job_key ADD COLUMN predecessor INTEGER;
-- JSON: the times in ms at which pauses began and ended, until their ticks have been skipped.
ALTER TABLE schedule ADD COLUMN pauses BLOB;

-- The runs of a schedule, besides `last_seq`, that can be unfinished.
CREATE TABLE schedule_job (
  seq      INTEGER PRIMARY KEY,
  schedule TEXT NOT NULL,
  enqueued INTEGER                         -- ms
);
CREATE INDEX schedule_job_name ON schedule_job (schedule);

-- ms: the start of the first run that stored a step or wait, since any redrive or continuation.
ALTER TABLE job_state ADD COLUMN started INTEGER;
-- UTF-8: the limit key that a worker has computed, because the call has no such header.
ALTER TABLE job_state ADD COLUMN limit_key BLOB;
-- How often the job or one of its steps has raised Snooze.
ALTER TABLE job_state ADD COLUMN snoozes INTEGER NOT NULL DEFAULT 0;

-- The latest failed calls of steps that have no row in job_step_error. Only timelines read them.
CREATE TABLE job_step_failure (
  id      INTEGER PRIMARY KEY,
  seq     INTEGER NOT NULL,
  attempt INTEGER NOT NULL,                -- of the job
  name    TEXT NOT NULL,
  number  INTEGER NOT NULL,                -- orders the calls with the same name in the attempt
  failed  INTEGER NOT NULL,                -- ms
  error   BLOB NOT NULL,                   -- MessagePack, see embedq.message.ErrorInfo
  UNIQUE (seq, attempt, name, number, failed)
);

-- The values of shared quotas. Their usage and holds are the rows of rate_usage with grp 0.
CREATE TABLE quota (
  name      TEXT NOT NULL,
  key       TEXT NOT NULL,                 -- JSON: a limit key, or null for the whole quota
  declared  TEXT,                          -- JSON: the values in the application's code
  overrides TEXT NOT NULL,                 -- JSON: the values that were set at run time
  PRIMARY KEY (name, key)
) WITHOUT ROWID;
CREATE INDEX rate_usage_hold ON rate_usage (window)
  WHERE grp = 0 AND substr("window", length("window") - 7) = ',"hold"]';
"""


class Script:
    """A migration in plain SQL.

    It avoids importing sqlite-utils, which takes 0.2 s, or 1.2 s if pandas is installed.
    """

    def __init__(self, text: str) -> None:
        self._text = text

    def statements(self) -> Iterator[str]:
        """Yield the statements, without the comments that precede them."""
        statement = ""
        for line in self._text.splitlines(keepends=True):
            if statement or not line.startswith(("--", "\n")):
                statement += line
            if ";" in line and sqlite3.complete_statement(statement):
                yield statement.rstrip(";\n")
                statement = ""

    def run(self, connection: sqlite3.Connection) -> None:
        """Execute the script in the current transaction."""
        # Statement by statement: `executescript` would commit the migration's own transaction.
        for statement in self.statements():
            connection.execute(statement)


class Addition(NamedTuple):
    """A statement that creates the table or index `name`, or appends `column` to `table`."""

    statement: str
    name: str
    table: str
    column: str = ""  # the whole definition

    @classmethod
    def parse(cls, statement: str) -> Addition:
        """Describe a CREATE TABLE, CREATE INDEX or ADD COLUMN statement."""
        head, _, column = statement.partition(" ADD COLUMN ")
        words = head.replace(" UNIQUE INDEX ", " INDEX ", 1).split(maxsplit=5)
        return cls(statement, words[2], words[4 if words[1] == "INDEX" else 2], column)

    @property
    def is_table(self) -> bool:
        """Whether the statement creates a table."""
        return self.statement.startswith("CREATE TABLE")

    @property
    def column_name(self) -> str:
        """The name of the column, which is empty for a table or an index."""
        return self.column.partition(" ")[0]


class _Additions(Script):
    """Adds those of its objects that a file lacks."""

    def run(self, connection: sqlite3.Connection) -> None:
        own = set(self.statements())
        for addition in missing_additions(connection):
            if addition.statement in own:
                connection.execute(addition.statement)


class _Version3(_Additions):
    """Also converts the state of release 0.2.0. Messages, results and steps are not rewritten."""

    def run(self, connection: sqlite3.Connection) -> None:
        has_keys = "job_key" in definitions(connection)
        if has_keys:  # SQLite cannot drop a UNIQUE constraint
            connection.execute("ALTER TABLE job_key RENAME TO latest_job_key")
        super().run(connection)
        if has_keys:
            connection.execute(
                "INSERT INTO job_key(seq,queue,key) "
                f"SELECT seq,queue,{format2.UNIQUE_KEY} FROM latest_job_key "
                "WHERE +seq IN (SELECT seq FROM msg) OR +seq IN (SELECT seq FROM dead)"
            )
            connection.execute("DROP TABLE latest_job_key")
        format2.convert_rows(connection)


#: An SQL script, or a function that rebuilds tables with sqlite-utils.
Migration = Script | Callable[["sqlite_utils.Database"], None]

_THIRD = _Version3(_JOBS + _VERSION_3)
_FOURTH = _Additions(_JOBS + _VERSION_3 + _VERSION_4)
_FIFTH = _Additions(_JOBS + _VERSION_3 + _VERSION_4 + _VERSION_5)
_LATEST = _Additions(_JOBS + _VERSION_3 + _VERSION_4 + _VERSION_5 + _VERSION_6)
_ADDITIONS = tuple(map(Addition.parse, _LATEST.statements()))
#: What a PostgreSQL store can lack. The first such stores have version 4.
ADDED_AFTER_VERSION_4 = _ADDITIONS[len(list(_FOURTH.statements())) :]

#: Entry n migrates from version n to n + 1. Never edit a released migration.
MIGRATIONS: tuple[Migration, ...] = (
    Script(_VERSION_1),
    Script(_VERSION_2),
    _THIRD,
    _FOURTH,
    _FIFTH,
    _LATEST,
)

#: The current format version.
VERSION = len(MIGRATIONS)

#: The tables of version 1, which every embedq database has.
FIRST_TABLES = ("meta", "queue", "consumer_group", "msg", "delivery", "dead", "dedup", "session")

_SECOND_TABLES = (*FIRST_TABLES, "stage", "sink")
TABLES = tuple(dict.fromkeys([*_SECOND_TABLES, *(each.table for each in _ADDITIONS)]))
JOB_TABLES = (
    "job",
    "job_step",
    "job_progress",
    "job_key",
    "step_run",
    "schedule",
    "job_failure",
    "expired_job",
    "job_wait",
    "job_child",
    "job_signal",
    "job_cancellation",
    "job_step_error",
    "job_state",
    "job_log",
    "schedule_job",
    "job_step_failure",
)
#: The job tables that have a result and its checksum.
RESULT_TABLES = ("job", "job_step", "job_child", "job_signal", "job_step_error")


def tables_of(version: int) -> tuple[str, ...]:
    """Return the tables that every file of a version has."""
    later = "".join((_VERSION_4, _VERSION_5, _VERSION_6)[max(version - 3, 0) :])
    tables = tuple(each for each in TABLES if f"CREATE TABLE {each} " not in later)
    return {1: FIRST_TABLES, 2: _SECOND_TABLES}.get(version, tables)


def definitions(connection: sqlite3.Connection) -> dict[str, str]:
    """Return the CREATE statement of each table and index, by name."""
    return dict(connection.execute("SELECT name,ifnull(sql,'') FROM main.sqlite_schema"))


def missing_additions(connection: sqlite3.Connection) -> list[Addition]:
    """Return the tables, indexes and columns of the latest version that a database lacks."""
    found = definitions(connection)
    return [
        each
        for each in _ADDITIONS
        if each.name not in found or (each.column and f", {each.column}" not in found[each.name])
    ]


def optional_columns(table: str) -> int:
    """Return how many trailing columns are absent from the rows that older versions stored."""
    return (table == "job_key") + sum(1 for a in _ADDITIONS if a.column and a.table == table)


@contextmanager
def empty_database(version: int = VERSION, *, jobs: bool = False) -> Iterator[sqlite3.Connection]:
    """Yield an in-memory database of a version. `jobs` adds the optional tables of version 2."""
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        migrate(connection, 0, MIGRATIONS[:version])
        if jobs and version == format2.VERSION:
            Script(_JOBS + _LATEST_JOB_KEYS).run(connection)
        yield connection


def version_of(connection: sqlite3.Connection, path: str) -> int:
    """Return the schema version of an open database, or 0 if it is empty.

    Raises:
        NotAnEmbedqFile: The database belongs to another application.
        SchemaTooNew: A newer version of embedq wrote it.
    """
    application: int = connection.execute("PRAGMA application_id").fetchone()[0]
    version: int = connection.execute("PRAGMA user_version").fetchone()[0]
    if application == 0 and version == 0:
        tables = connection.execute("SELECT count(*) FROM sqlite_schema").fetchone()[0]
        if tables == 0:
            return 0
    if application != APPLICATION_ID:
        message = f"{path} is an SQLite database of another application"
        raise NotAnEmbedqFile(message, hint="choose another path; nothing was changed")
    if version > VERSION:
        message = (
            f"{path} has schema version {version}; this embedq reads versions up to {VERSION}"
        )
        raise SchemaTooNew(message, hint="upgrade embedq")
    return version


def migrate(
    connection: sqlite3.Connection,
    version: int,
    migrations: tuple[Migration, ...] = MIGRATIONS,
) -> None:
    """Migrate a database from `version` to the latest version, one transaction per step.

    If the process is killed, the next open resumes after the last completed step.
    """
    if version == VERSION and (missing := missing_additions(connection)):
        with _transaction(connection):
            for addition in missing:
                connection.execute(addition.statement)
    for number in range(version, len(migrations)):
        step = migrations[number]
        with _transaction(connection):
            if isinstance(step, Script):
                step.run(connection)
            else:
                _run_with_sqlite_utils(connection, step)
            connection.execute(f"PRAGMA application_id={APPLICATION_ID}")
            connection.execute(f"PRAGMA user_version={number + 1}")


@contextmanager
def _transaction(connection: sqlite3.Connection) -> Iterator[None]:
    connection.execute("BEGIN IMMEDIATE")
    try:
        yield
        connection.execute("COMMIT")
    except BaseException:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise


def _run_with_sqlite_utils(
    connection: sqlite3.Connection, step: Callable[[sqlite_utils.Database], None]
) -> None:
    import sqlite_utils  # noqa: PLC0415  # slow to import

    step(sqlite_utils.Database(connection))
