"""The PostgreSQL schema. Its tables and indexes are derived from those of a database file."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from typing import Final, NamedTuple

from embedq.errors import NotAnEmbedqFile, SchemaTooNew, StoreFailed
from embedq.storage import schema as file_schema
from embedq.storage.dialect import EMPTY_BLOB, RATE_USAGE_KEY
from embedq.storage.postgres.connection import DEPOSED, PostgresConnection
from embedq.storage.schema import Addition
from embedq.storage.statements import BEGIN, COMMIT

_TYPES: Final = {"INTEGER": "BIGINT", "TEXT": 'TEXT COLLATE "C"', "BLOB": "BYTEA", "": "BIGINT"}
#: The columns that statements use as conditions.
_FLAGS: Final = frozenset(
    {
        "queue.is_job",
        "session.awaited",
        "schedule.dynamic",
        "schedule.removed",
        "job_key.until_start",
        "step_run.failed",
        "job_child.owned",
        "job_cancellation.cleanup",
    }
)
#: Most rows are deleted soon, so vacuuming must not wait for a large part of a large table.
_STORAGE: Final = "autovacuum_vacuum_scale_factor=0.02, autovacuum_vacuum_cost_delay=0"
#: An expression for a new client secret. The server could log a parameter, so it creates the
#: secret itself. Each UUID has 122 bits from its cryptographic random number generator.
NEW_SECRET: Final = f"sha256({'||'.join(['uuid_send(gen_random_uuid())'] * 3)})"
REQUEST_LOG_ROWS: Final = 1_000
#: The columns of those of the listed tables and indexes that exist.
_COLUMNS: Final = """
SELECT name,CAST(attname AS TEXT) FROM unnest(string_to_array(?,',')) name
JOIN pg_attribute ON attrelid=to_regclass(name) AND attnum>0
"""
_OWNED_BY_OTHERS: Final = """
SELECT name,CAST(pg_get_userbyid(relowner) AS TEXT),CAST(current_user AS TEXT)
FROM unnest(string_to_array(?,',')) name JOIN pg_class ON oid=to_regclass(name)
WHERE NOT pg_has_role(relowner,'USAGE') LIMIT 1
"""

#: Gives a new table the owner and the privileges of `msg`, so that no role loses access.
_COPY_ACCESS: Final = """
DO $$ DECLARE command TEXT; BEGIN
  FOR command IN
    SELECT format('ALTER TABLE {table} OWNER TO %I', pg_get_userbyid(relowner))
    FROM pg_class WHERE oid=to_regclass('msg')
    UNION ALL SELECT format('GRANT %s ON {table} TO %s', privilege_type,
      CASE grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(grantee)) END)
    FROM pg_class, aclexplode(relacl) WHERE oid=to_regclass('msg')
  LOOP EXECUTE command; END LOOP;
END $$
"""
#: `setval` needs a privilege that roles usually lack. This function has the owner's privileges,
#: and does only what the caller could do with many inserts.
_SKIP_IDS: Final = """
CREATE FUNCTION skip_ids(target regclass, step BIGINT) RETURNS BIGINT
LANGUAGE plpgsql SECURITY DEFINER SET search_path=pg_catalog,pg_temp AS $$
DECLARE
  caller name = coalesce(nullif(current_setting('role'),'none'),session_user);
  ids regclass = pg_get_serial_sequence(CAST(target AS TEXT),'id');
BEGIN
  IF step<0 OR NOT has_table_privilege(caller,target,'INSERT') THEN
    RAISE insufficient_privilege;
  END IF;
  RETURN setval(ids,coalesce(pg_sequence_last_value(ids),1)+step);
END $$"""

_ADDITIONS: Final = (
    # A column of SQLite can have values of any type. See `dialect.META_BLOB`.
    "ALTER TABLE meta ADD COLUMN data BYTEA, ADD COLUMN document TEXT",
    "ALTER TABLE rate_usage DROP CONSTRAINT rate_usage_pkey, REPLICA IDENTITY FULL",
    f"CREATE UNIQUE INDEX rate_usage_key ON rate_usage ({RATE_USAGE_KEY})",
    """CREATE TABLE host (
  format        BIGINT NOT NULL,           -- the version of the schema
  client_secret BYTEA NOT NULL,            -- the CURVE key of all clients
  timeline      BIGINT,                    -- of the server when the latest host started
  origin        TEXT,                      -- of the store key's row then; see lost_ids.py
  started       BIGINT,                    -- the server's time then, in milliseconds
  backend       BIGINT,                    -- the server process of that host
  pid           BIGINT,                    -- NULL after a clean close
  machine       TEXT NOT NULL DEFAULT '',
  endpoint      TEXT NOT NULL DEFAULT '',  -- empty unless the host accepts clients
  socket        TEXT NOT NULL DEFAULT '',  -- the endpoint for processes on its machine
  public_key    BYTEA,
  id            BOOLEAN PRIMARY KEY DEFAULT TRUE CHECK (id)
)""",
    # The row lock makes the next host wait for a commit that has passed the check.
    f"""CREATE FUNCTION check_epoch(expected BIGINT) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM FROM meta WHERE key='epoch' AND value=expected FOR SHARE;
  IF NOT FOUND THEN
    RAISE 'another process has become the host' USING ERRCODE='{DEPOSED}';
  END IF;
END $$""",
    # New values of `session.requests`. While any transaction on the server is open, an update of
    # that row for each put would have to skip the row versions of all earlier puts.
    f"""CREATE TABLE request_log (
  id       BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  session  BIGINT NOT NULL,
  requests BYTEA NOT NULL
) WITH ({_STORAGE})""",
    # The setting is the position below which all rows are deleted. A rollback also restores it.
    """CREATE FUNCTION apply_request_log() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  applied BIGINT = coalesce(nullif(current_setting('embedq.applied',TRUE),''),'0');
  latest RECORD;
BEGIN
  FOR latest IN SELECT DISTINCT ON (session) session,requests FROM request_log
    WHERE id>applied ORDER BY session,id DESC
  LOOP
    UPDATE session SET requests=latest.requests WHERE id=latest.session AND token IS NOT NULL;
  END LOOP;
  DELETE FROM request_log WHERE id>applied;
  PERFORM set_config('embedq.applied',CAST(nextval('request_log_id_seq') AS TEXT),FALSE);
END $$""",
    f"""CREATE FUNCTION log_requests(results BYTEA, owner BIGINT) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
  added BIGINT;
BEGIN
  INSERT INTO request_log(session,requests) VALUES (owner,results) RETURNING id INTO added;
  IF added%{REQUEST_LOG_ROWS}=0 THEN
    PERFORM apply_request_log();
  END IF;
END $$""",
    "CREATE FUNCTION to_blob(BYTEA) RETURNS BYTEA LANGUAGE sql IMMUTABLE RETURN $1",
    # This reverses the escapes of `connection.encode_text`.
    r"""CREATE FUNCTION to_blob(TEXT) RETURNS BYTEA LANGUAGE sql STABLE RETURN decode(
  replace(replace(encode(convert_to($1,'UTF8'),'escape'),E'\x01\x01','\000'),E'\x01\x02',E'\x01'),
  'escape')""",
    # A call that embedq has encoded begins with the name, so only other bodies are parsed.
    r"""CREATE FUNCTION job_name(body BYTEA) RETURNS TEXT LANGUAGE plpgsql STABLE AS $$
DECLARE
  name TEXT = substring(encode(substr(body,1,300),'escape') FROM '^\{"job":"([^"\\]*)"');
BEGIN
  IF name IS NOT NULL OR substr(body,1,1) IS NULL THEN
    RETURN coalesce(name,'');
  END IF;
  BEGIN
    RETURN coalesce(CAST(replace(convert_from(body,'UTF8'),'\u0000','\ufffd') AS json)->>'job','');
  EXCEPTION WHEN data_exception OR program_limit_exceeded THEN
    RETURN '';
  END;
END $$""",
)


class Column(NamedTuple):
    """A column that both databases have. `key` is its position in the primary key, or 0."""

    name: str
    type: str
    is_required: bool
    default: str | None
    key: int


def columns_of(file: sqlite3.Connection, table: str) -> list[Column]:
    """Return the columns of a table of a database file, with their types in PostgreSQL."""
    return [
        Column(name, "BOOLEAN" if f"{table}.{name}" in _FLAGS else _TYPES[kind], *rest)
        for _, name, kind, *rest in file.execute(f"PRAGMA table_info({table})")
    ]


def default_of(column: Column) -> str:
    """Return an expression for the value of a column in the rows that precede it."""
    is_blob = column.type == "BYTEA" and column.default is not None
    value = EMPTY_BLOB if is_blob else column.default or "NULL"
    return f"CAST({value} AS {column.type.split()[0]})"


def _definition(column: Column) -> str:
    words = [f'"{column.name}"', column.type]
    if column.is_required:
        words.append("NOT NULL")
    if column.name == "id":
        words.append("GENERATED BY DEFAULT AS IDENTITY")
    elif column.default is not None:
        words.append(f"DEFAULT {default_of(column)}")
    return " ".join(words)


def _statements(file: sqlite3.Connection, table: str) -> Iterator[tuple[str, str]]:
    """Yield the statements that create a table and its indexes, with the name of each object."""
    columns = columns_of(file, table)
    key = [f'"{each.name}"' for each in sorted(columns, key=lambda each: each.key) if each.key]
    definitions = f"{','.join(map(_definition, columns))},PRIMARY KEY ({','.join(key)})"
    yield table, f"CREATE TABLE {table} ({definitions}) WITH ({_STORAGE})"
    texts = file_schema.definitions(file)
    for _, name, is_unique, origin, _ in file.execute(f"PRAGMA index_list({table})").fetchall():
        indexed = [f'"{row[2]}"' for row in file.execute(f"PRAGMA index_info({name})")]
        if origin == "u":
            yield table, f"ALTER TABLE {table} ADD UNIQUE ({','.join(indexed)})"
        elif origin == "c":
            if not is_unique:  # SQLite orders equal entries by the primary key
                indexed += [each for each in key if each not in indexed]
            condition = "".join(texts[name].partition(" WHERE ")[1:])
            kind = "UNIQUE INDEX" if is_unique else "INDEX"
            yield name, f"CREATE {kind} {name} ON {table} ({','.join(indexed)}){condition}"


def version_of(db: PostgresConnection) -> int:
    """Return the version of the schema, or 0 if it is missing or empty.

    Raises:
        NotAnEmbedqFile: The schema has the tables of another application.
        SchemaTooNew: A newer version of embedq wrote it.
    """
    tables, is_ours = db.execute(
        "SELECT count(*),to_regprocedure(n.nspname||'.check_epoch(bigint)') IS NOT NULL "
        "FROM pg_namespace n JOIN pg_depend d ON d.refobjid=n.oid "
        "AND d.refclassid=CAST('pg_namespace' AS regclass) "
        "AND d.classid=CAST('pg_class' AS regclass) WHERE n.nspname=? GROUP BY n.nspname",
        (db.schema,),
    ).fetchone() or (0, False)
    if not tables:
        return 0
    if not is_ours:
        raise NotAnEmbedqFile(
            f"the schema {db.schema!r} of {db.url} has the tables of another application",
            hint="name an unused schema, as in postgresql://db/shop?schema=queue; "
            "nothing was changed",
        )
    version: int = db.execute("SELECT format FROM host").fetchone()[0]
    if version > file_schema.VERSION:
        raise SchemaTooNew(
            f"{db.url} has schema version {version}; this embedq reads versions up to "
            f"{file_schema.VERSION}",
            hint="upgrade embedq",
        )
    return version


def create(db: PostgresConnection) -> None:
    """Create the schema in the current transaction. The caller must hold the host's lock."""
    # IF NOT EXISTS would need the privilege to create a schema even if it exists.
    if not db.execute("SELECT 1 FROM pg_namespace WHERE nspname=?", (db.schema,)).fetchone():
        db.execute(f'CREATE SCHEMA "{db.schema}"')
    with file_schema.empty_database() as file:
        for table in file_schema.TABLES:
            for _, statement in _statements(file, table):
                db.execute(statement)
    for statement in (*_ADDITIONS, _SKIP_IDS):
        db.execute(statement)
    insert = f"INSERT INTO host(format,client_secret) VALUES (?,{NEW_SECRET})"
    db.execute(insert, (file_schema.VERSION,))


def missing_additions(db: PostgresConnection) -> list[Addition]:
    """Return the tables, indexes and columns of the latest version that a store lacks."""
    additions = file_schema.ADDED_AFTER_VERSION_4
    names = ",".join(dict.fromkeys(each.name for each in additions))
    found = set(db.execute(_COLUMNS, (names,)))
    found |= {(name, "") for name, _ in found}
    return [each for each in additions if (each.name, each.column_name) not in found]


def _migration(missing: list[Addition]) -> Iterator[str]:
    new_tables = {each.name for each in missing if each.is_table}
    with file_schema.empty_database() as file:
        for each in missing:
            if not each.column:
                yield from (
                    sql for name, sql in _statements(file, each.table) if name == each.name
                )
            elif each.table not in new_tables:
                (column,) = (c for c in columns_of(file, each.table) if c.name == each.column_name)
                yield f"ALTER TABLE {each.table} ADD COLUMN {_definition(column)}"


def _require_ownership(db: PostgresConnection, missing: list[Addition]) -> None:
    tables = ",".join("msg" if each.is_table else each.table for each in missing)
    for table, owner, role in db.execute(_OWNED_BY_OTHERS, (tables,)):
        raise StoreFailed(
            f"{db.url} must be migrated to format {file_schema.VERSION}, which requires the owner "
            f"of its tables, but {table} belongs to the role {owner!r} instead of {role!r}",
            hint=f"start the application once as {owner!r}, or have an administrator run "
            f'GRANT "{owner}" TO "{role}"; nothing was changed',
        )


def migrate(db: PostgresConnection) -> None:
    """Add what a store lacks, in the current transaction. The caller must hold the host's lock.

    Raises:
        StoreFailed: The role does not own a table that must change.
    """
    if missing := missing_additions(db):
        _require_ownership(db, missing)
        for statement in _migration(missing):
            db.execute(statement)
        for table in (each.name for each in missing if each.is_table):
            db.execute(_COPY_ACCESS.format(table=table))
    if db.execute("SELECT to_regprocedure('skip_ids(regclass,bigint)') IS NULL").fetchone()[0]:
        db.execute(_SKIP_IDS)
    db.execute(
        "UPDATE host SET format=:format WHERE format<:format", {"format": file_schema.VERSION}
    )


def ensure(db: PostgresConnection) -> None:
    """Create or migrate the schema. Raises the errors of `version_of` and `migrate`."""
    version = version_of(db)
    if version < file_schema.VERSION or missing_additions(db):
        db.execute(BEGIN)
        (migrate if version else create)(db)
        db.execute(COMMIT)
