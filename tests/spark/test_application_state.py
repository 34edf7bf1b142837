"""A run starts from the application's session as it is at that moment."""

from functools import partial
from threading import Event, Thread

import pytest

from embedq import Broker
from embedq.spark import session
from embedq.spark.consumers.definitions import private_field
from tests.spark.application_state import CHECKS, count, jobs, value
from tests.spark.handlers import WAIT_S, ZONE, declare, first_factories, views


@pytest.mark.long
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_run_follows_the_application(spark, path, tmp_path, check):
    with first_factories(spark), Broker(path, durability="normal") as broker:
        check(broker, spark, tmp_path)


@pytest.mark.long
def test_run_follows_the_application_on_connect(run_module, connect_url):
    run_module("application_state", connect_url)


@pytest.mark.long
def test_run_has_its_own_copy_of_the_sql_variables(spark, path):
    def factory():
        made = session()
        made.sql("DECLARE VARIABLE fee INT DEFAULT 7")
        return made

    def assign(own):
        own.sql("SET VARIABLE cutoff = 9")
        return value("cutoff")(own)

    with first_factories(spark), Broker(path, durability="normal") as broker:
        spark.sql("DECLARE VARIABLE cutoff INT DEFAULT 1")
        spark.sql("CREATE TEMPORARY VIEW early AS SELECT * FROM range(5) WHERE id < cutoff")
        runs = [*jobs(broker, spark), declare(broker, factory, None)]
        assert [run(value("cutoff")) for run in runs] == [1] * 3
        spark.sql("SET VARIABLE cutoff = 2")
        assert [runs[0](assign), value("cutoff")(spark)] == [9, 2]
        assert declare(broker, lambda: spark)(assign) == 9
        assert [run(value("count(*) FROM early")) for run in runs] == [2] * 3
        assert runs[2](value("fee")) == 7
        spark.sql("DROP TEMPORARY VARIABLE cutoff")
        runs[0](lambda own: own.sql("DECLARE VARIABLE cutoff INT") and None)


def test_assigning_a_setting_does_not_load_the_default_catalog(spark, path):
    """Spark keeps the options with which it has first loaded a catalog."""
    settings = {
        "spark.sql.defaultCatalog": "shop",
        "spark.sql.catalog.shop": (
            "org.apache.spark.sql.execution.datasources.v2.jdbc.JDBCTableCatalog"
        ),
        "spark.sql.catalog.shop.driver": "java.lang.Object",  # the test opens no connection
        "spark.sql.catalog.shop.url": "jdbc:shop",
        "spark.sql.catalog.shop.user": "clerk",
    }
    with first_factories(spark), Broker(path, durability="normal") as broker:
        declare(broker, lambda: spark)(views)
        try:
            for key, text in settings.items():
                spark.conf.set(key, text)
            catalog = spark._jsparkSession.sessionState().catalogManager().currentCatalog()
            assert private_field(catalog, "options").asProperties().get("user") == "clerk"
        finally:
            spark.conf.unset("spark.sql.defaultCatalog")


@pytest.mark.long
def test_view_of_the_application_between_overlapping_calls_in_a_copy(spark, path):
    has_begun, may_end = Event(), Event()
    with first_factories(spark), Broker(path, durability="normal") as broker:
        declare(broker, partial(session, **{ZONE: "Iran"}))(views)
        in_copy = declare(broker, partial(session, **{ZONE: "Poland"}), concurrency=2)
        run = declare(broker, session, None)
        spark.range(1).createTempView("rates")
        call = Thread(target=in_copy, args=[lambda _: has_begun.set() or may_end.wait(WAIT_S)])
        call.start()
        try:
            assert has_begun.wait(WAIT_S)
            spark.range(2).createOrReplaceTempView("rates")
            assert in_copy(count("rates")) == 2
            in_copy(lambda own: own.range(1).createTempView("scratch"))
        finally:
            may_end.set()
            call.join(WAIT_S)
        assert [run(count("rates")), run(views)] == [2, ["rates"]]
