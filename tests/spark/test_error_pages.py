"""The pages and the command line show the cause of a real Spark error."""

import pytest

import embedq.web
from embedq import RetryPolicy, gather, step
from tests.cli.conftest import Command
from tests.polling import wait_until
from tests.web.browser import open_page
from tests.web.harness import TOKEN

pytestmark = [pytest.mark.spark, pytest.mark.system, pytest.mark.broker(file=True)]

CAUSES = {
    "udf": "ValueError: card declined",
    "analysis": "[UNRESOLVED_COLUMN.WITH_SUGGESTION]",
    "syntax": "[PARSE_SYNTAX_ERROR]",
    "task": 'java.lang.NumberFormatException: For input string: "x0"',
}


def compute(spark, kind):
    from pyspark.sql import functions

    def charge(_):
        raise ValueError("card declined")

    column = {
        "udf": lambda: functions.udf(charge)("id"),
        "analysis": lambda: "missing",
        "syntax": lambda: spark.sql("selec 1"),
        "task": lambda: functions.expr("reflect('java.lang.Integer','parseInt',concat('x',id))"),
    }[kind]()
    spark.range(1, numPartitions=1).select(column).collect()


@pytest.mark.long
def test_cause_is_shown_for_a_step_a_job_and_its_parent(broker, path, spark):
    @broker.job(name="load", retry=RetryPolicy(1))
    def load(kind: str) -> None:
        step("compute", compute, spark, kind)

    @broker.job(name="report", retry=RetryPolicy(1))
    def report(kind: str) -> None:
        gather("loads", [load.call(kind)])

    parents = {kind: report.enqueue(kind) for kind in CAUSES}
    wait_until(lambda: all(each.status().finished for each in parents.values()))
    children = {each.args[0]: each for each in broker.jobs.list(name="load")}
    with open_page(embedq.web.app(broker, token=TOKEN)) as page:
        for kind, cause in CAUSES.items():
            assert cause in children[kind].error.message
            for job in (children[kind], parents[kind]):
                page.goto(f"job?id={job.id}")
                assert cause in page.locator(".timeline small.error").inner_text()
                assert cause in page.locator(".cause").first.inner_text()
                shown = Command(path).ok("jobs", "show", job.id).splitlines()
                assert cause in next(line for line in shown if line.startswith("failure"))
        for url in ("jobs?name=load", "dead"):
            page.goto(url)
            assert all(cause in page.inner_text("main") for cause in CAUSES.values()), url
