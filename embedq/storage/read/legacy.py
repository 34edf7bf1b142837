"""Lets read-only connections run the current queries on a file that is not migrated yet."""

from __future__ import annotations

import sqlite3

from embedq.storage import format2, schema

#: Queries name the indexes of `job`, which a view lacks. Readers check for its added columns.
_NOT_EMULATED = "job"


def emulate_current_format(connection: sqlite3.Connection) -> None:
    """Supply the tables and columns that a file lacks, as temporary tables and views.

    Call this at the start of each snapshot, and end the snapshot with ROLLBACK or by closing the
    connection. That drops the temporary objects, which would be wrong once a host has migrated
    the file. New indexes on existing tables are not available.
    """
    missing = schema.missing_additions(connection)
    if not missing:
        return
    stored = schema.definitions(connection)
    if not stored.keys() >= set(schema.FIRST_TABLES):
        return  # the caller reports an empty or foreign file
    execute = connection.execute
    created = set()
    columns: dict[str, list[str]] = {}
    execute("PRAGMA query_only=0")  # the file itself was opened read-only
    try:
        for each in missing:
            if each.table in created or each.is_table:
                created.add(each.table)
                execute(each.statement.replace(f" {each.name} ", f" temp.{each.name} ", 1))
            elif each.column and each.table in stored and each.table != _NOT_EMULATED:
                name, default = each.column_name, each.column.partition(" DEFAULT ")[2]
                value = format2.META_VALUES.get((each.table, name), "NULL")
                selected = f"ifnull({value},{default or 'NULL'}) AS {name}"
                columns.setdefault(each.table, []).append(selected)
        for table, added in columns.items():
            where = f"WHERE NOT ({format2.IS_PLACEHOLDER})" if table == "queue" else ""
            select = f"SELECT *,{','.join(added)} FROM main.{table} {where}"
            execute(f"CREATE TEMP VIEW {table} AS {select}")
    finally:
        execute("PRAGMA query_only=1")
