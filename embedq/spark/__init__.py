"""Spark integration: queues as DataFrames, Spark jobs as consumers, and pipelines.

Requires the `spark` extra. Importing this package does not load PySpark; if PySpark is
missing, the first use raises MissingExtra.
"""

from typing import TYPE_CHECKING

from embedq.support.imports import lazy_getattr
from embedq.telemetry.log_records import install_record_defaults as _install_record_defaults

if TYPE_CHECKING:
    from embedq.spark.consumers.monitor import RunningJob, cancel_job, running_jobs
    from embedq.spark.dataframes import read, read_stream, write, write_stream
    from embedq.spark.datasource.provider import EmbedqDataSource
    from embedq.spark.java import java_home
    from embedq.spark.sessions import register, run_query, session

__all__ = [
    "EmbedqDataSource",
    "RunningJob",
    "cancel_job",
    "java_home",
    "read",
    "read_stream",
    "register",
    "run_query",
    "running_jobs",
    "session",
    "write",
    "write_stream",
]

_LAZY_EXPORTS = {
    "EmbedqDataSource": "embedq.spark.datasource.provider",
    "RunningJob": "embedq.spark.consumers.monitor",
    "cancel_job": "embedq.spark.consumers.monitor",
    "running_jobs": "embedq.spark.consumers.monitor",
    "java_home": "embedq.spark.java",
    "register": "embedq.spark.sessions",
    "read": "embedq.spark.dataframes",
    "read_stream": "embedq.spark.dataframes",
    "write": "embedq.spark.dataframes",
    "write_stream": "embedq.spark.dataframes",
    "run_query": "embedq.spark.sessions",
    "session": "embedq.spark.sessions",
}

__getattr__ = lazy_getattr(__name__, _LAZY_EXPORTS)


def __dir__() -> list[str]:
    """List the public names, including those that are not loaded yet."""
    return sorted(__all__)


_install_record_defaults()
