"""Isolated jobs in the sandboxes of successive tests."""

from functools import cache

import pytest

from embedq import Broker
from embedq.spark import session
from embedq.testing import Sandbox
from tests.spark.handlers import ZONE, declare, first_factories, views
from tests.spark.view_checks import (
    check_unchanged_views,
    check_view_that_a_shared_call_replaces,
    check_views,
    counts,
)


@pytest.fixture(autouse=True)
def restored(spark):
    with first_factories(spark):
        yield


@pytest.mark.parametrize("is_global", [False, True])
def test_each_sandbox_has_its_own_views_and_those_of_the_factory(spark, is_global):
    check_views(spark, (lambda: spark) if is_global else session)


def test_unchanged_views_keep_their_query_and_cache(spark):
    check_unchanged_views(spark)


def test_view_that_a_shared_call_replaces_does_not_reach_the_next_sandbox(spark):
    check_view_that_a_shared_call_replaces(spark)


def test_view_that_a_factory_has_created_twice_survives_the_cleanup_of_a_test(spark):
    def factory():
        spark.range(1).createOrReplaceTempView("lookup")
        return spark

    broker = Broker("q.db")
    runs = [declare(broker, factory, "isolated") for _ in range(2)]
    for _ in range(2):
        with Sandbox():
            assert [run(views) for run in runs] == [["lookup"]] * 2
        spark.catalog.dropTempView("lookup")


def test_views_of_a_session_that_is_not_the_default(spark):
    def factory():
        own.range(1).createTempView("lookup")
        return own

    own = spark.newSession()
    run = declare(Broker("q.db"), factory, "isolated")
    for rows in (3, 7):
        with Sandbox():
            own.range(rows).createTempView("orders")
            assert run(counts) == {"orders": rows, "lookup": 1}
        for name in views(own):
            own.catalog.dropTempView(name)


def test_each_sandbox_has_its_own_functions_but_no_views_of_shared_calls(spark):
    broker = Broker("q.db")
    shared, isolated = (declare(broker, session, mode) for mode in ("shared", "isolated"))
    for rate in (1, 2):
        with Sandbox():
            spark.sql(f"CREATE OR REPLACE TEMPORARY FUNCTION rate() RETURNS INT RETURN {rate}")
            shared(lambda own: own.range(1).createOrReplaceTempView("staged"))
            assert isolated(lambda own: own.sql("SELECT rate()").first()[0]) == rate
            assert isolated(views) == []


@pytest.mark.parametrize("has_copy", [False, True])
def test_each_run_has_the_views_that_the_application_has_defined_since(spark, path, has_copy):
    def other_factory():
        spark.range(1).createOrReplaceTempView("lookup")
        return spark

    with Broker(path) as broker:
        if has_copy:
            declare(broker, lambda: session(**{ZONE: "Asia/Tokyo"}), "shared")(views)
        factory = cache(session)
        runs = [declare(broker, factory, None) for _ in range(2)]
        shared = declare(broker, other_factory, "shared")
        for rows in (3, 7):
            spark.range(rows).createOrReplaceTempView("orders")
            assert runs[0](counts) == {"orders": rows}
            shared(lambda own: own.range(1).createOrReplaceTempView("staged"))
        spark.catalog.dropTempView("orders")
        assert "orders" not in runs[1](views)
        assert runs[0](counts) == {}
