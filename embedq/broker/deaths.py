"""TEMP-ALIAS."""

# ruff: noqa: F401, I001, E402
from embedq.broker.crash_reports import describe_crash as describe
from embedq.broker.crash_reports import crash_summary as summary
