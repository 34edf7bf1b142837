"""Describe the target and the mode of a write, for classic Spark, Spark Connect and SQL."""

# ruff: noqa: ANN401, PLC0415

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final

from embedq.spark.consumers.sql_text import NAME, QUOTED, Name, Statement, parse_name

OVERWRITE_MODE: Final = "spark.sql.sources.partitionOverwriteMode"
_DEFAULT_FORMAT: Final = "spark.sql.sources.default"


class Mode(Enum):
    """What a write does to the old rows of its target."""

    #: Keeps them.
    APPEND = auto()
    #: Replaces all of them, or with dynamic overwrite only some partitions.
    OVERWRITE = auto()
    #: Replaces some of them, regardless of the overwrite mode.
    MODIFY = auto()
    #: Deletes some or all of them, and adds none.
    DELETE = auto()
    #: Can delete the table or folder first. This is also the mode of an unknown write.
    RECREATE = auto()


@dataclass(frozen=True, slots=True)
class Write:
    """A write. A field is empty if it does not apply or cannot be determined."""

    mode: Mode = Mode.RECREATE
    tables: tuple[Name, ...] = ()
    path: str = ""
    #: The name of the data source, in lower case. An existing table has its own.
    format: str = ""
    is_partitioned: bool = False
    #: The value of `partitionOverwriteMode`, unless that of the session applies.
    overwrite_mode: str = ""
    #: The writer's option "mode", which the format "embedq" has.
    commit_mode: str = ""


_TARGET: Final = rf"(?P<table>{NAME})"
_INSERT: Final = "insert (?:with schema evolution )?"
#: Patterns for the writes in `Statement.text`. At each position, the first match applies.
_SQL_TARGETS: Final = {
    rf"{_INSERT}overwrite (?:local )?directory(?: (?P<path>{QUOTED}))?": Mode.RECREATE,
    rf"{_INSERT}overwrite (?:table )?{_TARGET} partition\b": Mode.MODIFY,
    rf"{_INSERT}overwrite (?:table )?{_TARGET}": Mode.OVERWRITE,
    rf"{_INSERT}into (?:table )?{_TARGET}(?=.* replace (?:where|using|on)\b)": Mode.MODIFY,
    rf"{_INSERT}into (?:table )?{_TARGET}": Mode.APPEND,
    r"insert (?:with schema evolution|overwrite|into|\$)": Mode.RECREATE,  # a computed target
    rf"(?:merge (?:with schema evolution )?into|^update) {_TARGET}": Mode.MODIFY,
    rf"(?:delete from|^(?:truncate|alter) table) {_TARGET}": Mode.DELETE,
    rf"^create (?:external )?table (?:if not exists )?{_TARGET}": Mode.APPEND,
    rf"^(?:create or )?replace table {_TARGET}": Mode.RECREATE,
}
#: The methods of `DataFrameWriterV2` and the catalog.
_V2_MODES: Final = {
    "append": Mode.APPEND,
    "create": Mode.APPEND,
    "overwrite": Mode.MODIFY,
    "overwritePartitions": Mode.MODIFY,
    "truncateTable": Mode.DELETE,
}


def describe_sql(statement: Statement) -> Write:
    """Describe a statement that changes data. A script or a multiple insert has several tables."""
    matches: dict[int, tuple[Mode, dict[str, Any]]] = {}
    for pattern, mode in _SQL_TARGETS.items():
        for match in re.finditer(rf"\b{pattern}", statement.text, re.IGNORECASE):
            matches.setdefault(match.start(), (mode, match.groupdict()))
    modes = {mode for mode, _ in matches.values()}
    tables = [statement.name(groups.get("table")) for _, groups in matches.values()]
    paths = [groups["path"] for _, groups in matches.values() if groups.get("path")]
    using = re.match(rf"(?i)(?:create|replace) .*? using (\w+|{QUOTED})", statement.text)
    is_known = len(modes) == 1 and all(tables) and not re.match(r"(?i)begin\b", statement.text)
    return Write(
        modes.pop() if is_known else Mode.RECREATE,
        tuple(filter(None, tables)),
        statement.value(paths[0]) if paths else "",
        statement.value(using[1]).lower() if using else "",
    )


def describe_table_writer(method: str, table: Name) -> Write:
    """Describe the call of a method of `DataFrameWriterV2` or the catalog."""
    return Write(_V2_MODES.get(method, Mode.RECREATE), (table,) if table else ())


def describe_jvm_writer(client: Any, writer: str, method: str, argument: str) -> Write:
    """Describe the call of a method of the `DataFrameWriter` whose id in the JVM is `writer`."""
    from py4j.protocol import unescape_new_line

    argument = unescape_new_line(argument)
    pairs = _field(client, writer, "extraOptions").mkString("\0").split("\0")  # one round trip
    options = {key.lower(): value for key, _, value in (p.partition(" -> ") for p in pairs)}
    has_table = method in {"saveAsTable", "insertInto"}
    if not has_table and method != "jdbc" and argument:
        options["path"] = argument
    mode = _mode(is_overwrite=save_mode(client, writer) == "Overwrite", method=method)
    session_mode = ""
    if mode is Mode.OVERWRITE:  # the writer can belong to another session than the call
        session_mode = _field(client, writer, "df").sparkSession().conf().get(OVERWRITE_MODE)
    return _writer_write(
        mode,
        parse_name(argument) if has_table else (),
        _field(client, writer, "source") if has_table or method == "save" else method,
        options,
        session_mode,
        is_partitioned=_has_partitions(client, writer),
    )


def _has_partitions(client: Any, writer: str) -> bool:
    columns = _field(client, writer, "partitioningColumns")
    return bool(columns.nonEmpty() and columns.get().nonEmpty())


def describe_connect(client: Any, kind: str, body: Any) -> Write:
    """Describe a command of Spark Connect, whose type is `kind`."""
    if kind == "write_operation_v2":
        method = {
            body.MODE_APPEND: "append",
            body.MODE_CREATE: "create",
            body.MODE_OVERWRITE: "overwrite",
            body.MODE_OVERWRITE_PARTITIONS: "overwritePartitions",
        }.get(body.mode, "replace")
        return describe_table_writer(method, parse_name(body.table_name))
    if kind == "merge_into_table_command":
        return describe_table_writer("overwrite", parse_name(body.target_table_name))
    if kind == "truncate_table":
        return describe_table_writer("truncateTable", parse_name(body.table_name))
    if kind != "write_operation":
        return Write()
    options = {key.lower(): value for key, value in body.options.items()}
    if body.path:
        options["path"] = body.path
    creates_table = body.table.save_method == body.table.TABLE_SAVE_METHOD_SAVE_AS_TABLE
    is_overwrite = body.mode == body.SAVE_MODE_OVERWRITE
    session_mode, default_format = client.get_configs(OVERWRITE_MODE, _DEFAULT_FORMAT)
    return _writer_write(
        _mode(is_overwrite=is_overwrite, method="saveAsTable" if creates_table else "save"),
        parse_name(body.table.table_name),
        body.source or default_format,
        options,
        session_mode,
        is_partitioned=bool(body.partitioning_columns),
    )


def _mode(*, is_overwrite: bool, method: str) -> Mode:
    if not is_overwrite:
        return Mode.APPEND
    return Mode.RECREATE if method == "saveAsTable" else Mode.OVERWRITE


def _writer_write(
    mode: Mode,
    table: Name,
    source: str,
    options: Mapping[str, str],
    session_mode: str,
    *,
    is_partitioned: bool,
) -> Write:
    # `insertInto()` ignores the option.
    option = None if table else options.get("partitionoverwritemode")
    return Write(
        mode,
        (table,) if table else (),
        options.get("path", ""),
        source.lower(),
        is_partitioned,
        (option or session_mode).lower(),
        options.get("mode", "").lower(),
    )


def save_mode(client: Any, writer: str) -> Any:
    """Return the name of the mode of a `DataFrameWriter` in the JVM."""
    from py4j.protocol import Py4JError

    with suppress(Py4JError):
        return call_jvm(client, writer, "curmode").name()
    return _private_field(client, writer, "mode").name()  # Spark 3.5


def _field(client: Any, writer: str, name: str) -> Any:
    from py4j.protocol import Py4JError

    if name != "df":
        with suppress(Py4JError):  # Spark 3.5 has no accessors
            return call_jvm(client, writer, name)
    return _private_field(client, writer, name)


def _private_field(client: Any, writer: str, name: str) -> Any:
    field = call_jvm(client, writer, "getClass").getDeclaredField(name)
    field.setAccessible(True)
    return call_jvm(client, field._target_id, "get", f"r{writer}")  # noqa: SLF001


def call_jvm(client: Any, *parts: str) -> Any:
    """Call an object by its id. A second JavaObject would release it when it is collected."""
    from py4j.protocol import get_return_value

    return get_return_value(client.send_command("\n".join(["c", *parts, "e\n"])), client)
