"""Workflows whose jobs have `spark=`."""

from dataclasses import dataclass

import pytest

from embedq import Broker, RetryPolicy, gather, sleep, step
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.spark


@pytest.mark.long
def test_parent_and_children_share_one_spark_worker(spark, path):
    broker = Broker(path, durability="normal")
    options = {"queue": "etl", "spark": lambda: spark, "retry": RetryPolicy(max_attempts=1)}

    @broker.job(**options)
    def count(spark, rows: int) -> int:
        return spark.range(rows).count()

    @broker.job(**options)
    def total(spark) -> int:
        counts = gather("counts", [count.call(rows) for rows in (2, 3)])
        sleep("pause", 0.01)
        return spark.range(sum(counts)).count()

    with broker:
        assert total.enqueue().result(4 * TIMEOUT_S) == 5


def test_replayed_error_has_its_condition_and_sql_state(spark, path):
    from pyspark.errors import AnalysisException

    broker, seen = Broker(path, durability="normal"), []

    @broker.job
    def child() -> None: ...

    @broker.job(spark=lambda: spark, retry=RetryPolicy(max_attempts=1))
    def nightly(spark) -> None:
        try:
            step("watermark", lambda: spark.table("sales").count())
        except AnalysisException as error:
            details = [error.getMessageParameters(), error.getMessage(), str(error)]
            seen.append([error.getCondition(), error.getSqlState(), *details])
        gather("children", [child.call()])

    with broker:
        nightly.enqueue().result(4 * TIMEOUT_S)
    original, replayed = seen
    assert original[:2] == ["TABLE_OR_VIEW_NOT_FOUND", "42P01"]
    assert replayed == original


def test_result_that_loses_the_names_of_a_row_is_reported_once(path, caplog):
    from pyspark.sql import Row

    @dataclass
    class Summary:
        row: Row

    def annotated() -> Row:
        return Row(orders=3)

    def nested() -> Summary:
        return Summary(Row(orders=3))

    def intended() -> tuple[int]:
        return Row(orders=3)

    broker = Broker(path, durability="normal")

    @broker.job(name="totals")
    def totals():
        for function in (annotated, nested, intended):
            step(function.__name__, function)
        step("converted", Row(orders=3).asDict)
        return [Row(orders=3)]

    with broker:
        assert [totals.enqueue().result(TIMEOUT_S) for _ in range(2)] == [[(3,)]] * 2
    assert [record.args for record in caplog.records if "asDict()" in record.message] == [
        ("the result of step 'annotated'",),
        ("the result of step 'nested'",),
        ("the return value of job 'totals'",),
    ]
