"""Keep missing text NULL when a session converts a pandas DataFrame.

pandas 3 represents missing text as NaN, which PySpark stores as the text "NaN" unless it converts
the DataFrame with Arrow. Arrow is off by default before Spark 4.2, and PySpark also converts
without it if Arrow fails, as it does before 4.3 for the result of `pandas.concat`.
"""

from __future__ import annotations

from importlib.metadata import PackageNotFoundError, version
from typing import TYPE_CHECKING, Any, Final

from embedq.spark.dependencies import spark_version

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

#: The first major version of pandas in which missing text is NaN.
_FIRST_AFFECTED: Final = 3


def arrow_defaults() -> dict[str, str]:
    """Return the setting that enables Arrow, if it is needed and is not Spark's default.

    A setting also reaches the sessions that Spark creates itself, such as that of `foreachBatch`.
    """
    if _is_pandas_affected() and spark_version() < (4, 2):
        return {"spark.sql.execution.arrow.pyspark.enabled": "true"}
    return {}


def keep_missing_text(spark: SparkSession) -> None:
    """Correct the conversion without Arrow in a session that embedq has started, and its copies.

    The session becomes an instance of a subclass, so that PySpark's own class is unchanged.
    """
    if _is_pandas_affected() and hasattr(spark, "_convert_from_pandas"):  # Connect lacks it
        original = type(spark)
        spark.__class__ = type(original.__name__, (_MissingTextMixin, original), {})


class _MissingTextMixin:
    def _convert_from_pandas(self, pdf: Any, *args: object, **kwargs: object) -> Any:  # noqa: ANN401
        frame = pdf.copy(deep=False)
        for number, dtype in enumerate(pdf.dtypes):
            if dtype.name == "str":
                values = pdf.iloc[:, number].astype(object)
                frame.isetitem(number, values.where(values.notna(), None))
        return super()._convert_from_pandas(frame, *args, **kwargs)  # type: ignore[misc]


def _is_pandas_affected() -> bool:
    try:
        return int(version("pandas").partition(".")[0]) >= _FIRST_AFFECTED
    except PackageNotFoundError:
        return False
