"""The sessions of jobs: `spark_session=`, and the settings of each factory."""

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from unittest.mock import Mock

import pytest

from embedq import Broker, InvalidOption, SparkFailed, gather
from embedq.spark import read_stream, run_query, session, write_stream
from embedq.testing import Sandbox
from tests.spark.handlers import (
    MODE,
    ONCE,
    WAIT_S,
    ZONE,
    declare,
    first_factories,
    in_new_thread,
    setting,
    views,
)


@pytest.fixture
def broker(spark, path):
    with first_factories(spark), Broker(path, durability="normal") as broker:
        yield broker


def test_overlapping_calls_have_their_own_views_by_default(broker):
    staged = threading.Barrier(2)

    @broker.job(spark=session, concurrency=2, retry=ONCE)
    def load(spark, rows: int) -> int:
        spark.range(rows).createOrReplaceTempView("staged")
        staged.wait(WAIT_S)
        return len(spark.table("staged").collect())

    @broker.job
    def backfill() -> list[int]:
        return gather("days", [load.call(3), load.call(7)])

    assert backfill.enqueue().result(WAIT_S) == [3, 7]


@pytest.mark.parametrize("mode", ["isolated", "shared"])
def test_threads_of_a_call_find_its_session(broker, mode):
    from pyspark.sql import SparkSession

    def overwrite_mode():
        return SparkSession.builder.getOrCreate().conf.get(MODE).lower()

    def in_threads(spark):
        return [pool.submit(overwrite_mode).result(WAIT_S), in_new_thread(overwrite_mode)]

    static = declare(broker, lambda: session(**{MODE: "static"}))
    dynamic = declare(broker, lambda: session(**{MODE: "dynamic"}), mode)
    with ThreadPoolExecutor(1) as pool:  # its thread outlives the call that starts it
        static(setting(MODE))
        assert dynamic(in_threads) == ["dynamic", "dynamic"]
        assert static(in_threads) == ["static", "static"]
        assert in_threads(None) == ["static", "static"]


def test_isolated_run_lacks_the_views_that_a_shared_call_has_left(broker, spark):
    spark.range(1).createOrReplaceTempView("lookup")
    shared = declare(broker, session, "shared")
    shared(lambda spark: spark.range(1).createTempView("orders"))
    assert declare(broker, session, "isolated")(views) == ["lookup"]
    assert shared(views) == ["lookup", "orders"]


@pytest.mark.parametrize("is_global", [False, True])
def test_isolated_run_has_the_definitions_that_a_shared_call_has_changed(broker, spark, is_global):
    from pyspark.sql.functions import udtf

    class Numbers:
        def eval(self):
            yield (1,)

    def change(spark):
        for name in ("replaced", "redefined"):
            spark.range(9).createOrReplaceTempView(name)
        spark.catalog.dropTempView("dropped")
        spark.sql("CREATE OR REPLACE TEMPORARY FUNCTION rate() RETURNS INT RETURN 9")
        spark.udf.register("added", lambda: 9, "long")
        spark.udtf.register("numbers", udtf(Numbers, returnType="n int"))

    def found(spark):
        counts = {name: spark.table(name).count() for name in views(spark)}
        added = [name for name in ("added", "numbers") if spark.catalog.functionExists(name)]
        return [counts, spark.sql("SELECT rate()").first()[0], added]

    for name in ("replaced", "dropped"):
        spark.range(1).createTempView(name)
    spark.sql("CREATE OR REPLACE TEMPORARY FUNCTION rate() RETURNS INT RETURN 1")
    shared = declare(broker, session, "shared")
    shared(change)
    spark.range(2).createOrReplaceTempView("redefined")
    isolated = declare(broker, (lambda: spark) if is_global else session, "isolated")
    assert isolated(found) == [{"dropped": 1, "redefined": 2, "replaced": 1}, 1, []]
    assert shared(found) == [{"redefined": 2, "replaced": 9}, 9, ["added", "numbers"]]


def test_definitions_of_a_factory_are_not_attributed_to_a_running_call(broker, spark):
    staged, may_end = threading.Event(), threading.Event()

    def factory():
        spark.range(1).createTempView("lookup")
        return spark

    @broker.job(spark=session, spark_session="shared", queue="shared")
    def stage(spark) -> None:
        spark.range(1).createTempView("staged")
        staged.set()
        may_end.wait(WAIT_S)

    running = stage.enqueue()
    try:
        assert staged.wait(WAIT_S)
        assert declare(broker, factory, "isolated")(views) == ["lookup"]
    finally:
        may_end.set()
    running.result(WAIT_S)


def database(spark):
    return [spark.catalog.currentCatalog(), spark.catalog.currentDatabase()]


def test_isolated_run_lacks_the_database_that_a_call_has_selected(broker, spark, tmp_path):
    spark.sql(f"CREATE DATABASE staging LOCATION '{tmp_path / 'staging'}'")
    try:
        shared = declare(broker, session)
        shared(lambda spark: spark.catalog.setCurrentDatabase("staging"))
        assert declare(broker, session, "isolated")(database) == ["spark_catalog", "default"]
        assert shared(database) == ["spark_catalog", "staging"]
    finally:
        spark.sql("USE default")
        spark.sql("DROP DATABASE staging")


@pytest.mark.parametrize("mode", ["isolated", "shared"])
def test_call_has_the_catalog_that_its_factory_has_selected(broker, mode):
    def factory():
        plugin = "org.apache.spark.sql.execution.datasources.v2.jdbc.JDBCTableCatalog"
        driver = "java.lang.Object"  # nothing connects
        options = {"": plugin, ".url": "jdbc:none", ".driver": driver}
        made = session(**{f"spark.sql.catalog.lake{key}": each for key, each in options.items()})
        made.sql("USE lake")
        return made

    plain, lake = declare(broker, session), declare(broker, factory, mode)
    for _ in range(2):
        assert plain(database) == ["spark_catalog", "default"]
        assert lake(database) == ["lake", ""]


@pytest.mark.parametrize("mode", ["isolated", "shared"])
def test_shared_session_reads_what_a_copy_has_written_to_a_table(broker, spark, tmp_path, mode):
    def count(spark):
        return len(spark.table("sales").collect())

    def append(spark):
        spark.range(2, numPartitions=1).write.insertInto("sales")

    spark.sql(f"CREATE TABLE sales (id long) USING parquet LOCATION '{tmp_path / 'sales'}'")
    try:
        report = declare(broker, session, "shared")
        load = declare(broker, lambda: session(**{ZONE: "Asia/Tokyo"}), mode)
        assert report(count) == 0
        load(append)
        assert report(count) == 2
        load(append)
        assert count(spark) == 4
    finally:
        spark.sql("DROP TABLE sales")


def test_threads_of_an_isolated_run_have_its_session_in_the_jvm(broker):
    from pyspark.ml.feature import SQLTransformer

    def transform(spark):
        spark.range(1).createTempView("factors")
        rows = spark.range(3)
        join = SQLTransformer(statement="SELECT f.id FROM __THIS__, factors f")
        return in_new_thread(lambda: join.transform(rows).columns)

    assert declare(broker, session, "isolated")(transform) == ["id"]


def test_pool_thread_keeps_its_active_session(broker, spark):
    def active():
        return spark._jvm.SparkSession.getActiveSession().toString()

    with ThreadPoolExecutor(1) as pool:
        before = pool.submit(active).result(WAIT_S)
        run = declare(broker, session, "isolated")
        assert run(lambda _: pool.submit(active).result(WAIT_S)) != before
        assert pool.submit(active).result(WAIT_S) == before


def test_cost_of_a_shared_call_does_not_grow_with_the_functions(spark, broker, monkeypatch):
    from embedq.spark.consumers.definitions import read_definitions

    def round_trips():
        client = spark.sparkContext._gateway._gateway_client
        with monkeypatch.context() as patch:
            patch.setattr(client, "send_command", sent := Mock(wraps=client.send_command))
            read_definitions(spark)
        return sum(call.args[0].startswith("c\n") for call in sent.call_args_list)

    before = round_trips()
    for number in range(20):
        spark.udf.register(f"f{number}", lambda: 1, "long")
    assert 0 < round_trips() < before + 20


def test_setting_of_a_call_does_not_reach_the_next_by_default(broker, spark):
    first, second = (declare(broker, lambda: spark, None) for _ in range(2))
    first(lambda own: own.conf.set(ZONE, "Asia/Tokyo"))
    assert first(setting(ZONE)) == second(setting(ZONE)) == spark.conf.get(ZONE) == "UTC"


@dataclass
class Click:
    cents: int


def test_isolated_run_streams_from_one_queue_to_another(broker, tmp_path):
    clicks, copies = broker.queue("clicks", Click), broker.queue("copies", Click)

    def copy(own):
        rows = read_stream(own, clicks, group="copy", startingOffsets="earliest")
        options = {"checkpoint": tmp_path / "checkpoint", "trigger": {"availableNow": True}}
        run_query(lambda: write_stream(rows, copies, **options))

    clicks.put(Click(7))
    declare(broker, session, None)(copy)
    assert copies.get(0).body == Click(7)


def test_connect_that_cannot_copy_a_session_is_refused(spark, monkeypatch):
    monkeypatch.setattr("embedq.spark.consumers.state.can_copy", lambda _: False)
    with first_factories(spark), Sandbox():
        broker = Broker("q.db")
        assert declare(broker, lambda: spark, "shared")(setting(ZONE)) == "UTC"
        with pytest.raises(SparkFailed, match='spark_session="shared"'):
            declare(broker, lambda: spark, None)(setting(ZONE))


def test_isolated_run_starts_from_the_state_of_its_factory(broker, spark):
    def factory():
        made = session(**{MODE: "dynamic"})
        made.range(2).createOrReplaceTempView("lookup")
        made.udf.register("double", lambda n: 2 * n, "long")
        return made

    def change(spark):
        found = [views(spark), spark.conf.get(MODE), spark.conf.get(ZONE)]
        found += [spark.catalog.functionExists(name) for name in ("double", "triple")]
        spark.catalog.dropTempView("lookup")
        spark.range(1).createTempView("staged")
        spark.udf.register("triple", lambda n: 3 * n, "long")
        spark.conf.set(MODE, "static")
        spark.conf.set(ZONE, "Asia/Tokyo")
        return found

    declare(broker, session, "shared")(lambda spark: spark.conf.set(ZONE, "Europe/Paris"))
    run = declare(broker, factory, "isolated")
    assert run(change) == run(change) == [["lookup"], "dynamic", "UTC", True, False]
    assert (views(spark), spark.conf.get(MODE).lower()) == ([], "static")


def test_entry_points_of_pyspark_return_the_isolated_session(broker, spark):
    from pyspark import InheritableThread
    from pyspark.sql import SparkSession

    def found():
        rows = spark.sparkContext.emptyRDD().toDF("id long")
        active = [SparkSession.getActiveSession(), SparkSession.active(), rows.sparkSession]
        return {*active, SparkSession.builder.getOrCreate(), session()}

    def check(own):
        inherited = []
        thread = InheritableThread(lambda: inherited.append(found()), session=own)
        thread.start()
        thread.join()
        SparkSession.builder.config(ZONE, "Asia/Tokyo").getOrCreate()
        return [own is not spark, [found()] == inherited == [{own}], own.conf.get(ZONE)]

    assert declare(broker, session, "isolated")(check) == [True, True, "Asia/Tokyo"]
    assert found() == {spark}
    assert spark.conf.get(ZONE) == "UTC"


@pytest.mark.parametrize("statement", [False, True], ids=["method", "statement"])
def test_isolated_run_releases_only_its_own_cache(broker, spark, tmp_path, statement):
    (landing := tmp_path / "landing").mkdir()
    kept, other = [], spark.newSession()

    def count(own):
        lines = own.read.text(str(landing))
        lines.createTempView("lines")
        own.sql("CACHE TABLE lines") if statement else lines.cache()
        kept.append(other.range(5 + len(kept)).cache())
        return len(lines.collect())

    run = declare(broker, session, "isolated")
    (landing / "monday").write_text("a\n")
    assert run(count) == 1
    (landing / "tuesday").write_text("b\nc\n")
    assert run(count) == 3
    assert [each.storageLevel.useMemory for each in kept] == [True, True]


def test_isolated_runs_share_workers_and_leave_no_query_or_listener(broker, spark, tmp_path):
    def listeners():
        bus = spark.sparkContext._jsc.sc().listenerBus()
        return bus.listeners().toString().count("StreamingQueryListenerBus")

    def daemon(own):
        from pyspark.sql.functions import udf

        parent = udf(lambda: __import__("os").getppid(), "long")
        return own.range(1, numPartitions=1).select(parent()).first()[0]

    run, queries = declare(broker, session, "isolated"), []
    (empty := tmp_path / "empty").mkdir()
    first, before = run(daemon), listeners()  # the factory's session has a listener too
    assert run(daemon) == first
    run(lambda s: queries.append(s.readStream.text(str(empty)).writeStream.format("noop").start()))
    assert (queries[0].isActive, listeners()) == (False, before)


def by_argument(value):
    return lambda: session(**({MODE: value} if value else {}))


def by_builder(value):
    from pyspark.sql import SparkSession

    return lambda: SparkSession.builder.config(map={MODE: value} if value else {}).getOrCreate()


def by_method(value, spark=None):
    def factory():
        made = spark or session()
        if value:
            made.conf.set(MODE, value)
        return made

    return factory


@pytest.mark.long
@pytest.mark.parametrize("mode", ["isolated", "shared"])
def test_each_call_has_the_settings_of_its_own_factory(broker, spark, mode):
    values = ["dynamic", "static", None, "dynamic"]
    ways = [by_argument, by_builder, by_method, lambda value: by_method(value, spark)]
    runs = [(declare(broker, way(value), mode), value) for way in ways for value in values]
    found = [run(setting(MODE)).lower() for run, _ in runs * 2]
    # After another factory's `conf.set()`, an omitted mode is ambiguous.
    omitted = ["static", "static", "dynamic", "dynamic"]
    assert found == [value or default for default in omitted for value in values] * 2


def test_factory_does_not_change_the_settings_of_a_running_call(broker):
    seen, sessions = [], []

    def other_factory():
        made = session(**{MODE: "static"})
        seen.append(sessions[0].conf.get(MODE))
        return made

    first, second = declare(broker, by_argument("dynamic")), declare(broker, other_factory)
    with ThreadPoolExecutor(1) as pool:
        first(lambda own: sessions.append(own) or pool.submit(second, setting(MODE)).result())
    assert seen == ["dynamic"]


def test_factories_share_a_session_unless_their_settings_conflict(broker, spark):
    settings = [{}, {"spark.sql.adaptive.enabled": True, "spark.shop": "a"}, {MODE: "dynamic"}]
    settings += [{MODE: "dynamic", "spark.region": "b"}]
    runs = [
        declare(broker, lambda each=each: session("other", **each), "shared") for each in settings
    ]
    sessions = []
    for run in runs:
        run(sessions.append)
    assert [sessions.index(each) for each in sessions] == [0, 0, 2, 2]
    assert sessions[0] is spark

    runs[2](lambda own: own.range(2).createTempView("staged"))
    assert runs[0](lambda own: len(own.table("staged").collect())) == 2
    spark.range(3).createOrReplaceTempView("staged")
    assert runs[3](lambda own: len(own.table("staged").collect())) == 3
    runs[0](lambda own: own.catalog.dropTempView("staged"))
    assert runs[2](views) == []


def test_shared_calls_run_if_the_session_cannot_be_inspected(broker, monkeypatch, caplog):
    with monkeypatch.context() as patch:
        patch.setattr(
            "embedq.spark.consumers.sharing.read_definitions", Mock(side_effect=LookupError)
        )
        run = declare(broker, session)
        assert run(setting(ZONE)) == run(setting(ZONE)) == "UTC"
    assert [record.levelname for record in caplog.records] == ["WARNING"]


@pytest.mark.spark
@pytest.mark.parametrize(
    "options", [{"spark": session, "spark_session": "own"}, {"spark_session": "isolated"}]
)
def test_invalid_mode_is_rejected(path, options):
    broker = Broker(path)
    for decorator in (
        broker.job(name="job", **options),
        broker.queue("orders").consumer(**options),
    ):
        with pytest.raises(InvalidOption) as caught:
            decorator(lambda body: None)
        assert caught.value.details["argument"] == "spark_session"
    broker.stop()
