"""A run starts from the application's session as it is at that moment."""

import pytest

from embedq import Broker
from embedq.spark import session
from tests.spark.application_state import CHECKS, jobs, value
from tests.spark.handlers import declare, first_factories


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_run_follows_the_application(spark, path, tmp_path, check):
    with first_factories(spark), Broker(path, durability="normal") as broker:
        check(broker, spark, tmp_path)


def test_run_follows_the_application_on_connect(run_module, connect_url):
    run_module("application_state", connect_url)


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
