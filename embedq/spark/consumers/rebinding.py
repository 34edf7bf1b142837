"""Copy the JVM's object of a DataFrame, reader or writer to another classic session."""

# ruff: noqa: ANN401, SLF001

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, Final

from embedq.spark.consumers import listings
from embedq.spark.consumers.definitions import private_field
from embedq.spark.consumers.sql_text import Name
from embedq.support.locks import new_rlock

#: Each new Dataset adds its id to a set in its plan, which is not thread-safe.
_PLAN_LOCK: Final = new_rlock()
_STATIC: Final = 0x8  # java.lang.reflect.Modifier.STATIC


class Rebinder:
    """Makes the copies for the session of one run."""

    def __init__(self, session: Any, inherited: Iterable[listings.Listing]) -> None:
        self._session = session
        #: The listings of the views and DataFrames that the run has from other sessions.
        self._listings = list(inherited)

    def refresh(self, tables: Sequence[Name]) -> None:
        """Let those views and DataFrames see what the run has written to some tables."""
        listings.refresh(self._session, listings.of_tables(self._listings, tables))

    def dataset(self, original: Any) -> Any:
        """Return a Dataset that has the same plan, and reads the current files of its tables."""
        java, plan = self._session._jsparkSession, original.logicalPlan()
        listings.refresh(self._session, found := listings.in_plan(plan))
        self._listings += found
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
