"""Find the setting or temporary view that a command changes, without a request to Spark."""

# ruff: noqa: ANN401

from __future__ import annotations

import re
from typing import Any, Final

from embedq.spark.consumers import state
from embedq.spark.consumers.journal import VIEW, Key
from embedq.spark.consumers.sql_text import NAME, Name, Statement, parse_name

SETTING: Final = "setting"
_DATABASE: Final = (SETTING, state.DATABASE)
_JVM_CALL: Final = re.compile(r"c\no\d+\n(\w+)\ns(.*)")
_VIEW_STATEMENT: Final = re.compile(
    r"(?:create (?:or replace )?temp(?:orary)?|alter|drop) view (?:if (?:not )?exists )?"
    rf"(?P<name>{NAME})",
    re.IGNORECASE,
)


def of_sql(source: str) -> Key | None:
    """Return the subject of an SQL statement."""
    if (setting := state.named_setting(source)) is not None:
        return SETTING, setting
    if "view" not in source.lower():  # parsing a long query takes time
        return None
    statement = Statement(source, None, {})
    match = _VIEW_STATEMENT.match(statement.text)
    return None if match is None else _view(statement.name(match["name"]))


def of_jvm_call(command: str) -> Key | None:
    """Return the subject of a command of py4j's protocol."""
    if (match := _JVM_CALL.match(command)) is None:
        return None
    method, argument = match.groups()
    if method in {"createTempView", "createOrReplaceTempView", "dropTempView"}:
        return _view(parse_name(argument))
    if method in {"setCurrentCatalog", "setCurrentDatabase"}:
        return _DATABASE
    return (SETTING, argument) if method == "unset" else None


def of_connect_command(command: Any) -> Key | None:
    """Return the subject of a Spark Connect command that is not an SQL statement."""
    if command.HasField("create_dataframe_view"):
        return _view(parse_name(command.create_dataframe_view.name))
    return None


def of_connect_catalog(request: Any) -> Key | None:
    """Return the subject of a Spark Connect catalog request."""
    kind = request.WhichOneof("cat_type")
    if kind == "drop_temp_view":
        return _view(parse_name(request.drop_temp_view.view_name))
    return _DATABASE if kind in {"set_current_catalog", "set_current_database"} else None


def _view(name: Name) -> Key | None:
    return (VIEW, name[-1].lower()) if name else None
