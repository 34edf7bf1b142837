"""Real errors of Spark, and what embedq does with each. `test_failures.py` runs this module."""

import logging
import os
import re
import socket
import sys
import tempfile
from collections.abc import Callable
from html import unescape
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import NamedTuple

from pyspark.sql import SparkSession, functions

import embedq.web
from embedq import Broker, RetryPolicy
from embedq.spark import session
from embedq.spark.pipelines import redrive, report, triage
from tests import processes
from tests.spark.conftest import QUICK_JAVA
from tests.web.harness import TOKEN, Client

FINAL, RETRIED = 1, 2
DATA = Path("data").absolute()
ABSENT_DATABASE = "jdbc:derby:memory:absent"
LATE_INPUT_HINT = "retry_on=Exception"


class Case(NamedTuple):
    run: Callable
    runs: int
    #: A part of the stored error that names its cause.
    cause: str
    #: The function in which embedq must locate the error, if it is not `run`.
    place: str
    has_connect: bool


CASES = {}


def case(runs, cause, *, place="", connect=True):
    def add(function):
        CASES[function.__name__] = Case(function, runs, cause, place or function.__name__, connect)
        return function

    return add


def rate_of(currency):
    raise KeyError(f"no rate for {currency}")


def long_error(_):
    raise ValueError("\n".join(["3 problems", *["a detail " * 20] * 100, "the last problem"]))


@case(RETRIED, "HiveException")
def metastore_outage(spark):
    spark.table("orders").count()


@case(RETRIED, "FAILED_JDBC")
def catalog_outage(spark):
    spark.table("shop.sales.orders").count()


# PySpark 4.0 raises the driver's own error.
@case(RETRIED, "(FAILED_JDBC|'memory:absent' not found)")
def database_outage(spark):
    spark.read.jdbc(ABSENT_DATABASE, "orders").count()


@case(RETRIED, "Connection refused")
def file_system_outage(spark):
    spark.read.parquet(f"hdfs://{os.environ['CLOSED_ADDRESS']}/orders").count()


# The message of classic Spark has only the condition.
@case(RETRIED, "_FOR_DIRECT_QUERY")
def outage_in_a_query_on_a_path(spark):
    spark.sql(f"SELECT * FROM parquet.`hdfs://{os.environ['CLOSED_ADDRESS']}/orders`").count()


@case(FINAL, "_FOR_DIRECT_QUERY")
def invalid_path_in_a_query(spark):
    spark.sql("SELECT * FROM parquet.`a:b`").count()


@case(FINAL, "`orders_of_today` cannot be found")
def missing_table(spark):
    spark.table("orders_of_today").count()


@case(FINAL, "Path does not exist: .*absent")
def missing_path(spark):
    spark.read.parquet(f"{DATA}/absent").count()


@case(FINAL, "`cnets` cannot be resolved")
def missing_column(spark):
    spark.sql("SELECT cnets FROM range(1)").count()


@case(FINAL, "`region_of`")
def missing_function(spark):
    spark.sql("SELECT region_of(id) FROM range(1)").count()


@case(FINAL, "near 'SELEC'")
def syntax_error(spark):
    spark.sql("SELEC 1").count()


@case(FINAL, "UNSUPPORTED_DATA_TYPE")
def unsupported_type(spark):
    spark.sql("SELECT array(1) AS a").write.csv(f"{DATA}/arrays")


@case(FINAL, "Partition column `day` not found")
def invalid_query_without_sqlstate(spark):
    spark.range(1).write.partitionBy("day").parquet(f"{DATA}/days")


@case(FINAL, "Partition column `day` not found", place="invalid_query_without_sqlstate")
def invalid_query_that_is_raised_again(spark):
    try:
        invalid_query_without_sqlstate(spark)
    except Exception as error:  # noqa: BLE001
        try:
            rate_of("the cleanup")
        except KeyError:
            raise error from None


@case(FINAL, "spark.sql.shuffle.partitions")
def invalid_setting(spark):
    spark.conf.set("spark.sql.shuffle.partitions", "many")


@case(FINAL, "Relative path in absolute URI")
def invalid_path(spark):
    spark.read.parquet("a:b").count()


@case(RETRIED, 'For input string: "12x"')
def malformed_csv(spark):
    spark.read.csv(f"{DATA}/orders.csv", "id long", mode="FAILFAST").collect()


@case(RETRIED, "orders.csv is not a Parquet file")
def corrupt_parquet(spark):
    spark.read.parquet(f"{DATA}/orders.csv").count()


@case(RETRIED, 'For input string: "12x"')
def wrapped_error(spark):
    try:
        malformed_csv(spark)
    except Exception as error:
        raise RuntimeError("the load failed") from error


@case(RETRIED, "KeyError: 'no rate for 0'", place="rate_of")
def failing_udf(spark):
    spark.range(1).select(functions.udf(rate_of)("id")).collect()


@case(RETRIED, "ValueError: 3 problems(?s:.*)the last problem", place="long_error")
def failing_udf_with_a_long_message(spark):
    spark.range(1).select(functions.udf(long_error)("id")).collect()


@case(RETRIED, "KeyError: 'no rate for 7'", place="convert", connect=False)
def failing_rdd_function(spark):
    def convert(number):
        raise KeyError(f"no rate for {number}")

    spark.sparkContext.parallelize([7], 1).map(convert).collect()


@case(RETRIED, r"Method limit\(.*String.*\) does not exist", connect=False)
def wrong_argument_type(spark):
    spark.range(1).limit("5")


@case(RETRIED, r"Method limit\(.*String.*\) does not exist", connect=False)
def wrong_argument_type_as_context(spark):
    try:
        wrong_argument_type(spark)
    except Exception:  # noqa: BLE001
        raise ValueError("the sample size is invalid")  # noqa: B904


def run_cases(spark, name, cases):
    """Fail one job for each case, and check everything that shows the failures."""
    broker, runs = Broker(f"{name}.db"), []
    logging.getLogger("embedq.attempts").addHandler(log := BufferingHandler(1000))
    policy = RetryPolicy(max_attempts=RETRIED, base=0)

    @broker.job(
        name="load", spark=lambda: spark, spark_session="shared", retry=policy, retain="1d"
    )
    def load(spark, case: str) -> None:
        runs.append(case)
        cases[case].run(spark)

    with broker:
        queue = broker.queue(load.queue)
        handles = {each: load.enqueue(each) for each in cases}
        broker.join(timeout=600)
        letters = {letter.id: letter for letter in queue.dead.list()}
        for each, handle in handles.items():
            error = handle.status().error
            assert runs.count(each) == cases[each].runs, (each, error)
            assert error == letters[handle.id].attempts[-1].error
            record = [line for line in log.buffer if handle.id in line.getMessage()][-1]
            for text in (error.traceback + error.message, logging.Formatter().format(record)):
                assert re.search(cases[each].cause, text), (each, text)
            has_hint = LATE_INPUT_HINT in error.traceback
            assert has_hint == (each in ("missing_table", "missing_path")), each
        if "metastore_outage" not in cases:
            check_causes(spark, broker, queue, cases, handles)


def check_causes(spark, broker, queue, cases, handles):
    """Check that triage, the dashboard and the report have one cause for each case."""
    causes = {id: cause for cause in triage(spark, queue) for id in cause.ids}
    dashboard = Client(embedq.web.app(broker, token=TOKEN)).page("/dead")
    written = report(spark, queue, tempfile.mkdtemp(dir="."))
    tables = "".join(each.read_text() for each in written.page.parent.rglob("*.csv"))
    # The page describes only the ten most frequent causes.
    page = unescape(written.page.read_text()).partition("Failures by cause")[2]
    described, checked = page.partition("Dead letters by cause")[0], 0
    for each, handle in handles.items():
        cause = causes[handle.id]
        assert (cause.letters, cause.place) == (1, f"failures:{cases[each].place}"), each
        for text in (dashboard, tables):
            assert cause.fingerprint in text, each
            assert cause.place in text, each
        if cause.fingerprint in described:
            assert re.search(cases[each].cause, described), each
            checked += 1
    assert checked == 10
    for each in ("malformed_csv", "failing_udf"):
        assert re.search(cases[each].cause, unescape(dashboard)), each
    selected = causes[handles["missing_column"].id]
    assert redrive(spark, queue, queue, [selected.fingerprint]) == 1


def cases_of(catalog):
    is_hive = catalog == "hive"
    return {name: each for name, each in CASES.items() if (name == "metastore_outage") == is_hive}


def run_server(catalog):
    """Run the cases in classic Spark, and then in a Connect client of this JVM."""
    DATA.mkdir()
    (DATA / "orders.csv").write_text("1\n12x\n3\n4\n5\n6\n7\n8\n")
    jdbc = "org.apache.spark.sql.execution.datasources.v2.jdbc.JDBCTableCatalog"
    settings = {
        "spark.connect.grpc.binding.address": "127.0.0.1",
        "spark.connect.grpc.binding.port": "0",
        "spark.driver.extraJavaOptions": QUICK_JAVA,
        "spark.hadoop.hive.metastore.client.connect.retry.delay": "0s",
        "spark.hadoop.hive.metastore.connect.retries": "1",
        "spark.hadoop.hive.metastore.failure.retries": "0",
        "spark.hadoop.hive.metastore.uris": f"thrift://{os.environ['CLOSED_ADDRESS']}",
        "spark.sql.catalog.shop": jdbc,
        "spark.sql.catalog.shop.url": ABSENT_DATABASE,
        "spark.sql.catalogImplementation": catalog,
        "spark.sql.codegen.wholeStage": "false",
        "spark.sql.shuffle.partitions": "1",
    }
    spark = session("failures", master="local[1]", **settings)
    spark.sparkContext.setLogLevel("OFF")
    run_cases(spark, "classic", cases_of(catalog))
    package = spark._jvm.org.apache.spark.sql.connect.service
    service = getattr(getattr(package, "SparkConnectService$"), "MODULE$")
    service.start(spark.sparkContext._jsc.sc())
    url = f"sc://127.0.0.1:{service.localPort()}"
    processes.run([sys.executable, "-m", __spec__.name, catalog, url], timeout=600, check=True)
    service.stop(spark._jvm.scala.Option.empty(), spark._jvm.scala.Option.empty())


def run_client(catalog, url):
    spark = SparkSession.builder.remote(url).getOrCreate()
    cases = {name: each for name, each in cases_of(catalog).items() if each.has_connect}
    run_cases(spark, "connect", cases)


if __name__ == "__main__":
    if len(sys.argv) > 2:
        run_client(*sys.argv[1:])
    else:
        del os.environ["SPARK_HOME"]  # that of the tests lacks Derby and Hive
        with socket.socket() as closed:  # bound but not listening, so it refuses connections
            closed.bind(("127.0.0.1", 0))
            os.environ["CLOSED_ADDRESS"] = f"127.0.0.1:{closed.getsockname()[1]}"
            run_server(sys.argv[1])
