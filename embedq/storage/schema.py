"""The database schema and its migrations.

SQLite stores each CREATE statement verbatim and `check` compares that text, so the comments in
released DDL must not be edited. See "Changing the format" in docs/internals/storage.md.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from typing import TYPE_CHECKING

from embedq.errors import NotAnEmbedqFile, SchemaTooNew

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

-- The latest job with each unique key. The key is held while that job's message is unsettled.
CREATE TABLE job_key (
  seq   INTEGER PRIMARY KEY,
  queue INTEGER NOT NULL,
  key   TEXT NOT NULL,
  UNIQUE (queue, key)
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


class Script:
    """A migration in plain SQL.

    It avoids importing sqlite-utils, which takes 0.2 s, or 1.2 s if pandas is installed.
    """

    def __init__(self, text: str) -> None:
        self._text = text

    def run(self, connection: sqlite3.Connection) -> None:
        """Execute the script in the current transaction."""
        # Statement by statement: `executescript` would commit the migration's own transaction.
        statement = ""
        for line in self._text.splitlines(keepends=True):
            statement += line
            if sqlite3.complete_statement(statement):
                connection.execute(statement)
                statement = ""


#: An SQL script, or a function that rebuilds tables with sqlite-utils.
Migration = Script | Callable[["sqlite_utils.Database"], None]

#: Entry n migrates from version n to n + 1. Never edit a released migration.
MIGRATIONS: tuple[Migration, ...] = (Script(_VERSION_1), Script(_VERSION_2))

#: The current format version.
VERSION = len(MIGRATIONS)

#: The tables of version 1, which every embedq database has.
FIRST_TABLES = ("meta", "queue", "consumer_group", "msg", "delivery", "dead", "dedup", "session")

TABLES = (*FIRST_TABLES, "stage", "sink")

#: Creates the job tables when jobs are first used. They do not raise the format version, so
#: release 0.1.0 can still open the file.
JOB_SCHEMA = Script(_JOBS)
JOB_TABLES = ("job", "job_step", "job_progress", "job_key", "schedule")
#: The job tables that have a result and its checksum.
RESULT_TABLES = JOB_TABLES[:2]
ALL_TABLES = (*TABLES, *JOB_TABLES)


def tables_of(version: int) -> tuple[str, ...]:
    """Return the tables of a version of the schema."""
    return FIRST_TABLES if version == 1 else TABLES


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
    for number in range(version, len(migrations)):
        step = migrations[number]
        connection.execute("BEGIN IMMEDIATE")
        try:
            if isinstance(step, Script):
                step.run(connection)
            else:
                _run_with_sqlite_utils(connection, step)
            connection.execute(f"PRAGMA application_id={APPLICATION_ID}")
            connection.execute(f"PRAGMA user_version={number + 1}")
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
