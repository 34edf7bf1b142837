"""The `embedq` Spark data source. This code runs in Spark's Python workers."""
