"""Entry point for Spark's data source discovery.

Every Spark session imports the modules named `pyspark_*` and registers their `DefaultSource`.
"""

from embedq.spark.datasource.provider import EmbedqDataSource as DefaultSource

__all__ = ["DefaultSource"]
