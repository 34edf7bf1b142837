"""Supervised streams: streaming queries that run as the handler of an internal queue."""
