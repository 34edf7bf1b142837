"""Checkpoints, archives and replay progress written by each release remain usable."""

import json
import shutil
from pathlib import Path
from unittest.mock import ANY

import pytest

from embedq import Broker
from tests.compat.stores import stores_since
from tests.released import before, since
from tests.spark import attached
from tests.spark.archives import committed, timestamp_types

#: The release that added each key to the offsets in a checkpoint.
OFFSET_KEYS = {"db": "0.2.0", "epoch": "0.5.0"}
RELEASED = """
import sys
from embedq import Broker
from embedq.spark import register, session
from embedq.spark.pipelines import archive, replay

spark = session()
register(spark)  # the JVM has discovered the current data source
with Broker(sys.argv[1]) as broker:
    orders = broker.queue("orders", bytes, retain="1d")
    orders.put_many([b"1", b"2"])
    orders.get(60).ack()
    archive(spark, orders.spark_options(), "archive")
    archive(spark, orders.spark_options(include="messages", group="lake"), "archive")
    replay(spark, "archive", broker.queue("copies").spark_options())
task = spark.sparkContext.parallelize(["embedq"], 1)
print(*task.map(lambda name: __import__(name).__file__).collect())
"""


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("release", "store", "runs_report"),
    [
        *(pytest.param(*each.values, True, marks=each.marks) for each in stores_since("0.1.0")),
        ("0.2.0", "sqlite", False),  # for runs that have no time for a report
    ],
)
def test_released_archive_resumes_and_replays(
    request, spark, release_envs, *, release, store, runs_report, tmp_path
):
    from pyarrow import parquet

    from embedq.spark.pipelines import archive, committed_files, compact, replay, report
    from embedq.spark.pipelines.periods import Period
    from embedq.spark.pipelines.reports.loading import load_archive
    from embedq.spark.pipelines.storage import open_archive

    location = (
        request.getfixturevalue("postgres_url") if store == "postgres" else tmp_path / "q.db"
    )
    (tmp_path / "program.py").write_text(RELEASED)
    done = attached.run(
        spark,
        ["program.py", str(location)],
        env=release_envs[release],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    imported_by_workers = Path(done.stdout.strip())
    assert release_envs[release]["PYTHONPATH"].startswith(f"{imported_by_workers.parents[1]}:")
    folder = tmp_path / "archive"
    offset = (folder / "_checkpoint/messages/offsets/0").read_text().splitlines()[-1]
    added = {key: ANY for key, first in OFFSET_KEYS.items() if release in since(first)}
    assert json.loads(offset) == {"v": 1, "seq": 2, **added}
    with Broker(location) as broker:
        orders, copies = broker.queue("orders", bytes), broker.queue("copies")
        orders.put(b"3")
        orders.get(60).ack()
        assert archive(spark, orders.spark_options(), folder).rows == 1
        assert (
            archive(spark, orders.spark_options(include="messages", group="lake"), folder).rows
            == 1
        )
        replay(spark, folder, copies.spark_options())
        resumed = (folder / "_checkpoint/messages/offsets/1").read_text().splitlines()[-1]
        assert json.loads(resumed)["queues"] == ["orders"]
        assert [message.body for message in copies.peek(9)] == [b"1", b"2", b"3"]
    files = (folder / "history").rglob("*.parquet")
    assert len({tuple(parquet.read_schema(file).names) for file in files}) == 1
    with Broker(location) as broker:
        orders = broker.queue("orders", bytes)
        orders.get(60).ack()
        assert archive(spark, orders.spark_options(jobColumns=True), folder).rows == 1
    newest = max((folder / "history").rglob("*.parquet"))
    assert "lateness_s" in parquet.read_schema(newest).names
    mixed = load_archive(open_archive(spark, folder), Period()).deliveries.collect()
    assert len(mixed) == 3
    if runs_report:
        assert report(spark, folder, tmp_path / "report").deliveries == 3
    # A single batch is rewritten only if its manifest has no period, as before 0.5.0.
    assert compact(spark, folder) == ((2, 1, 2) if release in since("0.5.0") else (3, 2, 4))
    shutil.rmtree(folder / "_checkpoint")
    with Broker(location) as broker:
        assert archive(spark, broker.queue("orders", bytes), folder).rows == 0
    assert committed(folder, "messages", "body") == [b"1", b"2", b"3"]
    assert compact(spark, folder) == (2, 1, 3)
    merged = committed_files(folder)[0]
    assert "lateness_s" in parquet.read_schema(merged).names
    assert len(committed(folder, "history", "id")) == 3
    if runs_report:
        assert report(spark, folder, tmp_path / "compacted").deliveries == 3
    check_expiry(spark, location, folder, release)


def check_expiry(spark, location, folder, release):
    """The archive continues after all its rows expire, and keeps its timestamp type."""
    from embedq.spark.pipelines import archive, compact

    types = {"INT96" if release in ("0.5.0", *before("0.5.0")) else "INT64"}
    assert timestamp_types(folder) == types
    compact(spark, folder, keep="1ms")
    with Broker(location) as broker:
        orders = broker.queue("orders", bytes)
        orders.put(b"4")
        assert archive(spark, orders, folder, include="messages").rows > 0
    assert committed(folder, "history", "id") == []
    assert b"4" in committed(folder, "messages", "body")
    assert timestamp_types(folder) == types
