"""Checks of the temporary views that isolated jobs see in successive sandboxes."""

from functools import cache

from embedq import Broker
from embedq.spark import session
from embedq.testing import Sandbox
from tests.spark.handlers import declare, views


def counts(spark):
    return {name: len(spark.table(name).collect()) for name in views(spark)}


def check_views(spark, source):
    @cache
    def factory():
        made = source()
        made.range(1).createTempView("lookup")
        return made

    broker = Broker("q.db")
    runs = [declare(broker, factory, "isolated") for _ in range(2)]
    for number, inputs in enumerate([{"orders": 3, "shops": 2}, {"orders": 7, "items": 4}], 1):
        with Sandbox():
            for name, rows in inputs.items():
                spark.range(rows).createOrReplaceTempView(name)
            for run in runs[:number]:  # the second job first runs in the second test
                assert run(counts) == inputs | {"lookup": 1}
            spark.catalog.dropTempView("shops")
    for name in views(spark):
        spark.catalog.dropTempView(name)
    with Sandbox():
        assert runs[0](counts) == {"lookup": 1}


def check_unchanged_views(spark):
    def replace_base(own):
        own.range(5).createOrReplaceTempView("base")
        return counts(own)

    spark.range(2).cache().createTempView("base")
    spark.sql("CREATE TEMPORARY VIEW derived AS SELECT * FROM base")
    run = declare(Broker("q.db"), session, "isolated")
    for _ in range(2):
        with Sandbox():
            spark.catalog.cacheTable("base")
            assert run(lambda own: own.catalog.isCached("base"))
            assert run(replace_base) == {"base": 5, "derived": 5}


def check_view_that_a_shared_call_replaces(spark):
    spark.range(2).createOrReplaceTempView("orders")
    broker = Broker("q.db")
    shared, isolated = (declare(broker, session, mode) for mode in ("shared", "isolated"))
    for _ in range(2):
        with Sandbox():
            assert isolated(counts)["orders"] == 2
            shared(lambda own: own.range(5).createOrReplaceTempView("orders"))
