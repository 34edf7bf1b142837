"""TEMP-ALIAS."""

from embedq.spark.sessions import temporary_session as passing_session  # noqa: F401
