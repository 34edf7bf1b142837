"""Workflows whose jobs have `spark=`."""

import pytest

from embedq import Broker, RetryPolicy, gather, sleep
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.spark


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
