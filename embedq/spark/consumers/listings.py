"""Keep current the lists of table files that inherited views and DataFrames have.

After a write to a table, Spark updates only the lists that the writing session has made.
"""

# ruff: noqa: ANN401, SLF001

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from embedq.spark.consumers.definitions import Definitions, view_plans
from embedq.spark.consumers.journal import VIEW
from embedq.spark.consumers.sql_text import Name, quote_name
from embedq.spark.sessions import is_connect


@dataclass(frozen=True, slots=True)
class Listing:
    """The files of one table in a query plan."""

    #: The name of the table, without its database and in lower case.
    table: str
    #: Lists the files again, given a session that has the plan.
    refresh: Callable[[Any], object]


def in_plan(plan: Any) -> list[Listing]:
    """Return the listings of a plan in the JVM."""

    def listing(relation: Any) -> Listing:
        name = relation.catalogTable().get().identifier().table()
        return Listing(name.lower(), lambda _session: relation.refresh())

    leaves = plan.collectLeaves()
    nodes = [leaves.apply(index) for index in range(leaves.size())]
    relations = [each for each in nodes if each.nodeName() == "LogicalRelation"]
    return [listing(each) for each in relations if each.catalogTable().nonEmpty()]


def in_views(session: Any, definitions: Definitions) -> list[Listing]:
    """Return the listings of the views of a session."""
    if not is_connect(session):
        return [each for plan in view_plans(session, definitions) for each in in_plan(plan)]
    views = [quote_name((name,)) for kind, name in definitions if kind == VIEW]
    return [each for view in views for each in _in_connect_view(session, view)]


def _in_connect_view(session: Any, view: str) -> list[Listing]:
    with suppress(Exception):  # the view is invalid, which its readers report
        plan = session.table(view)._explain_string(extended=True)
        tables = set(re.findall(r"Relation spark_catalog\.\w+\.(\w+)\[", plan))
        return [Listing(x.lower(), lambda own: own.catalog.refreshTable(view)) for x in tables]
    return []


def refresh(session: Any, listings: Iterable[Listing]) -> None:
    """List the files again."""
    for each in listings:
        with suppress(Exception):  # a query that reads the table reports the error
            each.refresh(session)


def of_tables(listings: Iterable[Listing], tables: Sequence[Name]) -> list[Listing]:
    """Return the listings that can belong to some tables."""
    names = {name[-1].lower() for name in tables}
    return [each for each in listings if each.table in names]
