"""Aggregation and rendering for `report()`. Only `aggregation` uses Spark."""
