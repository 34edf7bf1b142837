"""Host failover, duplicate task attempts and wrong keys, without a JVM."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from embedq import Broker
from embedq.errors import EmbedqError, KeyRefused
from tests.app.harness import Hosts
from tests.spark.direct import bodies, seqs, stream_of, writer_of

pytestmark = pytest.mark.spark  # PySpark is needed, but no JVM


def test_stream_continues_after_host_failover(tmp_path):
    from pyspark.sql.streaming.datasource import ReadMaxRows

    with ExitStack() as stack:
        hosts = Hosts(tmp_path / "app.db", stack)
        first = hosts.start()
        with Broker(hosts.path, role="client") as broker:
            broker.queue("orders", bytes).put_many([b"x"] * 30)
            options = {"endpoint": str(hosts.path), "subscribe": "orders", "group": "lake"}
            reader = stream_of({**options, "minPartitions": "2"})
            offset = reader.initialOffset()
            middle = reader.latestOffset(offset, ReadMaxRows(10))
            planned = reader.partitions(offset, middle)
            hosts.end(first)
            hosts.start()
            assert seqs(reader, planned) == list(range(1, 11))
            reader.commit(middle)
            end = reader.latestOffset(middle, reader.getDefaultReadLimit())
            assert seqs(reader, reader.partitions(middle, end)) == list(range(11, 31))
            assert broker.queue("orders").group("lake").stats().waiting == 20


def test_only_the_committed_attempt_of_a_task_is_published(tmp_path):
    with Broker(tmp_path / "q.db") as broker:
        queue = broker.queue("orders", bytes)
        queue.put(b"before")
        options = {"endpoint": str(tmp_path / "q.db"), "queue": "orders", "sinkId": "s"}
        first = writer_of({**options, "batchId": "0"})
        slow = first.write(bodies(b"a", b"b"))
        quick = first.write(bodies(b"a", b"b"))  # a speculative attempt
        other = first.write(bodies(b"c"))
        first.commit([quick, other])
        assert [message.body for message in queue.peek(9)] == [b"before", b"a", b"b", b"c"]
        with pytest.raises(EmbedqError, match="batch 0"):
            first.commit([slow])
        assert slow != quick
        first.write(bodies(b"a", b"b"))  # an attempt that finishes after the commit
        second = writer_of({**options, "batchId": "1"})
        second.commit([second.write(bodies(b"d")), None])
        assert [message.body for message in queue.peek(9)][4:] == [b"d"]
        assert broker.backend.store.staged() == []


def test_wrong_key_is_refused_for_reading_and_writing(tmp_path):
    from embedq.ipc import keys
    from tests.ipc.tcp import free_port, make_keys

    folder = make_keys(tmp_path / "keys", "executors")
    keys.new_pair(folder, "unauthorized")
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    with Broker(tmp_path / "q.db", endpoint=endpoint, keys=folder, role="host") as broker:
        broker.queue("orders", bytes).put(b"x")
        options = {"endpoint": endpoint, "keys": str(folder / "unauthorized.secret")}
        with pytest.raises(KeyRefused):
            stream_of({**options, "subscribe": "orders"}).initialOffset()
        with pytest.raises(KeyRefused):
            writer_of({**options, "queue": "orders"}).write(bodies(b"y"))
        right = {**options, "keys": str(folder / "executors.secret")}
        writer = writer_of({**right, "queue": "orders"})
        writer.commit([writer.write(bodies(b"z"))])
        assert [message.body for message in broker.queue("orders").peek(9)] == [b"x", b"z"]
