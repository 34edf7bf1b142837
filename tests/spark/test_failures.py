"""The number of runs and the stored error for each case of `failures.py`."""

import pytest


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.parametrize("catalog", ["in-memory", "hive"])
def test_real_errors_in_classic_spark_and_on_connect(run_module, catalog):
    run_module("failures", catalog)
