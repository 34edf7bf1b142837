"""In an isolated run, a global session or DataFrame belongs to the session of that run."""

from unittest.mock import patch

import pytest

from embedq import Broker
from tests.spark import global_objects
from tests.spark.handlers import declare, first_factories


@pytest.fixture
def broker(spark, path):
    with first_factories(spark), Broker(path, durability="normal") as broker:
        yield broker


def test_overlapping_calls_have_their_own_views_in_a_global_session(broker, spark):
    global_objects.check_views(broker, spark)


def test_settings_of_a_run_apply_to_global_dataframes(broker, spark, tmp_path):
    global_objects.check_settings(broker, spark, tmp_path)


def test_stored_conf_catalog_reader_and_writer_belong_to_the_run(broker, spark, tmp_path):
    global_objects.check_helpers(broker, spark, tmp_path)


def test_session_that_an_earlier_run_has_cached_belongs_to_the_run(broker, spark, tmp_path):
    global_objects.check_cached_session(broker, spark, tmp_path)


def test_view_reads_what_runs_have_written_to_its_table(broker, spark, tmp_path):
    global_objects.check_view_of_a_table(broker, spark, tmp_path)


@pytest.mark.long
def test_connect_directs_global_objects_to_the_run(run_module, connect_url):
    run_module("global_objects", connect_url)


def test_foreach_batch_finds_the_views_of_its_run_in_a_global_session(broker, spark, tmp_path):
    (landing := tmp_path / "landing").mkdir()
    (landing / "line").write_text("x")

    def stream(own):
        found = []
        own.range(1).createTempView("rates")
        lines = spark.readStream.text(str(landing)).writeStream.trigger(availableNow=True)
        query = lines.foreachBatch(lambda *_: found.extend(spark.table("rates").columns)).start()
        query.awaitTermination()
        return found

    assert declare(broker, lambda: spark, None)(stream) == ["id"]


def test_global_dataframe_and_view_read_what_runs_have_written_to_a_table(broker, spark, tmp_path):
    def write(own, rows, **options):
        own.range(rows, numPartitions=1).write.insertInto("sales", **options)

    def append(own):
        before = sales.count()
        write(own, 2)
        return [before, sales.count()]

    spark.sql(f"CREATE TABLE sales (id long) USING parquet LOCATION '{tmp_path / 'sales'}'")
    try:
        sales, run = spark.table("sales"), declare(broker, lambda: spark, None)
        assert run(append) == [0, 2]
        run(lambda own: write(own, 5, overwrite=True))
        assert run(append) == [5, 7]
        spark.table("sales").createTempView("recent")
        declare(broker, lambda: spark, "shared")(lambda own: own.catalog.refreshTable("sales"))
        write(spark, 1)
        assert run(lambda own: own.table("recent").count()) == 8
    finally:
        spark.sql("DROP TABLE sales")


def test_action_in_a_run_completes_the_observation_of_a_global_dataframe(broker, spark):
    from pyspark.sql import Observation, functions

    observation = Observation()
    rows = spark.range(3).observe(observation, functions.count("id").alias("rows"))
    run = declare(broker, lambda: spark, None)
    assert run(lambda _: rows.collect() and observation.get) == {"rows": 3}


def test_option_that_a_run_gives_to_a_stored_reader_stays_its_own(broker, spark, tmp_path):
    (lines := tmp_path / "lines.csv").write_text("name\nvalue\n")
    reader, run = spark.read.format("csv"), declare(broker, lambda: spark, None)
    assert run(lambda _: reader.option("header", True).load(str(lines)).columns) == ["name"]
    assert run(lambda _: reader.load(str(lines)).columns) == ["_c0"]


def test_mock_on_a_global_session_applies_in_a_run(broker, spark):
    run = declare(broker, lambda: spark, None)
    with patch.object(spark, "table", return_value=spark.range(1)):
        assert run(lambda _: spark.table("missing").columns) == ["id"]
