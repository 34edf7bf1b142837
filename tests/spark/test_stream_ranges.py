"""Where streams start and end, and how ranges are split into tasks. No test needs a JVM."""

import json
from itertools import islice

import pytest

from embedq import InvalidOption
from embedq.broker.host import open_engine
from embedq.clock import to_ms
from embedq.policy import QueuePolicy
from tests.spark import direct
from tests.spark.direct import Query, put_and_ack

pytestmark = [pytest.mark.spark, pytest.mark.broker(file=True), pytest.mark.usefixtures("api")]

FEEDS = ["messages", "history", "dead"]


@pytest.fixture
def engine(path, clock):
    with open_engine(path, clock=clock, maintenance=False) as opened:
        for name in ("orders", "other"):
            opened.group(opened.queue(name, QueuePolicy(retain_ms=1000)))
        yield opened


class Checkpoint:
    """Spark's offset log and commit log, and the rows of each attempt of each batch."""

    def __init__(self, options):
        self.options = options
        self.offsets = []
        self.committed = 0
        self.attempts = {}

    def steps(self, batches):
        """Restart the query, and yield at each point where its driver can die."""
        reader = direct.stream_of(self.options)
        while self.committed < batches:
            number = self.committed
            start = self.offsets[number - 1] if number else None
            if len(self.offsets) == number:
                if hasattr(reader, "prepareForTriggerAvailableNow"):
                    start = start or reader.initialOffset()
                    yield
                    end = reader.latestOffset(start, reader.getDefaultReadLimit())
                else:
                    end = reader.latestOffset()
                self.offsets.append(json.loads(json.dumps(end)))
                yield
                if number:
                    reader.commit(start)
            planned = reader.partitions(start or reader.initialOffset(), self.offsets[number])
            self.attempts.setdefault(number, []).append(direct.seqs(reader, planned))
            yield
            self.committed += 1
            yield


@pytest.mark.parametrize(
    ("start", "group", "skipped"),
    [
        ({"startingOffsets": "latest"}, None, None),
        ({"startingOffsets": "committed"}, "lake", 0),
        ({"startingOffsets": "latest"}, "lake", None),
        ({"startingTimestamp": 2**50}, "lake", None),
        ({"startingTimestamp": 1}, None, 0),
        ({"startingOffsets": "earliest"}, None, 0),
        ({}, "lake", 1),  # an explicit offset
    ],
)
@pytest.mark.broker(file=True, durability="normal")
def test_restart_at_any_point_repeats_the_batch_and_skips_nothing(broker, start, group, skipped):
    for steps in range(1, 6):
        queue = broker.queue(f"orders-{steps}", retain=None if group else "1d")
        put = [queue.put(b"backlog").seq for _ in range(2)]
        options = queue.spark_options(group=group, **start)
        if skipped:
            options["startingOffsets"] = json.dumps({"seq": put[0]})
        checkpoint = Checkpoint(options)
        put += [queue.put(b"x").seq for _ in islice(checkpoint.steps(3), steps)]
        # A start at the head is fixed when Spark logs the first offset.
        first = checkpoint.offsets[0]["seq"] if checkpoint.offsets else put[-1]
        put += [queue.put(b"x").seq for _ in checkpoint.steps(3)]
        assert all(rows == [rows[0]] * len(rows) for rows in checkpoint.attempts.values())
        read = [seq for rows in checkpoint.attempts.values() for seq in rows[0]]
        expected = put[put.index(first) + 1 :] if skipped is None else put[skipped:]
        assert read == [seq for seq in expected if seq <= checkpoint.offsets[-1]["seq"]]
        assert read


def add_rows(engine, include, rows, name="orders"):
    """Add rows to the messages, the history and, if they are included, the dead letters."""
    queue = engine.existing_queue(name)
    engine.put_many(queue, [b"x"] * rows)
    for delivery in engine.claim(engine.group(queue), rows):
        if include == "dead":
            engine.reject(delivery, "no")
        else:
            engine.ack(delivery)


def flat(batches):
    return [seq for batch in batches for seq in batch]


@pytest.mark.parametrize("option", ["endingOffsets", "endingTimestamp"])
@pytest.mark.parametrize("include", FEEDS)
def test_stream_stops_at_its_bound_and_continues_without_it(engine, clock, path, include, option):
    options = {"path": path, "subscribe": "orders", "include": include}
    query, probe = (Query(**options, startingOffsets="earliest") for _ in range(2))
    add_rows(engine, include, 2)
    assert flat(query.run(endingTimestamp=2**50)) == [1, 2]
    add_rows(engine, include, 2)
    probe.run()
    clock.advance(0.1)
    bound = json.dumps(probe.offset) if option == "endingOffsets" else to_ms(clock.time())
    add_rows(engine, include, 2)
    assert flat(query.run(**{option: bound})) == [3, 4]
    add_rows(engine, include, 1)
    assert query.run(**{option: bound}) == []
    assert flat(query.run()) == [5, 6, 7]


def test_group_holds_the_messages_after_the_bound(broker):
    from embedq.spark.datasource.options import parse_read_options
    from embedq.spark.datasource.reader import commit_offset

    queue = broker.queue("orders")
    queue.put_many([b"x"] * 5)
    query = Query(**queue.spark_options(group="lake"))
    for bound, rows in [(3, [1, 2, 3]), (3, []), (1, [])]:
        assert flat(query.run(endingOffsets=json.dumps({"seq": bound}))) == rows
        commit_offset(parse_read_options(query.options), query.offset)
        assert [message.seq for message in queue.peek(9)] == [4, 5]
    assert query.run() == [[4, 5]]


def test_bound_before_the_checkpoint_repeats_no_row(engine, path):
    put_and_ack(engine, 3)
    query = Query(path=path, subscribe="orders", startingOffsets="earliest")
    assert query.run() == [[1, 2, 3]]
    if hasattr(direct.stream_of(query.options), "prepareForTriggerAvailableNow"):
        assert query.run(endingOffsets='{"seq": 1}') == []
    else:
        with pytest.raises(InvalidOption) as caught:
            query.run(endingOffsets='{"seq": 1}')
        assert caught.value.details["argument"] == "endingOffsets"
    assert query.run() == []


@pytest.mark.parametrize("api", [(4, 0)], indirect=True)
@pytest.mark.parametrize("include", FEEDS)
def test_min_partitions_gives_that_many_tasks_with_rows(engine, path, include):
    add_rows(engine, include, 24)
    options = {"path": path, "subscribe": "orders,other", "include": include}
    for tasks in (1, 2, 5, 24, 99):
        reader = direct.batch_of(options | {"minPartitions": tasks})
        rows = list(filter(None, (direct.seqs(reader, [part]) for part in reader.partitions())))
        assert flat(rows) == list(range(1, 25))
        assert min(tasks, 24) <= len(rows) <= 2 * tasks
