"""Copy the JVM's object of a DataFrame, reader or writer to another classic session."""

# ruff: noqa: ANN401, SLF001

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

from embedq.spark.consumers.definitions import private_field
from embedq.support.locks import new_rlock

#: Each new Dataset adds its id to a set in its plan, which is not thread-safe.
_PLAN_LOCK: Final = new_rlock()
_STATIC: Final = 0x8  # java.lang.reflect.Modifier.STATIC


def table_relations(plan: Any) -> list[Any]:
    """Return the parts of a plan that keep the list of a table's files."""
    leaves = plan.collectLeaves()
    found = [leaves.apply(index) for index in range(leaves.size())]
    return [x for x in found if x.nodeName() == "LogicalRelation" and x.catalogTable().nonEmpty()]


def refresh(relations: Iterable[Any]) -> None:
    """List the files of tables again. Spark does that only after a write in the same session."""
    for relation in relations:
        with suppress(Exception):  # a query that reads the table reports the error
            relation.refresh()


class Rebinder:
    """Makes the copies for the session of one run."""

    def __init__(self, session: Any, tables: Iterable[Any]) -> None:
        self._session = session
        #: The `table_relations` that the run has received from other sessions.
        self.tables = list(tables)

    def dataset(self, original: Any) -> Any:
        """Return a Dataset that has the same plan, and reads the current files of its tables."""
        java, plan = self._session._jsparkSession, original.logicalPlan()
        refresh(tables := table_relations(plan))
        self.tables += tables
        if "CollectMetrics" in plan.treeString():  # otherwise `Observation.get` waits forever
            with suppress(Exception):  # Spark 3.5 has no manager
                pending = _observations(original.sparkSession())
                _observations(java).putAll(pending)
        cls = getattr(self._session._jvm, original.getClass().getName())
        with _PLAN_LOCK:
            return cls.ofRows(java, plan)

    def builder(self, original: Any) -> Any:
        """Return a reader or writer that has the same options. Spark has no method for that."""
        cls = original.getClass()
        copied = getattr(self._session._jvm, "org.objenesis.ObjenesisHelper").newInstance(cls)
        while cls is not None:
            for field in cls.getDeclaredFields():
                if not field.getModifiers() & _STATIC:
                    field.setAccessible(True)
                    field.set(copied, self._field_value(field, original))
            cls = cls.getSuperclass()
        return copied

    def _field_value(self, field: Any, owner: Any) -> Any:
        value, kind = field.get(owner), field.getType().getSimpleName()
        if kind == "SparkSession":
            return self._session._jsparkSession
        return self.dataset(value) if kind == "Dataset" else value


def _observations(java: Any) -> Any:
    return private_field(java.observationManager(), "observations")
