"""The examples of docs/spark.md, and the errors that refer to that guide."""

from contextlib import contextmanager

import pytest

import embedq.spark as eq
from embedq import Broker, InvalidOption
from embedq.testing import Sandbox, temporary_databases
from tests.docs.markdown import ROOT, anchors, blocks
from tests.processes import TIMEOUT_S
from tests.spark import direct

GUIDE = (ROOT / "docs/spark.md").read_text("utf-8")


def run_example(heading, **variables):
    """Execute the first code block after a heading, and return its variables."""
    variables["__name__"] = __name__
    exec(next(blocks(GUIDE.partition(f"# {heading}\n")[2])).text, variables)
    return variables


@contextmanager
def refers_to(anchor):
    """Expect an InvalidOption whose hint names a section of the guide."""
    with pytest.raises(InvalidOption) as caught:
        yield
    assert caught.value.hint.endswith(f"docs/spark.md#{anchor}")
    assert anchor in anchors(GUIDE)


def stream_of(spark):
    return spark.readStream.format("rate").load()


def test_first_example_copies_an_order_that_is_put_as_the_query_starts(
    spark, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    # The JVM resolves a relative path against the directory in which it has started.
    example = next(blocks(GUIDE)).text.replace('"checkpoints/', f'"{tmp_path}/checkpoints/')
    variables = {"__name__": __name__}
    exec(example, variables)
    order, query = variables["Order"], variables["query"]
    try:
        variables["orders"].put(order(3, 900))
        query.processAllAvailable()
        copied = [delivery.body for delivery in variables["large"].get_many(10)]
    finally:
        query.stop()
        variables["broker"].stop()
    assert copied == [order(2, 250), order(3, 900)]


def test_recipe_enqueues_one_job_per_row(spark, path):
    rows = "(1, DATE '2026-01-01', 40), (2, DATE '2026-01-02', 250)"
    unpaid = spark.sql(f"SELECT * FROM VALUES {rows} AS unpaid(number, due, total)")
    broker, printed = Broker(path), []
    run_example(
        "One job per row", broker=broker, unpaid=unpaid, write=eq.write, print=printed.append
    )
    with broker:
        broker.join(timeout=TIMEOUT_S)
    assert sorted(printed) == ["Order 1 was due on 01 January", "Order 2 was due on 02 January"]


def test_writing_to_a_job_refers_to_the_recipe(spark, path, tmp_path):
    broker = Broker(path)

    @broker.job
    def remind(id: int) -> None: ...

    for job in (remind, broker.jobs.named("remind")):
        with refers_to("one-job-per-row"):
            eq.write(spark.range(1), job)
        with refers_to("one-job-per-row"):
            eq.write_stream(stream_of(spark), job, checkpoint=tmp_path / "checkpoint")


def test_sandbox_errors_refer_to_temporary_databases(spark, path, tmp_path):
    queue = Broker(path).queue("numbers")
    with Sandbox():
        with refers_to("testing"):
            eq.write(spark.range(1), queue)
        with refers_to("testing"):
            eq.write_stream(stream_of(spark), queue, checkpoint=tmp_path / "checkpoint")
        rows = eq.read(spark, queue, schema="id long")
        assert rows.columns == ["id"]
        with pytest.raises(Exception, match=r"hint: .*embedq_tmp_databases"):
            rows.collect()
        with refers_to("testing"):
            direct.read(queue.spark_options(path=None))
        with temporary_databases():
            eq.write(spark.range(7, 8, 1, 1), queue)
            assert eq.read(spark, queue, schema="id long").collect() == [(7,)]
