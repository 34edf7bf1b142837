"""Lets the current queries read a PostgreSQL store that is not migrated yet.

A read-only transaction cannot create temporary views, so WITH clauses take their place.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, cast

from embedq.storage import schema as file_schema
from embedq.storage.postgres import schema
from embedq.storage.postgres.connection import PostgresConnection
from embedq.storage.schema import Addition


class _WithViews:
    def __init__(self, db: PostgresConnection, views: Mapping[str, str]) -> None:
        self._db = db
        self._views = views

    def __getattr__(self, name: str) -> object:
        return getattr(self._db, name)

    def _extend(self, query: str) -> str:
        clauses = ",".join(
            f"{table} AS NOT MATERIALIZED ({select})"
            for table, select in self._views.items()
            if re.search(rf"\b{table}\b", query)
        )
        if not clauses:
            return query
        has_clause = query.lstrip().startswith("WITH")
        return f"WITH {clauses} " + (f"SELECT * FROM ({query}) q" if has_clause else query)

    def execute(self, query: str, parameters: Any = (), /) -> object:  # noqa: ANN401
        return self._db.execute(self._extend(query), parameters)

    def stream(self, query: str, parameters: Any) -> Iterator[Any]:  # noqa: ANN401
        return self._db.stream(self._extend(query), parameters)


def with_views(db: PostgresConnection, views: Mapping[str, str]) -> PostgresConnection:
    """Return a connection whose queries read a SELECT statement instead of each named table."""
    return cast("PostgresConnection", _WithViews(db, views)) if views else db


@cache
def _views(missing: tuple[Addition, ...]) -> dict[str, str]:
    new_tables = {each.name for each in missing if each.is_table}
    new_columns = {(each.table, each.column_name) for each in missing if each.column}
    views = {}
    if missing:
        with file_schema.empty_database() as file:
            for table in sorted(new_tables | {table for table, _ in new_columns}):
                # `*` would repeat the new columns if a host migrates the store during the read.
                selected = ",".join(
                    f'{schema.default_of(each)} AS "{each.name}"'
                    if table in new_tables or (table, each.name) in new_columns
                    else f'"{each.name}"'
                    for each in schema.columns_of(file, table)
                )
                source = "WHERE FALSE" if table in new_tables else f"FROM {table}"
                views[table] = f"SELECT {selected} {source}"
    return views


def emulate_current_format(db: PostgresConnection) -> PostgresConnection:
    """Return a connection that supplies the tables and columns that a store lacks.

    It supports only queries, and is valid for one snapshot or while the host's lock is held.
    """
    return with_views(db, _views(tuple(schema.missing_additions(db))))
