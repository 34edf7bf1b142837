"""Consumers that run Spark jobs on the driver."""
