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


def test_mock_on_a_global_session_applies_in_a_run(broker, spark):
    run = declare(broker, lambda: spark, None)
    with patch.object(spark, "table", return_value=spark.range(1)):
        assert run(lambda _: spark.table("missing").columns) == ["id"]
