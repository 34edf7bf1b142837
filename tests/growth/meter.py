"""Measures each commit of a writer, and records the tasks and operations that have run."""

import pkgutil
import threading
from collections import Counter
from contextlib import ExitStack, contextmanager
from functools import cache, wraps
from importlib import import_module
from unittest.mock import patch

from embedq.storage import statements as sql
from embedq.storage.ops import Op
from embedq.storage.writer import Task, Writer

#: The rows that the session has read or written, and not yet reported. It excludes the index
#: entries of deleted rows, whose number depends on the timing of autovacuum.
_POSTGRES_ROWS = """
SELECT sum(pg_stat_get_xact_tuples_fetched(id)+pg_stat_get_xact_tuples_inserted(id)
  +pg_stat_get_xact_tuples_updated(id)+pg_stat_get_xact_tuples_deleted(id)
  +CASE WHEN is_index THEN 0 ELSE pg_stat_get_xact_tuples_returned(id) END)
FROM unnest(CAST(? AS oid[]),CAST(? AS boolean[])) AS relations(id,is_index)
"""
_POSTGRES_RELATIONS = """
SELECT CAST(array_agg(oid) AS text),CAST(array_agg(relkind='i') AS text) FROM pg_class
WHERE relnamespace=CAST(current_schema() AS regnamespace)
"""
#: A bounded commit can cost slightly more, depending on where its batch begins.
_FACTOR, _ALLOWANCE = 1.5, 200


@cache
def all_kinds():
    """Return every subclass of `Task` and `Op` in embedq."""
    for package in ("app", "broker", "ipc", "jobs", "net", "storage", "workers"):
        module = import_module(f"embedq.{package}")
        for each in pkgutil.walk_packages(module.__path__, f"{module.__name__}."):
            import_module(each.name)
    found, pending = set(), [Task, Op]
    while pending:
        subclasses = pending.pop().__subclasses__()
        found.update(each for each in subclasses if each.__module__.startswith("embedq."))
        pending += subclasses
    return found


class Meter:
    """Counts SQLite steps, including those of `prepare` and `apply`, or PostgreSQL rows.

    Attributes:
        costs: The highest cost of a commit, by `label` and the names of its tasks and operations.
        seen: The classes that have run in a measured commit.
    """

    def __init__(self, label=""):
        self.costs = Counter()
        self.seen = set()
        self.label = label
        self._kinds = set()
        self._committing_thread = None
        self._cost = 0

    @contextmanager
    def installed(self):
        """Measure the commits of each `Deployment` in the block."""
        with ExitStack() as stack:
            for kind in all_kinds():
                for name in {"prepare", "execute"} & vars(kind).keys():
                    stack.enter_context(patch.object(kind, name, self._noting(vars(kind)[name])))
            for name in ("_try_commit", "put"):
                stack.enter_context(
                    patch.object(Writer, name, self._measuring(vars(Writer)[name]))
                )
            yield self

    def _noting(self, method):
        @wraps(method)
        def noting(instance, *args):
            result = method(instance, *args)
            if threading.get_ident() == self._committing_thread:
                self._kinds.update(map(type, (instance, *(result or ()))))
            return result

        return noting

    def _measuring(self, method):
        def measuring(writer, work, *args):
            if not hasattr(writer._store, "is_deployed"):  # a broker that another test has left
                return method(writer, work, *args)
            self._committing_thread = threading.get_ident()
            self._kinds = set(map(type, work)) if isinstance(work, list) else {type(work)}
            self._cost, store = 0, writer._store
            try:
                with self._sqlite_steps(store) if store.is_local else self._postgres_rows(store):
                    return method(writer, work, *args)
            finally:
                kinds, self._committing_thread = self._kinds, None
                self.seen |= kinds
                key = (self.label, tuple(sorted(each.__name__ for each in kinds)))
                self.costs[key] = max(self.costs[key], self._cost)

        return measuring

    def _step(self):
        self._cost += 10

    @contextmanager
    def _counting(self, connection):
        connection.set_progress_handler(self._step, 10)
        try:
            yield
        finally:
            connection.set_progress_handler(None, 0)

    @contextmanager
    def _sqlite_steps(self, store):
        read = store.read

        def counted(query, connection):
            with self._counting(connection):
                return query(connection)

        store.read = lambda query: read(lambda connection: counted(query, connection))
        try:
            with self._counting(store.connection):
                yield
        finally:
            del store.read

    @contextmanager
    def _postgres_rows(self, store):
        execute = store._execute
        if not hasattr(store, "relations"):
            store.relations = store._query_writer(
                lambda db: db.execute(_POSTGRES_RELATIONS).fetchone()
            )
        totals = []

        def counted(statement, *values):
            if statement == sql.COMMIT:
                totals.append(execute(_POSTGRES_ROWS, store.relations))
            cursor = execute(statement, *values)
            if statement == sql.BEGIN:
                totals.append(execute(_POSTGRES_ROWS, store.relations))
            return cursor

        store._execute = counted
        try:
            yield
        finally:
            store._execute = execute
        rows = [cursor.fetchone()[0] for cursor in totals]
        self._cost = sum(rows[1::2]) - sum(rows[::2])


def growing(small, large):
    """Return the two costs of each commit that is clearly more expensive in the second meter.

    A commit that only `large` has is compared with the most expensive one of the same label.
    """
    highest = Counter()
    for (label, _), cost in small.costs.items():
        highest[label] = max(highest[label], cost)
    costs = {key: (small.costs.get(key, highest[key[0]]), new) for key, new in large.costs.items()}
    return {
        key: (old, new) for key, (old, new) in costs.items() if new > _FACTOR * old + _ALLOWANCE
    }
