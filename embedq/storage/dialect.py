"""The SQL fragments that SQLite and PostgreSQL spell differently.

All other SQL is common to both. A fragment contains both spellings, with PostgreSQL's in a
comment. SQLite therefore runs a statement as it is, and `for_postgres` selects the other spelling.
"""

from __future__ import annotations

from typing import Final

_SQLITE: Final = "/*sqlite*/"
_POSTGRES: Final = "/*postgres "
_END: Final = "*/"


def either(sqlite: str, postgres: str) -> str:
    """Return a fragment. Both spellings must have the same number of `?` placeholders."""
    return f"{_SQLITE}{for_sqlite(sqlite)}{_POSTGRES}{for_postgres(postgres)}{_END}"


def for_sqlite(statement: str) -> str:
    """Return a statement without the comments of its fragments."""
    first, *rest = statement.split(_SQLITE)
    parts = (each.partition(_POSTGRES) for each in rest)
    return first + "".join(own + other.partition(_END)[2] for own, _, other in parts)


def for_postgres(statement: str) -> str:
    """Return a statement with PostgreSQL's spelling of each fragment."""
    first, *rest = statement.split(_SQLITE)
    return first + "".join(each.partition(_POSTGRES)[2].replace(_END, "", 1) for each in rest)


# Query plans. Statistics describe a queue badly, so the statements determine their own plans.

#: Follows a table that must be read by its primary key.
NOT_INDEXED: Final = either("NOT INDEXED", "")
#: Ends a subquery whose columns must be evaluated only once.
UNFLATTENED: Final = either("LIMIT -1", "OFFSET 0")
#: Follows ORDER BY for the rows of one job. PostgreSQL could otherwise scan the primary key.
SORTED_ID: Final = either("id", "+id")


def indexed_by(index: str) -> str:
    """Return the clause that follows a table which must be read through an index."""
    return either(f"INDEXED BY {index}", "")


def lookup(table: str, condition: str) -> str:
    """Return a join that searches `table`, which can have an alias, for each row on its left."""
    return either(
        f"CROSS JOIN {table} ON {condition}",
        f"CROSS JOIN LATERAL (SELECT * FROM {table} WHERE {condition} OFFSET 0) "
        f"{table.rpartition(' ')[2]}",
    )


def exists(rows: str) -> str:
    """Return a condition that searches for `rows`, such as "msg WHERE ...", for each outer row."""
    return f"EXISTS (SELECT 1 FROM {rows}{either('', ' OFFSET 0')})"


# Lists, which are passed and returned as JSON


def _array(parameter: str) -> str:
    return f"CAST(string_to_array(btrim({parameter},'[]'),',') AS BIGINT[])"


def listed(parameter: str = "?", alias: str = "j") -> str:
    """Return a table with the column `value` for a JSON list of integers."""
    return either(f"json_each({parameter}) {alias}", f"unnest({_array(parameter)}) {alias}(value)")


#: Like `listed`, with the index of each value in the column `key`.
ENUMERATED: Final = either(
    "json_each(?)",
    f"(SELECT n-1 AS key,value FROM unnest({_array('?')}) WITH ORDINALITY u(value,n)) j",
)
#: A table with the columns `key` and `value` for a JSON object of integers.
PAIRS: Final = either(
    "json_each(?)",
    "(SELECT key,CAST(value AS BIGINT) AS value FROM json_each_text(CAST(? AS json))) j",
)


def among(column: str, parameter: str = "?") -> str:
    """Return the condition that a column has a value from a JSON list of integers."""
    return column + either(
        f" IN (SELECT value FROM json_each({parameter}))", f"=ANY({_array(parameter)})"
    )


def among_texts(column: str) -> str:
    """Like `among`, for a JSON list of strings."""
    return column + either(
        " IN (SELECT value FROM json_each(?))",
        "=ANY(ARRAY(SELECT json_array_elements_text(CAST(? AS json))))",
    )


def among_selected(column: str, query: str) -> str:
    """Return the condition that a column has one of the values of a query, which runs first."""
    return f"{column}{either(' IN (', '=ANY(ARRAY(')}{query}{either(')', '))')}"


def json_list(*columns: str, where: str = "") -> str:
    """Return an aggregate that lists one column as JSON, or several as a list of lists."""
    value = ",".join(columns)
    if len(columns) > 1:
        value = f"{either('json_array', 'json_build_array')}({value})"
    rest = f"({value}) FILTER (WHERE {where})" if where else f"({value})"
    return either(f"json_group_array{rest}", f"coalesce(CAST(json_agg{rest} AS TEXT),'[]')")


# Values

EMPTY_BLOB: Final = either("x''", "CAST('' AS BYTEA)")
#: A value for LIMIT that selects all rows.
NO_LIMIT: Final = (1 << 63) - 1
#: The columns of `meta` for bytes and for text. Integers are in `value`.
META_BLOB: Final = either("value", "data")
META_TEXT: Final = either("value", "document")
#: The unique key of `rate_usage`. A window can be too long for an index entry of PostgreSQL.
RATE_USAGE_KEY: Final = "grp,expires," + either('"window"', 'hashtextextended("window",0)')
#: The name in the job call of the row `m`, or "" if its body is not a call.
JOB_NAME: Final = either(
    "coalesce(CASE WHEN json_valid(CAST(m.body AS TEXT)) "
    "THEN CAST(json_extract(CAST(m.body AS TEXT),'$.job') AS TEXT) END,'')",
    "job_name(m.body)",
)


def greatest(first: str, second: str) -> str:
    """Return the larger of two values that are not NULL."""
    return f"{either('max', 'greatest')}({first},{second})"


def least(first: str, second: str) -> str:
    """Return the smaller of two values that are not NULL."""
    return f"{either('min', 'least')}({first},{second})"


def has_type(column: str, name: str) -> str:
    """Return the condition that a value is not NULL and, in a damaged file, has the right type."""
    return either(f"typeof({column})='{name}'", f"{column} IS NOT NULL")


def as_blob(value: str) -> str:
    """Return a blob, or the UTF-8 encoding of a text."""
    return either(f"CAST({value} AS BLOB)", f"to_blob({value})")


def as_hex(blob: str) -> str:
    """Return a blob in hexadecimal digits, or an empty string for NULL."""
    return either(f"hex({blob})", f"coalesce(encode({blob},'hex'),'')")


def as_ascii(value: str) -> str:
    """Return a blob or text as a text in which at least the ASCII characters can be searched."""
    return either(
        f"CAST({value} AS TEXT)", f"lower(encode(to_blob({value}),'escape') COLLATE \"C\")"
    )


def contains(value: str, letters: str) -> str:
    """Return the condition that a blob or text contains lowercase ASCII `letters` in any case."""
    text = as_ascii(value)
    return either(f"instr(lower({text}),{letters})>0", f"strpos({text},{letters})>0")


def joined(value: str, separator: str, where: str = "") -> str:
    """Return an aggregate that joins texts or integers with a literal separator."""
    aggregate = either(
        f"group_concat({value},'{separator}')", f"string_agg(CAST({value} AS TEXT),'{separator}')"
    )
    return f"{aggregate} FILTER (WHERE {where})" if where else aggregate


def joined_blobs(blob: str, separator: str = "") -> str:
    """Like `joined`, for blobs."""
    return either(
        f"CAST(group_concat({blob},'{separator}') AS BLOB)", f"string_agg({blob},'{separator}')"
    )


# Inserts

#: Ends an insert whose `lastrowid` is read.
RETURNING_ID: Final = either("", " RETURNING id")


def replace(table: str, key: str, columns: str, rows: str = "", omitted: str = "") -> str:
    """Return an insert that replaces any row with the same unique `key`.

    `rows` is a query; by default, there is one placeholder for each column. `omitted` lists the
    remaining columns of the table, which get their default values.
    """
    names = columns.split(",")
    rows = rows or f"VALUES ({','.join('?' * len(names))})"
    changed = [name for name in (*names, *omitted.split(",")) if name not in (*key.split(","), "")]
    update = ",".join(f"{name}=excluded.{name}" for name in changed)
    return (
        f"INSERT {either('OR REPLACE ', '')}INTO {table}({columns}) {rows}"
        f"{either('', f' ON CONFLICT({key}) DO UPDATE SET {update}')}"
    )
