"""Decide whether an error of a Spark handler is final, retryable, or the loss of the session."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pyspark.errors import PySparkException

#: Error messages that the JVM produces when the context is stopped during a job.
_SHUTDOWN_MESSAGES: Final = (
    "SparkContext was shut down",
    "SparkContext has been shutdown",
    "Cannot call methods on a stopped SparkContext",
    "cancelled because SparkContext was shut down",
)
#: py4j adds this to its message if the JVM has responded with an error of the gateway.
_RESPONSE_MARKER: Final = ". Trace:\n"
_MAX_CHAIN_LENGTH: Final = 10
#: How a Connect server reports an object that is not in the session of a request.
_MISSING_OBJECT: Final = re.compile(
    r"No DataFrame with id|CONNECT_ML\.CACHE_INVALID|(?i:not.found.*cached.local.relation)"
)

#: The classes of SQLSTATE that describe the statement or its values, and no outside system.
_FINAL_SQLSTATE_CLASSES: Final = ("07", "0A", "21", "22", "23", "2B", "3F", "42", "46", "54")
#: The conditions of invalid queries whose class of SQLSTATE also has other errors.
_FINAL_CONDITIONS: Final = frozenset(
    {
        "ALL_PARTITION_COLUMNS_NOT_ALLOWED",
        "CODEC_NOT_AVAILABLE",
        "FEATURE_NOT_ENABLED",
        "INCOMPATIBLE_DATA_FOR_TABLE",
        "NONEXISTENT_FIELD_NAME_IN_LIST",
    }
)
#: The conditions that Spark uses for any error of a query on a path, so that the cause decides.
_WRAPPING_CONDITIONS: Final = frozenset(
    {"FAILED_TO_CREATE_PLAN_FOR_DIRECT_QUERY", "UNSUPPORTED_DATASOURCE_FOR_DIRECT_QUERY"}
)
#: The condition of every error of a Hive metastore. A Connect server can omit its causes.
_METASTORE_CONDITION: Final = "_LEGACY_ERROR_TEMP_3065"
_MISSING_INPUT_CONDITIONS: Final = frozenset({"PATH_NOT_FOUND", "TABLE_OR_VIEW_NOT_FOUND"})
#: The Java causes that report only an invalid value.
_INVALID_VALUE_CAUSES: Final = frozenset(
    {
        "java.lang.IllegalArgumentException",
        "java.lang.NumberFormatException",
        "java.net.URISyntaxException",
        "java.util.regex.PatternSyntaxException",
        "org.apache.hadoop.fs.UnsupportedFileSystemException",
    }
)
_JAVA_CAUSE: Final = re.compile(r"^Caused by: ([\w.$]+)", re.MULTILINE)


def is_session_lost(error: BaseException) -> bool:
    """Return whether the error means that the JVM died or its context was stopped."""
    from py4j.protocol import Py4JError, Py4JJavaError, Py4JNetworkError  # noqa: PLC0415

    for cause in _exception_chain(error):
        if isinstance(cause, Py4JNetworkError):
            return True
        text = str(cause)
        if isinstance(cause, Py4JError) and not isinstance(cause, Py4JJavaError):
            # A failed call with neither a Java exception nor a trace received no response.
            is_call = "while calling" in text or "Answer from Java side is empty" in text
            if is_call and _RESPONSE_MARKER not in text:
                return True
        elif any(message in text for message in _SHUTDOWN_MESSAGES):
            return True
    return False


def is_permanent(error: BaseException) -> bool:
    """Return whether a retry would fail in the same way, as with an invalid query.

    This includes a missing table or path. Spark raises the same types if an outside system fails,
    so the details of the error decide. The retry policy's `retry_on` overrides the result.
    """
    from pyspark import errors  # noqa: PLC0415

    if isinstance(error, errors.AnalysisException | errors.IllegalArgumentException):
        try:
            return _is_invalid_request(error)
        except Exception:  # noqa: BLE001 - the details are in the JVM, which may have died
            return False
    return isinstance(
        error,
        errors.PySparkAttributeError
        | errors.PySparkNotImplementedError
        | errors.PySparkTypeError
        | errors.PySparkValueError,
    )


def is_missing_input(error: BaseException) -> bool:
    """Return whether the error reports a table or a path that does not exist."""
    from pyspark.errors import AnalysisException  # noqa: PLC0415

    try:
        is_analysis = isinstance(error, AnalysisException)
        return is_analysis and _condition(error) in _MISSING_INPUT_CONDITIONS
    except Exception:  # noqa: BLE001 - the condition is in the JVM, which may have died
        return False


def _is_invalid_request(error: PySparkException) -> bool:
    condition = _condition(error)
    if (state := error.getSqlState()) and condition not in _WRAPPING_CONDITIONS:
        return state.startswith(_FINAL_SQLSTATE_CLASSES) or condition in _FINAL_CONDITIONS
    # Many of Spark's own checks have no SQLSTATE. Unlike an outage, they have no cause either.
    causes = _java_causes(error)
    if causes is None or condition == _METASTORE_CONDITION:
        return False
    return _INVALID_VALUE_CAUSES.issuperset(causes)


def is_from_other_session(error: BaseException) -> bool:
    """Return whether a Connect server has not found an object that another session can have."""
    is_remote = type(error).__module__ == "pyspark.errors.exceptions.connect"
    return is_remote and _MISSING_OBJECT.search(str(error)) is not None


def _condition(error: BaseException) -> str:
    """Return the error condition without its subcondition, or ""."""
    name = "getCondition" if hasattr(error, "getCondition") else "getErrorClass"  # in PySpark 3.5
    return str(getattr(error, name)() or "").partition(".")[0]


def _java_causes(error: PySparkException) -> list[str] | None:
    """Return the class names of an error's Java causes, or None if they are unknown."""
    from pyspark.errors.exceptions.captured import CapturedException  # noqa: PLC0415

    if isinstance(error, CapturedException):
        trace = getattr(error, "_stackTrace", None) or getattr(error, "stackTrace", None)
    elif hasattr(error, "getStackTrace"):  # an error of a Connect server
        trace = error.getStackTrace()
    else:  # raised in Python
        return []
    return _JAVA_CAUSE.findall(trace) if trace else None


def _exception_chain(error: BaseException) -> list[BaseException]:
    """Return the error and its causes, including those that PySpark suppresses."""
    chain: list[BaseException] = []
    step: BaseException | None = error
    while step is not None and step not in chain and len(chain) < _MAX_CHAIN_LENGTH:
        chain.append(step)
        step = step.__cause__ or step.__context__
    return chain
