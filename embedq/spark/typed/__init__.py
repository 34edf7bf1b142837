"""Conversion between JSON bodies and typed columns, using only Spark's built-in functions."""
