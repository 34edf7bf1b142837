"""Isolated runs follow the application's session. As a program, this tests a Spark Connect URL."""

import sys
from functools import cache, partial
from pathlib import Path
from threading import Event, Thread

from embedq import Broker
from embedq.spark import session
from tests.spark.handlers import MODE, WAIT_S, ZONE, declare, first_factories, setting, views


def count(name):
    return lambda spark: len(spark.table(name).collect())


def value(expression):
    return lambda spark: spark.sql(f"SELECT {expression}").first()[0]


def jobs(broker, spark):
    """Return a job whose factory runs in a copy, and one whose factory returns the original."""
    return [declare(broker, factory, None) for factory in (session, lambda: spark)]


def check_views(broker, spark, _folder):
    def found(own):
        return {name: count(name)(own) for name in views(own)}

    spark.range(1).createTempView("base")
    runs = jobs(broker, spark)
    assert [run(found) for run in runs] == [{"base": 1}] * 2
    spark.sql("CREATE TEMPORARY VIEW derived AS SELECT * FROM base")
    spark.range(2).createOrReplaceTempView("Base")
    assert [run(found) for run in runs] == [{"base": 2, "derived": 2}] * 2
    spark.sql("CREATE OR REPLACE TEMP VIEW base AS SELECT * FROM range(3)")
    assert runs[0](found) == {"base": 3, "derived": 3}
    spark.catalog.dropTempView("derived")
    spark.sql("CREATE OR REPLACE TEMP VIEW IDENTIFIER('ba' || 'se') AS SELECT * FROM range(4)")
    assert [run(found) for run in runs] == [{"base": 4}] * 2


def check_view_of_a_factory(broker, spark, _folder):
    def factory():
        made = session()
        made.range(1).createOrReplaceTempView("rates")
        made.udf.register("fee", lambda: 5, "long")
        return made

    run = declare(broker, factory, None)
    assert run(count("rates")) == 1
    spark.range(2).createOrReplaceTempView("rates")
    assert run(value("fee() * count(*) FROM rates")) == 10


def check_functions(broker, spark, _folder):
    run, shared = declare(broker, session, None), declare(broker, lambda: spark)
    run(views)
    for rate in (1, 2):
        spark.udf.register("tax", partial(int, rate), "long")
        spark.sql(f"CREATE OR REPLACE TEMPORARY FUNCTION toll() RETURNS INT RETURN {rate}")
        assert run(value("10 * tax() + toll()")) == 11 * rate
    shared(lambda own: own.udf.register("tax", lambda: 9, "long") and None)
    spark.sql("DROP TEMPORARY FUNCTION toll")
    assert run(lambda own: [value("tax()")(own), own.catalog.functionExists("toll")]) == [2, False]


def check_data_source(broker, spark, _folder):
    from pyspark.sql.datasource import DataSource

    class Shops(DataSource):
        def schema(self):
            return "shop string"

    run = declare(broker, session, None)
    run(views)
    spark.dataSource.register(Shops)
    assert run(lambda own: own.read.format("Shops").load().columns) == ["shop"]


def check_settings(broker, spark, _folder):
    def found(own):
        return [own.conf.get(ZONE), own.conf.get("spark.shop", None)]

    runs, before = jobs(broker, spark), spark.conf.get(ZONE)
    assert [run(found) for run in runs] == [[before, None]] * 2
    spark.conf.set(ZONE, "Asia/Tokyo")
    spark.sql("SET spark.shop = north")
    assert [run(found) for run in runs] == [["Asia/Tokyo", "north"]] * 2
    spark.conf.unset("spark.shop")
    declare(broker, lambda: spark)(lambda own: own.conf.set(ZONE, "Poland"))
    runs.append(declare(broker, partial(session), None))
    assert [run(found) for run in runs] == [["Asia/Tokyo", None]] * 3
    spark.conf.set(ZONE, "Iran")
    assert [run(found) for run in runs] == [["Iran", None]] * 3


def check_settings_of_factories(broker, spark, _folder):
    @cache
    def configured():
        spark.conf.set(ZONE, "Poland")
        return spark

    first, second = (declare(broker, configured, None) for _ in range(2))
    dynamic = declare(broker, partial(session, **{MODE: "dynamic"}), None)
    assert [first(setting(ZONE)), dynamic(setting(MODE))] == ["Poland", "dynamic"]
    spark.conf.set(ZONE, "Iran")
    assert first(setting(ZONE)) == second(setting(ZONE)) == "Iran"
    for mode in ("dynamic", "static"):
        spark.conf.set(MODE, mode)
        assert [first(setting(MODE)), dynamic(setting(MODE))] == [mode, "dynamic"]


def check_restored_settings(broker, spark, _folder):
    """Restoring a value that a factory has left does not spread it."""

    def configured():
        spark.conf.set(ZONE, "Poland")
        return spark

    def found(own):
        return [own.conf.get(ZONE), own.conf.get("spark.shop", None)]

    default, runs = spark.conf.get(ZONE), [declare(broker, configured, None)]
    runs[0](found)
    runs.append(declare(broker, session, None))
    assert [run(found) for run in runs] == [["Poland", None], [default, None]]
    spark.conf.set(ZONE, "Iran")
    spark.conf.set("spark.shop", "south")
    runs.append(declare(broker, partial(session), None))
    assert [run(found) for run in runs] == [["Iran", "south"]] * 3
    spark.conf.set(ZONE, "Poland")
    spark.conf.unset("spark.shop")
    assert [run(found) for run in runs] == [["Poland", None], [default, None], [default, None]]


def check_value_of_a_shared_call(broker, spark, _folder):
    """The application can choose a value that a shared call has also used."""
    run, default = declare(broker, session, None), spark.conf.get(ZONE)
    run(views)
    spark.conf.set(ZONE, "Japan")
    declare(broker, lambda: spark)(lambda own: own.conf.set(ZONE, "Poland"))
    for zone in ("Iran", "Poland", default):
        spark.conf.set(ZONE, zone)
        assert run(setting(ZONE)) == zone


def check_changes_during_a_shared_call(broker, spark, _folder):
    has_begun, may_end = Event(), Event()

    def slow(own):
        own.conf.set("spark.shop", "north")
        own.range(1).createTempView("scratch")
        has_begun.set()
        may_end.wait(WAIT_S)

    def found(own):
        settings = [own.conf.get(key, None) for key in (ZONE, MODE, "spark.shop")]
        return [settings, {name: count(name)(own) for name in views(own)}]

    for name in ("rates", "obsolete"):
        spark.range(1).createTempView(name)
    run = declare(broker, session, None)
    run(views)
    call = Thread(target=declare(broker, lambda: spark), args=[slow])
    call.start()
    expected = [["Iran", "dynamic", None], {"rates": 2, "fees": 3}]
    try:
        assert has_begun.wait(WAIT_S)
        spark.conf.set(ZONE, "Iran")
        spark.sql(f"SET {MODE} = dynamic")
        spark.range(2).createOrReplaceTempView("Rates")
        spark.sql("CREATE TEMPORARY VIEW fees AS SELECT * FROM range(3)")
        spark.catalog.dropTempView("obsolete")
        assert run(found) == expected
    finally:
        may_end.set()
        call.join(WAIT_S)
    assert run(found) == declare(broker, partial(session), None)(found) == expected


def check_restoration_during_a_shared_call(broker, spark, folder):
    def found(own):
        settings = [own.conf.get(key, None) for key in ("spark.shop", "spark.till")]
        return [*settings, own.catalog.currentDatabase()]

    has_begun, may_end = Event(), Event()
    run, shared = declare(broker, session, None), declare(broker, lambda: spark)
    run(views)
    spark.sql(f"CREATE DATABASE west LOCATION '{folder / 'west'}'")
    spark.sql("USE west")
    spark.conf.set("spark.shop", "west")
    call = Thread(target=shared, args=[lambda _: has_begun.set() or may_end.wait(WAIT_S)])
    call.start()
    try:
        assert has_begun.wait(WAIT_S)
        assert run(found) == ["west", None, "west"]
        spark.catalog.setCurrentDatabase("default")
        spark.sql("RESET spark.shop")
        spark.conf.set("spark.till", "open")
        spark.conf.unset("spark.till")
    finally:
        may_end.set()
        call.join(WAIT_S)
        spark.sql("USE default")
        spark.sql("DROP DATABASE west")
    assert run(found) == [None, None, "default"]


def check_change_during_a_factory(broker, spark, _folder):
    """The application's change counts, even if a running factory names the same setting."""
    has_session, has_changed = Event(), Event()

    def slow():
        made = session(**{ZONE: "Poland"})
        has_session.set()
        has_changed.wait(WAIT_S)
        return made

    def change():
        has_session.wait(WAIT_S)
        spark.conf.set(ZONE, "Iran")
        has_changed.set()

    run = declare(broker, session, None)
    run(views)
    Thread(target=change).start()
    assert [declare(broker, slow, None)(setting(ZONE)), run(setting(ZONE))] == ["Poland", "Iran"]


def check_cached_copy(broker, _spark, _folder):
    get_spark = cache(partial(session, **{ZONE: "Poland"}))
    run = declare(broker, get_spark, None)
    assert run(setting(ZONE)) == "Poland"
    get_spark().conf.set(ZONE, "Iran")
    get_spark().range(2).createTempView("rates")
    assert [run(setting(ZONE)), run(count("rates"))] == ["Iran", 2]


def check_database(broker, spark, folder):
    run = declare(broker, session, None)
    assert run(value("current_database()")) == "default"
    spark.sql(f"CREATE DATABASE north LOCATION '{folder / 'north'}'")
    try:
        spark.catalog.setCurrentDatabase("north")
        assert run(value("current_database()")) == "north"
        spark.sql("CREATE TABLE sales (id long) USING parquet")
        spark.sql("CREATE TEMPORARY VIEW recent AS SELECT * FROM sales")
        spark.sql("USE default")
        assert run(value("current_database()")) == "default"
        run(lambda own: own.range(2, numPartitions=1).write.insertInto("north.sales"))
        assert run(count("recent")) == 2
    finally:
        spark.sql("USE default")
        spark.sql("DROP DATABASE north CASCADE")


def check_dropped_database(broker, spark, folder):
    """A test can drop its database without selecting another."""
    run, create = (
        declare(broker, session, None),
        f"CREATE DATABASE south LOCATION '{folder / 'south'}'",
    )
    run(views)
    try:
        for statement in (create, "USE south", "DROP DATABASE south"):
            spark.sql(statement)
        spark.conf.set(ZONE, "Iran")
        assert [run(setting(ZONE)), run(value("current_database()"))] == ["Iran", "default"]
        spark.sql(create)
        assert run(value("current_database()")) == "south"
    finally:
        spark.sql("USE default")
        spark.sql("DROP DATABASE IF EXISTS south")


CHECKS = [each for name, each in list(globals().items()) if name.startswith("check_")]

if __name__ == "__main__":
    client = session(master=sys.argv[1])
    for check in CHECKS if hasattr(type(client), "cloneSession") else []:
        with first_factories(client), Broker(f"{check.__name__}.db") as started:
            check(started, client, Path.cwd())
    client.stop()
