"""Group the step names of a job that differ only in numbers or ids."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from pyspark.sql import Window, functions as f

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

_START, _END = r"(?<![\p{L}\d])", r"(?![\p{L}\d])"
_UUID: Final = r"\p{XDigit}{8}(?:-\p{XDigit}{4}){3}-\p{XDigit}{12}"
_HEX_ID: Final = r"(?=[a-fA-F]*\d)\p{XDigit}{7,}"
#: Includes decimals, dates and times.
_NUMBER: Final = r"\d+(?:[-:.+T]\d+){0,9}Z?"
#: A long word with a digit before its first letter or with several numbers, such as a ULID.
_OTHER_ID: Final = r"(?=\d|[a-zA-Z]+\d+[a-zA-Z]+\d)[a-zA-Z\d]{10,}"
#: The parts of a name that may vary, and how many variants make a group. Digits within a word need
#: more variants, because they are often part of a term, as in sha1, sha256 and sha512.
_RULES: Final = (
    (f"{_START}(?:{_UUID}|{_HEX_ID}|{_NUMBER}){_END}", 2),
    (rf"{_START}{_OTHER_ID}{_END}|\d+", 4),
)


def group_names(runs: DataFrame) -> DataFrame:
    """Return each distinct `job` and `name` with its group as `step`, such as "page-*".

    `names` is the size of the group. A name without variants is its own group.
    """
    names = runs.select("job", "name").distinct().withColumn("step", f.col("name"))
    for varying, min_variants in _RULES:
        similar = Window.partitionBy("job", "pattern")
        is_group = f.max("variant").over(similar) >= min_variants
        names = (
            names.withColumn("pattern", f.regexp_replace("step", varying, "*"))
            .withColumn("variant", f.dense_rank().over(similar.orderBy("step")))
            .withColumn("step", f.when(is_group, f.col("pattern")).otherwise(f.col("step")))
        )
    size = f.count("name").over(Window.partitionBy("job", "step"))
    return names.select("job", "name", "step", size.alias("names"))
