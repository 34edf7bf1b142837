"""The functions that embedq wraps for Spark handlers, beside other libraries and mocks."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from embedq import Broker
from tests.spark.handlers import WAIT_S, declare, first_factories, in_new_thread

pytestmark = pytest.mark.spark


@pytest.fixture
def run(spark, path):
    with first_factories(spark), Broker(path, durability="normal") as broker:
        yield declare(broker, lambda: spark, "isolated")


def test_reference_lists_all_wrapped_functions(run_module, spark_settings):
    run_module("wrapped_functions", json.dumps(spark_settings))


@pytest.mark.long
@pytest.mark.parametrize(
    "steps",
    [
        "sentry call otel call",
        "otel call sentry call",
        "call sentry call otel call",
        "call otel call sentry call",
        "otel sentry call call",
    ],
)
def test_threads_beside_tracers(run_module, spark_settings, steps):
    run_module("other_libraries", json.dumps(spark_settings), *steps.split())


@pytest.mark.long
def test_threads_under_gevent(run_module, spark_settings):
    run_module("other_libraries", json.dumps(spark_settings), "gevent", "call", "call")


@pytest.mark.parametrize("autospec", [None, True])
def test_mock_receives_the_arguments_of_the_caller(run, autospec):
    from pyspark.sql import SparkSession

    with mock.patch.object(SparkSession, "sql", autospec=autospec) as sql:
        run(lambda spark: spark.sql("VACUUM orders") and None)
    receiver = [mock.ANY] if autospec else []
    assert sql.call_args_list == [mock.call(*receiver, "VACUUM orders")]
    assert run(lambda spark: spark.sql("SELECT 1 AS n").columns) == ["n"]


@pytest.mark.parametrize("stub", [lambda: None, staticmethod(lambda: None)], ids=["def", "static"])
def test_stub_of_a_class_method_receives_no_argument(run, stub):
    from pyspark.sql import SparkSession

    with mock.patch.object(SparkSession, "getActiveSession", stub):
        run(lambda _: None)
        assert SparkSession.getActiveSession() is None


def test_fake_timer_is_not_wrapped(run):
    class Timer:
        def start(self):
            return "started"

    with mock.patch("threading.Timer", Timer):
        assert run(lambda _: threading.Timer().start()) == "started"


def test_threads_that_do_not_use_spark_do_not_connect_to_the_jvm(run, spark):
    def is_connected():
        return spark.sparkContext._gateway._gateway_client.get_thread_connection() is not None

    def check(own):
        with ThreadPoolExecutor(1) as pool:
            found = [in_new_thread(is_connected), pool.submit(is_connected).result(WAIT_S)]
            pool.submit(lambda: own.version)
            return [*found, pool.submit(is_connected).result(WAIT_S)]

    assert run(check) == [False, False, True]


def test_each_function_of_a_pool_has_the_tag_of_its_caller(run, spark):
    def take_tags():
        tags = spark.sparkContext.getJobTags()
        spark.sparkContext.clearJobTags()
        return len(tags)

    with ThreadPoolExecutor(1) as pool:
        assert run(lambda _: [pool.submit(take_tags).result(WAIT_S) for _ in range(2)]) == [1, 1]
        run(lambda _: pool.submit(threading.get_ident).result(WAIT_S))
        assert pool.submit(take_tags).result(WAIT_S) == 0
