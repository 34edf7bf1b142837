"""TEMP-ALIAS."""

from embedq.spark.jobs.harness import SparkHarness  # noqa: F401
