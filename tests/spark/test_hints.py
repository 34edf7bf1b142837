"""Following the hint of an error makes the call succeed, with all rows.

Hints about checkpoints and sinkId are followed in test_offsets, test_pipelines and test_writer.
"""

import re
from datetime import UTC, datetime, timedelta

import pytest

import embedq.spark as eq
from embedq import Broker
from tests.spark import direct
from tests.spark.body_types import Line, Tree
from tests.spark.direct import Query

pytestmark = pytest.mark.spark


@pytest.fixture
def broker(path):
    with Broker(path) as running:
        running.queue("orders").put(Line("a", None))
        yield running


def suggests(action):
    return pytest.raises(Exception, match=f"hint: .*{re.escape(action)}")


@pytest.mark.parametrize(
    ("wrong", "hint", "fix"),
    [
        ({"path": None, "endpoint": None}, "`path`", {"path": "q"}),
        ({"startingOffsets": {"seq": 10**9}}, "failOnDataLoss=false", {"failOnDataLoss": False}),
        ({"path": None, "endpoint": None}, "set `endpoint`", {"endpoint": "q"}),
        ({"path": "missing.db"}, "omit it", {"path": None}),
        ({"group": "lake", "endpoint": None}, "also set `endpoint`", {"endpoint": "q"}),
        ({"subscribe": None}, "set `subscribe`", {"subscribe": "orders"}),
        (
            {"subscribe": "orders,later"},
            "subscribePattern",
            {"subscribe": None, "subscribePattern": "orders|later"},
        ),
        ({"minPartition": 2}, "minPartitions", {"minPartition": None, "minPartitions": 2}),
        ({"include": "all"}, "`include`", {"include": "messages"}),
    ],
)
def test_read_options(broker, path, wrong, hint, fix):
    options = broker.queue("orders").spark_options
    with suggests(hint):
        direct.read(options(**wrong))
    fix = {name: path if value == "q" else value for name, value in fix.items()}
    assert direct.read(options(**wrong | fix)) == [{"seq": 1}]


@pytest.mark.parametrize(
    ("hint", "settings", "fix"),
    [("`group`", {}, {"group": "lake"}), ("retain=", {"retain": "1d"}, {})],
)
def test_stream_of_an_unretained_queue(broker, hint, settings, fix):
    query = Query(**broker.queue("orders").spark_options(startingOffsets="earliest"))
    with suggests(hint):
        query.run()
    queue = broker.queue("orders", **settings)
    assert query.run(**fix) == [[1]]
    queue.put(b"x")
    for _ in range(2):
        queue.get(60).ack()
    assert query.run(**fix) == [[2]]


def test_history_of_a_job(broker):
    def declare(**options):
        return broker.job(report_sales, name="sales", **options)

    declare()
    query = Query(**broker.queue("sales").spark_options(include="history"))
    with suggests("retain= on the queue or the job"):
        query.run()
    call = declare(retain="7d").enqueue()
    call.result(60)
    assert query.run(startingOffsets="earliest") == [[broker.backend.ids.decode(call.id)]]


def report_sales():
    pass


def test_empty_database_file(tmp_path):
    path = tmp_path / "empty.db"
    path.touch(0o600)
    with suggests("put a message into it"):
        direct.read({"path": path, "subscribe": "orders"})
    with Broker(path) as broker:
        broker.queue("orders").put(1)
    assert direct.read({"path": path, "subscribe": "orders"}) == [{"seq": 1}]


def test_unusable_group_and_checkpoint(broker):
    queue = broker.queue("orders")
    queue.get(60).release()
    query = Query(**queue.spark_options(group="default"))
    with suggests("another name"):
        query.run()
    query.offset = {"v": 2, "seq": 0}
    with suggests("new checkpointLocation"):
        query.run(group="lake")
    assert Query(**query.options).run(group="lake") == [[1]]


def publish(broker, batch, *bodies, **options):
    given = broker.queue("target").spark_options(sinkId="etl", **options)
    writer = direct.writer_of(given, streaming=True)
    writer.commit([writer.write(direct.bodies(*bodies))], batch)


@pytest.mark.parametrize("options", [{}, {"group": "lake"}], ids=["retain", "group"])
@pytest.mark.parametrize("fault", ["lost-batch", "database", "format", "sink-id"])
def test_new_checkpoint_skips_no_rows(api, broker, fault, options):
    queue = broker.queue("orders", retain="1d")
    query = Query(**queue.spark_options(**options))
    query.run()
    queue.put(b"x")
    query.run()
    query.run()  # advances the group

    def fail():
        if fault == "lost-batch":
            publish(broker, 1, failOnDataLoss=True)
        elif fault == "sink-id":
            publish(broker, 0, b"x")
            publish(broker, 0, b"x", b"y")
        else:
            query.offset |= {"db": "another"} if fault == "database" else {"v": 2}
            query.run()

    with suggests("new checkpoint") as raised:
        fail()
    advice = dict(re.findall(r"(startingOffsets)=(\w+)", raised.value.hint))
    assert Query(**query.options).run(**advice) == [[1, 2]]


@pytest.mark.parametrize(
    ("wrong", "hint", "fix"),
    [
        ({"sinkId": "s"}, "set batchId", {"batchId": 0}),
        ({"batchId": 0}, "omit both", {"batchId": None}),
        ({"putTimeot": 1}, "puttimeout", {"putTimeot": None, "puttimeout": 1}),
    ],
)
def test_write_options(broker, wrong, hint, fix):
    queue = broker.queue("target")
    with suggests(hint):
        direct.writer_of(queue.spark_options(**wrong))
    writer = direct.writer_of(queue.spark_options(**wrong | fix))
    writer.commit([writer.write(direct.bodies(b"x"))])
    assert queue.stats().stored == 1


def test_columns(spark, broker):
    target = broker.queue("target", Line)

    def save(columns, mode="append"):
        writer = spark.sql(f"SELECT {columns}").write.format("embedq").mode(mode)
        writer.options(**target.spark_options()).save()

    with suggests("mode('append')"):
        save("'' body", "overwrite")
    with suggests("coalesce(body, '')"):
        save("binary(NULL) body")
    with suggests("application/json"):
        save("'' body, 'json' kind")
    save("coalesce(binary(NULL), '') body, 'application/json' kind")
    with suggests("embedq.spark.write()"):
        save("1 sku, '' note")
    with suggests("cast"):
        eq.write(spark.sql("SELECT 1 sku, '' note"), target)
    eq.write(spark.sql("SELECT string(1) sku, '' note"), target)
    assert target.stats().stored == 2


def test_schemas(spark, broker):
    with suggests("broker.queue(name, type)"):
        eq.read(spark, "orders")
    assert eq.read(spark, broker.queue("orders", Line)).head().sku == "a"
    for type in (None, str, Tree):
        queue = broker.queue("orders", type)
        with suggests("pass schema="):
            eq.read(spark, queue)
        assert eq.read(spark, queue, schema="sku string").head().sku == "a"
    reader = spark.read.format("embedq").options(**queue.spark_options())
    with suggests("subset of the source columns"):
        reader.schema("seq long, sku string").load().head()
    assert reader.schema("seq long").load().head().seq == 1


@pytest.mark.long
def test_pipelines(spark, broker, tmp_path):
    from embedq.spark.pipelines import archive, replay, report

    queue, folder = broker.queue("orders"), tmp_path / "archive"
    source, target = queue.spark_options(), broker.queue("target").spark_options()
    queue.get(60).reject("no")
    for hint, wrong in [
        ("dead=True", {}),
        ("replay dead letters", {"outcomes": ["dead"]}),
        ("dead=True", {"outcomes": ["dead"], "dead": True}),
        ("timedelta(hours=1)", {"since": datetime.now(UTC).replace(tzinfo=None)}),
    ]:
        with suggests(hint):
            replay(spark, source, target, **wrong)
    with suggests("same_queue=True"):
        replay(spark, source, source, dead=True)
    assert (
        replay(spark, source, source, dead=True, since=timedelta(hours=1), same_queue=True).put
        == 1
    )
    with suggests("archive()"):
        replay(spark, folder, target)
    with suggests("retain="):
        archive(spark, source | {"subscribe": "orders,target"}, folder)
    broker.queue("orders", retain="1d").get(60).ack()
    assert archive(spark, source, folder).rows == 1
    other = broker.queue("target").spark_options(include="dead")
    archive(spark, source | {"include": "dead"}, folder)
    with suggests("separate folder"):
        archive(spark, other, folder)
    assert archive(spark, other, tmp_path / "other").rows == 0
    with suggests("spark_options() of the target queue"):
        replay(spark, source, {"queue": "target"})
    with suggests('include="messages"'):
        replay(spark, folder, target)
    archive(spark, source | {"include": "messages"}, folder)
    assert replay(spark, folder, target).put == 1
    with suggests("startingTimestamp"):
        report(spark, source | {"startingOffsets": "latest"}, tmp_path / "report")
    later = source | {"startingTimestamp": str(2**50)}
    assert report(spark, later, tmp_path / "report").deliveries == 0
