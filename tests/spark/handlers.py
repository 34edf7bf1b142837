"""Helpers for the tests of the sessions that handlers receive."""

import threading
from contextlib import contextmanager
from unittest.mock import patch
from weakref import WeakValueDictionary

from embedq import RetryPolicy
from tests.processes import TIMEOUT_S

MODE, ZONE = "spark.sql.sources.partitionOverwriteMode", "spark.sql.session.timeZone"
ONCE = RetryPolicy(max_attempts=1)
WAIT_S = 4 * TIMEOUT_S


@contextmanager
def first_factories(spark):
    """Make the factories of the block the first of a session, and restore it afterwards."""
    from embedq.spark.consumers import definitions, factories, provider, state
    from embedq.spark.sessions import set_active

    before, defined = state.read_settings(spark), definitions.read_definitions(spark)
    state.HANDLER_OPTIONS.clear()
    try:
        with (
            patch.object(factories, "_shared", []),
            patch.object(provider, "_providers", WeakValueDictionary()),
        ):
            yield
    finally:
        set_active(spark)  # a sandbox calls factories on this thread, which can activate a copy
        state.write_settings(spark, state.changed_settings(before, state.read_settings(spark)))
        spark.catalog.clearCache()
        for key, each in definitions.read_definitions(spark).items():
            if key[0] == definitions.VIEW or key not in defined:
                each.drop(spark)


def declare(broker, factory, mode="shared", **options):
    """Declare a job, and return a function that runs its argument in that job."""
    name, functions = f"job{len(list(broker.consumers))}", []

    @broker.job(name=name, spark=factory, spark_session=mode, retry=ONCE, **options)
    def job(spark, index: int):
        return functions[index](spark)

    def run(function):
        functions.append(function)
        return job.enqueue(functions.index(function)).result(WAIT_S)

    return run


def setting(key):
    return lambda spark: spark.conf.get(key, None) or spark.conf.get(key)


def views(spark):
    return sorted(each.name for each in spark.catalog.listTables() if each.isTemporary)


def in_new_thread(function):
    results = []
    thread = threading.Thread(target=lambda: results.append(function()))
    thread.start()
    thread.join(WAIT_S)
    return results[0]
