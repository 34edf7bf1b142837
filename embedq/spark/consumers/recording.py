"""Add the Spark Connect commands that define a view or function to the journal of a session."""

# ruff: noqa: ANN401, SLF001

from __future__ import annotations

import re
from functools import partial
from typing import Any, Final

from embedq.spark.consumers import state
from embedq.spark.consumers.journal import JOURNALS, Entry, Journal
from embedq.spark.consumers.sql_text import NAME, Statement, parse_name

#: The field that has the name, for each command that registers something.
_REGISTRATIONS: Final = {
    "register_function": "function_name",
    "register_table_function": "function_name",
    "register_data_source": "name",
}
_NAME: Final = rf"(?P<name>{NAME})"
_CREATE: Final = "create (?:or replace )?temp(?:orary)?"
_CREATE_VIEW: Final = rf"{_CREATE} (?:view|table) (?:if not exists )?{_NAME}"
_FUNCTION: Final = rf"(?:{_CREATE}|drop temporary) function (?:if (?:not )?exists )?{_NAME}"
#: The other statements that can define a view. The first match applies.
_OTHER_VIEWS: Final = (
    rf"alter (?:view|table) {NAME} rename to {_NAME}",
    rf"alter view {_NAME}",
    rf"cache (?:lazy )?table {_NAME}(?= .*\b(?:as|select)\b)",
    rf"(?:{_CREATE}|alter) view\b",  # an expression computes the name
    r"execute immediate\b",
    r"begin\b.* view\b",
)


def record_registration(client: Any, command: Any) -> None:
    """Record a command that has succeeded, if it registers a function or a data source."""
    if (kind := command.WhichOneof("command_type")) in _REGISTRATIONS:
        name = getattr(getattr(command, kind), _REGISTRATIONS[kind])
        entry = Entry(partial(_execute, command), has_plan=False)
        JOURNALS.setdefault(client, Journal()).entries[kind, name.lower()] = entry


def record(client: Any, command: Any) -> None:
    """Record a command that has succeeded, if it defines a view or is a function's statement."""
    journal, kind = JOURNALS.setdefault(client, Journal()), command.WhichOneof("command_type")
    body = getattr(command, kind)
    if kind == "create_dataframe_view" and not body.is_global:
        name = _key(parse_name(body.name))
        journal.add_view(name, Entry(partial(_execute, command) if name else None))
    elif kind == "write_stream_operation_start" and body.format == "memory":
        journal.add_view(_key(parse_name(body.query_name)), Entry())
    elif kind == "sql_command":
        _record_statement(journal, command)


def _record_statement(journal: Journal, command: Any) -> None:
    relation = command.sql_command.input
    has_frames = relation.HasField("with_relations")
    source = (relation.with_relations.root if has_frames else relation).sql.query
    if not re.search("(?i)view|temp|cache|rename", source):  # parsing a long query takes time
        return
    statement = Statement(source, None, {})

    def name(pattern: str) -> str | None:
        match = re.match(pattern, statement.text, re.IGNORECASE)
        return None if match is None else _key(statement.name(match.groupdict().get("name")))

    if function := name(_FUNCTION):
        journal.entries["statement", function] = Entry(partial(_execute, command), has_plan=False)
    elif view := name(_CREATE_VIEW):
        session = journal.session()
        settings = None if session is None else state.read_settings(session)
        repeat = partial(_create_view, command, view, settings)
        journal.add_view(view, Entry(repeat, has_plan=has_frames))
    elif found := [each for each in map(name, _OTHER_VIEWS) if each is not None]:
        journal.add_view(found[0], Entry())


def _key(name: tuple[str, ...]) -> str:
    """Return a name as the journal has it. An empty one stands for any view."""
    return ".".join(name).lower()


def _execute(command: Any, session: Any) -> None:
    request = session.client._execute_plan_request_with_metadata()
    request.plan.command.CopyFrom(command)
    session.client._execute(request)


def _create_view(command: Any, name: str, settings: state.Settings | None, session: Any) -> None:
    """Repeat a statement with its original settings and database, which the view captures."""
    current = state.read_settings(session)
    wanted = current if settings is None else settings
    try:
        state.write_settings(session, state.changed_settings(wanted, current))
        session.catalog.dropTempView(name)
        _execute(command, session)
    finally:
        state.write_settings(session, state.changed_settings(current, wanted))
