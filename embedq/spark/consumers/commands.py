"""Classify the commands that PySpark sends to Spark by their effect on stored data.

To cover another command, add a row to `_STATEMENTS`, `_JVM_METHODS` or `_CONNECT_MESSAGES`. A
command without a row is never refused.
"""

# ruff: noqa: ANN401, PLC0415

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from operator import attrgetter
from typing import Any, Final

from embedq.spark.consumers import writes
from embedq.spark.consumers.sql_text import NAME, QUOTED, Name, Statement, parse_name
from embedq.spark.consumers.writes import Write, call_jvm


class Effect(Enum):
    """What a command does to stored data."""

    #: Changes no rows. It can still define a table.
    NONE = auto()
    #: Returns a writer in the JVM for the table `creates`.
    PREPARE = auto()
    #: Selects the database of unqualified names.
    USE = auto()
    #: Adds rows, and keeps the existing ones.
    APPEND = auto()
    #: Can replace or delete rows.
    REPLACE = auto()
    RENAME_TABLE = auto()
    DROP_TABLE = auto()
    DROP_DATABASE = auto()


@dataclass(frozen=True, slots=True)
class Command:
    """A classified command. A name is empty if it does not apply or cannot be determined."""

    effect: Effect
    #: The table that it creates, unless that exists.
    creates: Name = ()
    #: The table or database that it drops or renames.
    removes: Name = ()
    #: The id of the object in the JVM whose method it calls.
    receiver: str = ""
    #: Set if `effect` is only the worst case. It queries the JVM for the exact one.
    exact_effect: Callable[[], Effect] | None = None
    #: Describes a command that appends or replaces rows, given the table of its `writeTo()`.
    #: It returns None if the command only starts a stream, or turns out to be no write.
    describe: Callable[[Name], Write | None] = field(default=lambda _: None, compare=False)


_CTE: Final = r"((with|from)\b.*? )?"
_CREATE: Final = rf"create (external )?table (if not exists )?(?P<creates>{NAME})?"
#: Patterns for the start of `Statement.text`. The first match applies.
_STATEMENTS: Final = {
    rf"{_CTE}insert (with schema evolution )?overwrite\b": Effect.REPLACE,
    rf"{_CTE}insert (with schema evolution )?into .* replace (where|using|on)\b": Effect.REPLACE,
    rf"{_CTE}insert (with schema evolution )?into\b": Effect.APPEND,
    r"insert\b": Effect.REPLACE,  # a variable has the mode
    rf"{_CTE}merge (with schema evolution )?into\b": Effect.REPLACE,
    r"(with .*? \) )?(delete from|update .* set)\b": Effect.REPLACE,
    r"load data .* overwrite into\b": Effect.REPLACE,
    r"load data\b": Effect.APPEND,
    r"truncate\b": Effect.REPLACE,
    rf"(create or )?replace table (?P<creates>{NAME})?": Effect.REPLACE,
    rf"{_CREATE}.* (select|as (\( )*(values|table|from|\$))( |$)": Effect.APPEND,
    _CREATE: Effect.NONE,
    rf"alter table (?P<removes>{NAME}) rename to (?P<creates>{NAME})": Effect.RENAME_TABLE,
    r"alter table .* (drop|replace) (if exists )?(partition|columns?)\b": Effect.REPLACE,
    rf"drop table (if exists )?(?P<removes>{NAME})?": Effect.DROP_TABLE,
    rf"drop (database|schema|namespace) (if exists )?(?P<removes>{NAME})?": Effect.DROP_DATABASE,
    r"(use|set catalog)\b": Effect.USE,
    # A statement in a variable, a script, a procedure, and the commands of Delta Lake.
    r"execute immediate\b": Effect.REPLACE,
    r"begin\b.* (insert|merge|update|delete|load|execute|call|table|cascade)\b": Effect.REPLACE,
    r"(call|restore|vacuum)\b": Effect.REPLACE,
}

_WRITER: Final = "sql.DataFrameWriter"
_WRITER_V2: Final = "sql.DataFrameWriterV2"
_STREAM_WRITER: Final = "sql.streaming.DataStreamWriter"
_CATALOG: Final = "sql.catalog.Catalog"
_FORMATS: Final = ("csv", "jdbc", "json", "orc", "parquet", "text", "xml")
#: For each method: its classes in `org.apache.spark`, its effect, and the field of `Command` that
#: its first argument fills. A `DataFrameWriter` only appends, unless its mode is "overwrite".
_JVM_METHODS: Final[Mapping[str, tuple[list[str], Effect, str]]] = {
    **{name: ([_WRITER], Effect.REPLACE, "") for name in _FORMATS},
    "save": ([_WRITER, "ml.util.MLWriter"], Effect.REPLACE, ""),
    "saveAsTable": ([_WRITER], Effect.REPLACE, "creates"),
    "insertInto": ([_WRITER], Effect.REPLACE, ""),
    "writeTo": (["sql.Dataset"], Effect.PREPARE, "creates"),
    "append": ([_WRITER_V2], Effect.APPEND, ""),
    "create": ([_WRITER_V2], Effect.APPEND, ""),
    "createOrReplace": ([_WRITER_V2], Effect.REPLACE, ""),
    "overwrite": ([_WRITER_V2], Effect.REPLACE, ""),
    "overwritePartitions": ([_WRITER_V2], Effect.REPLACE, ""),
    "replace": ([_WRITER_V2], Effect.REPLACE, ""),
    "merge": (["sql.MergeIntoWriter"], Effect.REPLACE, ""),
    "start": ([_STREAM_WRITER], Effect.REPLACE, ""),
    "toTable": ([_STREAM_WRITER], Effect.REPLACE, "creates"),
    "handleOverwrite": (["ml.util.FileSystemOverwrite"], Effect.REPLACE, ""),
    "createTable": ([_CATALOG], Effect.NONE, "creates"),
    "truncateTable": ([_CATALOG], Effect.REPLACE, ""),
    "dropTable": ([_CATALOG], Effect.DROP_TABLE, "removes"),
    "dropDatabase": ([_CATALOG], Effect.DROP_DATABASE, "removes"),
    "setCurrentCatalog": ([_CATALOG], Effect.USE, ""),
    "setCurrentDatabase": ([_CATALOG], Effect.USE, ""),
}
#: A py4j call: its object, its method, and its first argument if that is a string.
_JVM_CALL: Final = re.compile(r"c\n(o\d+)\n(\w+)\n(?:s(.*))?")

#: For each type of command or catalog request: its effect, a field of `Command`, and the
#: attribute that fills it. `classify_connect` has the conditions.
_CONNECT_MESSAGES: Final = {
    "write_operation": (Effect.REPLACE, "creates", "table.table_name"),
    "write_operation_v2": (Effect.REPLACE, "creates", "table_name"),
    "write_stream_operation_start": (Effect.REPLACE, "creates", "table_name"),
    "merge_into_table_command": (Effect.REPLACE, "", ""),
    "ml_command": (Effect.REPLACE, "", ""),
    "create_table": (Effect.NONE, "creates", "table_name"),
    "create_external_table": (Effect.NONE, "creates", "table_name"),
    "truncate_table": (Effect.REPLACE, "", ""),
    "drop_table": (Effect.DROP_TABLE, "removes", "table_name"),
    "drop_database": (Effect.DROP_DATABASE, "removes", "db_name"),
    "set_current_catalog": (Effect.USE, "", ""),
    "set_current_database": (Effect.USE, "", ""),
}


def classify_sql(source: str, /, args: object = None, **fields: object) -> Command | None:
    """Classify a statement. The other arguments are those of `SparkSession.sql`."""
    statement = Statement(source, args, fields)
    if match := re.match(rf"(?i)execute immediate ({QUOTED})( into | using |$)", statement.text):
        return classify_sql(statement.value(match[1]))
    for pattern, effect in _STATEMENTS.items():
        if match := re.match(pattern, statement.text, re.IGNORECASE):
            creates = statement.name(match.groupdict().get("creates"))
            removes = statement.name(match.groupdict().get("removes"))
            if creates:
                creates = removes[: -len(creates)] + creates  # a rename keeps the database
            return Command(effect, creates, removes, describe=partial(_sql_write, statement))
    return None


def _sql_write(statement: Statement, _table: Name) -> Write:
    return writes.describe_sql(statement)


def classify_jvm(client: Any, command: str) -> Command | None:
    """Classify a command of py4j's protocol, without a request to the JVM."""
    if (match := _JVM_CALL.match(command)) is None:
        return None
    target, method, argument = match.groups("")
    if method == "sql":  # a reference to `spark.sql` can be older than its wrapper
        from py4j.protocol import unescape_new_line

        return classify_sql(unescape_new_line(argument))
    if method not in _JVM_METHODS:
        return None
    classes, effect, name_field = _JVM_METHODS[method]
    exact_effect = partial(_jvm_effect, client, target, classes, effect)
    describe = partial(_jvm_write, client, target, method, argument)
    names = _name_field(name_field, argument)
    return Command(effect, receiver=target, exact_effect=exact_effect, describe=describe, **names)


def is_jvm_error(result: object) -> bool:
    """Return whether the result of a command is an error response, which py4j raises later."""
    return isinstance(result, str) and not result.startswith("y")


def jvm_object_id(response: str) -> str:
    """Return the id of the object in a response of py4j."""
    return response.removeprefix("yr")


def _jvm_effect(client: Any, target: str, classes: list[str], effect: Effect) -> Effect:
    """Return `effect` if the object has one of the classes."""
    name = _jvm_class(client, target, classes)
    if name == _WRITER and writes.save_mode(client, target) != "Overwrite":
        return Effect.APPEND
    return Effect.NONE if name is None else effect


def _jvm_write(client: Any, target: str, method: str, argument: str, table: Name) -> Write | None:
    name = _jvm_class(client, target, _JVM_METHODS[method][0])
    if name == _WRITER:
        return writes.describe_jvm_writer(client, target, method, argument)
    if name == _WRITER_V2:
        return writes.describe_table_writer(method, table)
    if name == _CATALOG:
        return writes.describe_table_writer(method, parse_name(argument))
    return None if name in {None, _STREAM_WRITER} else Write()


def _jvm_class(client: Any, target: str, classes: list[str]) -> str | None:
    """Return the one of `classes` that an object has. A reader has the same method names."""
    for name in classes:
        arguments = f"sorg.apache.spark.{name}", f"r{target}"
        if call_jvm(client, "z:py4j.reflection.TypeUtil", "isInstanceOf", *arguments):
            return name
    return None


def classify_connect(client: Any, message: Any, oneof: str) -> Command | None:
    """Classify a protobuf message of Spark Connect, whose field `oneof` has its type."""
    kind = message.WhichOneof(oneof)
    if kind == "sql_command":  # as in `classify_jvm`
        if not hasattr(message.sql_command, "input"):  # Spark 3.5
            return classify_sql(message.sql_command.sql)
        plan = message.sql_command.input
        return classify_sql(plan.sql.query or plan.with_relations.root.sql.query)
    if kind not in _CONNECT_MESSAGES:
        return None
    effect, name_field, attribute = _CONNECT_MESSAGES[kind]
    body = getattr(message, kind)
    if kind == "ml_command" and not _saves_model(body):
        return None
    name = attribute and attrgetter(attribute)(body)
    describe = partial(_connect_write, client, kind, body)
    names = _name_field(name_field, name)
    return Command(_connect_effect(kind, body, effect), describe=describe, **names)


def _connect_write(client: Any, kind: str, body: Any, _table: Name) -> Write | None:
    if kind == "write_stream_operation_start":
        return None
    return writes.describe_connect(client, kind, body)


def _connect_effect(kind: str, body: Any, effect: Effect) -> Effect:
    if kind == "write_operation" and body.mode != body.SAVE_MODE_OVERWRITE:
        return Effect.APPEND
    if kind == "write_operation_v2" and body.mode in {body.MODE_CREATE, body.MODE_APPEND}:
        return Effect.APPEND
    return effect


def _saves_model(body: Any) -> bool:
    methods = [each.method for each in body.fetch.methods]
    return bool(body.HasField("write")) or "handleOverwrite" in methods


def _name_field(key: str, name: str) -> dict[str, Any]:
    if not key:
        return {}
    return {key: parse_name(name)}
