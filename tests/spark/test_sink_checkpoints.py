"""A released stream to a queue continues, and repeats the batches that a restore has removed."""

import pytest

from embedq import Broker
from embedq.spark import run_query
from tests import released
from tests.spark import attached
from tests.spark.checkpoints import suggested_start

STREAM = """
from embedq import Broker

def writer(spark, broker, body, checkpoint, start="earliest"):
    orders = broker.queue("orders", bytes, retain="1d")
    orders.put(body)
    source = orders.spark_options(startingOffsets=start)
    rows = spark.readStream.format("embedq").options(**source).load().select("body")
    sink = rows.where("length(body) > 0").writeStream.format("embedq")
    sink = sink.options(**broker.queue("copies").spark_options(), checkpointLocation=checkpoint)
    return sink.trigger(availableNow=True)

if __name__ == "__main__":
    from pathlib import Path
    from embedq.spark import register, session

    spark = session()
    register(spark)  # the JVM has discovered the current data source
    with Broker("q.db") as broker:
        checkpoint = str(Path("checkpoint").resolve())
        for body in (b"1", b""):
            writer(spark, broker, body, checkpoint).start().awaitTermination()
"""


@pytest.mark.parametrize("release", released.VERSIONS)
def test_released_stream_continues_and_follows_the_hint(spark, release_envs, release, tmp_path):
    def run(body, checkpoint="checkpoint", *start):
        run_query(program["writer"](spark, broker, body, str(tmp_path / checkpoint), *start).start)
        return sorted(each.body for each in broker.queue("copies").peek(9))

    (tmp_path / "program.py").write_text(STREAM)
    output = {"capture_output": True, "text": True, "timeout": 600}
    done = attached.run(spark, ["program.py"], env=release_envs[release], cwd=tmp_path, **output)
    assert done.returncode == 0, done.stderr[-3000:]
    program = {"__name__": "program"}
    exec(STREAM, program)
    with Broker(tmp_path / "q.db") as broker:
        broker.queue("orders").put(b"2")
        broker.backup(tmp_path / "backup.db")
        assert run(b"lost") == [b"1", b"2", b"lost"]
    with Broker(tmp_path / "backup.db") as broker:
        with pytest.raises(Exception, match="expected batch 2, got batch 3") as caught:
            run(b"3")
        assert run(b"4", "new", suggested_start(caught.value)) == [b"1", b"2", b"3", b"4"]
