"""How the text of a Spark error is shortened and located. These tests need no PySpark."""

import pytest
from hypothesis import given, strategies as st

from embedq import Broker, Reject, RetryPolicy, gather
from embedq.message import ErrorInfo
from embedq.support.fingerprints import error_location, fingerprint
from embedq.support.spark_errors import cause_lines
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

JAVA_ERROR = "py4j.protocol.Py4JJavaError"
ANALYSIS_ERROR = "pyspark.errors.exceptions.captured.AnalysisException"
WORKER_ERROR = "pyspark.errors.exceptions.captured.PythonException"
PACKAGES = "/opt/venv/lib/python3.12/site-packages"


def frame(file, function):
    return f'  File "{file}", line 7, in {function}\n    source = of(the, line)\n    ^^^^^^\n'


def java_frames(count):
    return "\n\tat org.apache.spark.rdd.RDD.iterator(RDD.scala:338)" * count + "\n\t... 9 more"


SPARK_FRAMES = (
    frame(f"{PACKAGES}/pyspark/sql/session.py", "sql")
    + frame(f"{PACKAGES}/py4j/java_gateway.py", "__call__")
    + frame(f"{PACKAGES}/pyspark/errors/exceptions/captured.py", "deco")
)
DRIVER = frame("/srv/etl.py", "load") + SPARK_FRAMES


def worker_message(library_frames=0, text="no rate"):
    return (
        "\n  An exception was thrown from the Python worker.\nTraceback (most recent call last):\n"
        + frame("/tmp/pyspark.zip/pyspark/worker.py", "main")
        + frame("/srv/etl.py", "convert")
        + frame(f"{PACKAGES}/pandas/core/frame.py", "apply") * library_frames
        + f"KeyError: {text}\n"
    )


def test_error_that_fits_is_unchanged():
    message = f"failed{java_frames(5)}\nCaused by: E: reason{java_frames(5)}"
    assert ErrorInfo.capped(JAVA_ERROR, message, DRIVER) == ErrorInfo(JAVA_ERROR, message, DRIVER)


@pytest.mark.parametrize(
    "line",
    [
        "\nCaused by: E: reason",
        "\n\tat row 7: bad value (x)",
        "\n\tat org.h2.Driver.open(Driver.java:1)",
    ],
)
def test_long_error_outside_spark_keeps_its_start(line):
    message = "schema errors" + line * 400
    assert ErrorInfo.capped("ValueError", message).message[:4000] == message[:4000]


@pytest.mark.parametrize("count", [700, 1_000_000])
def test_first_and_last_of_too_many_causes_are_kept(count):
    message = "the first line" + "\nCaused by: E: a wrapper" * count + "\nCaused by: E: the root"
    lines = ErrorInfo.capped(JAVA_ERROR, message).message.split("\n")
    assert (lines[0], lines[-1]) == ("the first line", "Caused by: E: the root")


def spark_error(message):
    return type("PythonException", (Exception,), {"__module__": "pyspark.errors"})(message)


def test_cause_keeps_its_excerpt_of_the_query():
    error = RuntimeError("the load failed")
    error.__cause__ = spark_error(f"Syntax error\n\n== SQL ==\nSELEC 1\n^^^{java_frames(50)}")
    assert "== SQL ==\nSELEC 1" in ErrorInfo.from_exception(error).traceback


@pytest.mark.parametrize("way", ["raise", "wrap", "reject", "nack", "child"])
def test_shortened_error_is_redacted_and_keeps_the_last_line(way):
    details = "a detail\n" * 1000
    error = spark_error(worker_message(text=f"no login\n{details}password:\n  hunter2 for bob"))
    broker, once = Broker(":memory:", redact=[r"password:\s+\S+"]), RetryPolicy(max_attempts=1)
    queue = broker.queue("orders", retry=once)

    @broker.job(name="load", retry=once, concurrency=2)
    def load(way: str) -> None:
        if way == "child":
            gather("load", [load.call("raise")])
        if way == "raise":
            raise error
        raise {"wrap": RuntimeError, "reject": Reject}[way]("the load failed") from error

    with broker:
        if way == "nack":
            queue.put(1)
            queue.get(TIMEOUT_S).nack(error=error)
            stored = wait_until(queue.dead.list)[0].attempts[-1].error
        else:
            handle = load.enqueue(way)
            stored = wait_until(lambda: handle.status().error)
    assert "[hidden] for bob" in stored.message + stored.traceback
    assert "hunter2" not in repr(stored)


@given(
    causes=st.lists(st.integers(0, 5000), max_size=8),
    java=st.integers(0, 200),
    plan=st.integers(0, 200),
    driver=st.integers(1, 10),
    worker=st.none() | st.integers(0, 40),
)
def test_shortened_error_keeps_its_causes_and_fingerprint(causes, java, plan, driver, worker):
    message = "An error occurred while calling o1.save.\n: E: [TASK_FAILED] the first line"
    message += "\n+- Project [é#1L]" * plan + java_frames(java)
    for number, length in enumerate(causes):
        message += f"\nCaused by: E: reason {number};{'é' * length}{java_frames(java)}"
    if worker is not None:
        message += worker_message(worker, "no rate\n" + "\ta detail\n\n" * plan + "the last line")
    traceback = frame("/srv/etl.py", "load") + SPARK_FRAMES * driver
    error = ErrorInfo.capped(JAVA_ERROR, message, traceback)
    assert len(error.encode()) <= 4096
    expected = ["the first line", *(f"reason {number};" for number in range(len(causes)))]
    if worker is not None:
        expected += ["KeyError: no rate", "the last line"]
    for text in (error.message, "\n".join(cause_lines(error.message))):
        assert [each for each in expected if each not in text] == []
    whole = fingerprint(JAVA_ERROR, message, traceback)
    assert fingerprint(error.type, error.message, error.traceback) == whole


@given(st.lists(st.sampled_from([*worker_message(1).split("\n"), "Caused by: é", "\tat a", ""])))
def test_any_order_of_lines_fits_any_limit(lines):
    message = "\n".join(lines * 5)
    assert cause_lines(message)
    for limit in (64, 100, 300, 1000):
        assert len(ErrorInfo.capped(WORKER_ERROR, message, DRIVER, limit=limit).encode()) <= limit


@pytest.mark.parametrize(
    ("kind", "message", "traceback", "place"),
    [
        (ANALYSIS_ERROR, "", DRIVER, "etl:load"),
        (
            ANALYSIS_ERROR,
            "",
            frame("etl.py", "load") + SPARK_FRAMES.replace("/", "\\"),
            "etl:load",
        ),
        (ANALYSIS_ERROR, "", frame("/home/pyspark/etl.py", "load") + SPARK_FRAMES, "etl:load"),
        (ANALYSIS_ERROR, "", frame(f"{PACKAGES}/shop/etl.py", "load") + SPARK_FRAMES, "etl:load"),
        (ANALYSIS_ERROR, "", SPARK_FRAMES, "captured:deco"),
        (
            ANALYSIS_ERROR,
            "",
            frame(f"{PACKAGES}/shop/etl.py", "load")
            + frame("/usr/lib/python3.12/contextlib.py", "inner")
            + SPARK_FRAMES,
            "etl:load",
        ),
        (WORKER_ERROR, worker_message(), DRIVER, "etl:convert"),
        (WORKER_ERROR, worker_message(library_frames=5), DRIVER, "etl:convert"),
    ],
)
def test_location_is_the_frame_of_the_application(kind, message, traceback, place):
    assert error_location(traceback, kind, message) == place


def test_conditions_in_one_function_are_separate_causes():
    messages = [
        "[TABLE_OR_VIEW_NOT_FOUND] The table `a` cannot be found",
        "[TABLE_OR_VIEW_NOT_FOUND] The table `b` cannot be found",
        "[UNRESOLVED_COLUMN.WITH_SUGGESTION] A column `a` cannot be resolved",
        "[UNRESOLVED_COLUMN.WITHOUT_SUGGESTION] A column `a` cannot be resolved",
    ]
    ids = [fingerprint(ANALYSIS_ERROR, each, DRIVER) for each in messages]
    assert ids[0] == ids[1] != ids[2] == ids[3]


@pytest.mark.parametrize(
    ("traceback", "released_id"),
    [
        (
            frame("/srv/pyspark/etl.py", "load") + frame("/srv/pyspark/etl.py", "parse"),
            "1a72d605efcf",
        ),
        (frame("/app/main.py", "job") + frame("/app/pyspark/util.py", "clean"), "ae36b2c2df9b"),
        (DRIVER + frame("/srv/etl.py", "callback"), "5f81261ec75e"),
        (
            frame("/srv/etl.py", "load") + frame(f"{PACKAGES}/requests/api.py", "get"),
            "f583c75b38f9",
        ),
    ],
)
def test_causes_outside_spark_keep_their_ids(traceback, released_id):
    assert fingerprint("ValueError", worker_message(), traceback) == released_id


def test_fingerprint_of_an_error_that_quotes_spark_does_not_depend_on_its_length():
    traceback = frame("/srv/etl.py", "load") + frame(f"{PACKAGES}/shop/client.py", "call") * 3
    errors = [
        ErrorInfo.capped("OSError", "failed" + java_frames(1) + "\na detail" * count, traceback)
        for count in (0, 1000)
    ]
    assert len({fingerprint(each.type, each.message, each.traceback) for each in errors}) == 1


def stored_error(message, *, argument="", **options):
    broker = Broker(":memory:", **options)

    @broker.job(name="load", retry=RetryPolicy(max_attempts=1))
    def load(token: str) -> None:
        raise spark_error(worker_message(text=message + token))

    with broker:
        handle = load.enqueue(argument)
        return wait_until(lambda: handle.status().error)


def test_argument_is_redacted_before_its_error_is_shortened():
    error = stored_error("a row\n" * 1000, argument="bob\nhunter2", redact_args=["token"])
    assert "[hidden]" in error.message
    assert "hunter2" not in error.message


def test_spark_error_that_fits_is_redacted_once():
    error = stored_error("secret", redact=lambda text: text.replace("secret", "secret!"))
    assert error.message.endswith("KeyError: secret!\n")
