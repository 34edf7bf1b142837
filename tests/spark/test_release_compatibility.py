"""Checkpoints, archives and replay progress written by each release remain usable."""

import json
import sys
from unittest.mock import ANY

import pytest

from embedq import Broker
from tests import processes, released

RELEASED = """
import json, sys
from embedq import Broker
from embedq.spark import session
from embedq.spark.pipelines import archive, replay

spark = session(**json.loads(sys.argv[1]))
with Broker("q.db") as broker:
    orders = broker.queue("orders", bytes, retain="1d")
    orders.put_many([b"1", b"2"])
    orders.get(60).ack()
    archive(spark, orders.spark_options(), "archive")
    archive(spark, orders.spark_options(include="messages", group="lake"), "archive")
    replay(spark, "archive", broker.queue("copies").spark_options())
spark.stop()
"""


@pytest.mark.timeout(900)
@pytest.mark.parametrize("release", released.COMMITS)
def test_released_archive_resumes_and_replays(  # noqa: PLR0917
    spark, spark_settings, spark_java, spark_python, release_envs, release, tmp_path
):
    from pyarrow import parquet

    from embedq.spark.pipelines import archive, replay, report

    done = processes.run(
        [sys.executable, "-c", RELEASED, json.dumps(spark_settings)],
        env={**release_envs[release], "JAVA_HOME": spark_java, "PYSPARK_PYTHON": spark_python},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    folder = tmp_path / "archive"
    offset = (folder / "_checkpoint/messages/offsets/0").read_text().splitlines()[-1]
    assert json.loads(offset) == {"v": 1, "seq": 2, **({"db": ANY} if release > "0.1.0" else {})}
    with Broker(tmp_path / "q.db") as broker:
        orders, copies = broker.queue("orders", bytes), broker.queue("copies")
        orders.put(b"3")
        orders.get(60).ack()
        assert archive(spark, orders.spark_options(), folder).rows == 1
        assert (
            archive(spark, orders.spark_options(include="messages", group="lake"), folder).rows
            == 1
        )
        replay(spark, folder, copies.spark_options())
        assert [message.body for message in copies.peek(9)] == [b"1", b"2", b"3"]
    files = (folder / "history").rglob("*.parquet")
    assert len({tuple(parquet.read_schema(file).names) for file in files}) == 1
    with Broker(tmp_path / "q.db") as broker:
        orders = broker.queue("orders", bytes)
        orders.get(60).ack()
        assert archive(spark, orders.spark_options(jobColumns=True), folder).rows == 1
    newest = max((folder / "history").rglob("*.parquet"))
    assert "lateness_s" in parquet.read_schema(newest).names
    assert report(spark, folder, tmp_path / "report").deliveries == 3
