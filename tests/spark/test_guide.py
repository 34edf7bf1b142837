"""The examples of docs/spark.md."""

from tests.docs.markdown import ROOT, blocks

GUIDE = (ROOT / "docs/spark.md").read_text("utf-8")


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
