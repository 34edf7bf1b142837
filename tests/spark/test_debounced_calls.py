"""Streams wait for calls whose arguments a debounced call can replace."""

import json
import re
from functools import partial

import pytest

from embedq import Broker
from embedq.clock import VirtualClock
from tests.processes import TIMEOUT_S
from tests.spark import direct

pytestmark = pytest.mark.spark
WARNING = "reading 1 calls whose arguments a debounced call can still replace"


class Arguments(direct.Query):
    column = "body"

    def read(self):
        return [json.loads(body)["args"][0] for batch in self.run() for body in batch]


@pytest.fixture
def broker(path):
    return Broker(path, durability="normal")


@pytest.mark.parametrize("api", [(4, 2)], indirect=True)
@pytest.mark.parametrize("group", [None, "lake"])
@pytest.mark.parametrize("through_host", [False, True])
def test_stream_reads_the_arguments_that_ran_once(api, broker, group, through_host):
    job = broker.job(lambda n: n, name="job", **({} if group else {"retain": "7d"}))
    with broker:
        options = broker.queue("job").spark_options() | ({"group": group} if group else {})
        if through_host:
            options.pop("path", None)
        query = Arguments(**options, startingOffsets="earliest")
        assert query.read() == []
        job.enqueue(0).result(TIMEOUT_S)
        first = job.using(unique_key="doc", debounce="50m").enqueue(1)
        job.enqueue(3).result(TIMEOUT_S)
        assert (query.read(), query.run()) == ([0], [])
        assert job.using(unique_key="doc", debounce=0).enqueue(2).id == first.id
        first.result(TIMEOUT_S)
        assert query.read() == [2, 3]


@pytest.mark.parametrize(("retain", "debounce"), [("7d", "2h"), ("1h", "10m")])
def test_stream_that_cannot_wait_for_a_call_logs_a_warning(api, broker, caplog, retain, debounce):
    job = broker.job(lambda n: n, name="job", retain=retain)
    with broker:
        job.using(unique_key="doc", debounce=debounce).enqueue(1)
        query = Arguments(**broker.queue("job").spark_options(), startingOffsets="earliest")
        assert query.read() == [1]
    assert WARNING in caplog.text


@pytest.mark.parametrize("api", [(4, 0)], indirect=True)
def test_stream_on_an_earlier_spark_never_waits(api, broker, caplog):
    test_stream_that_cannot_wait_for_a_call_logs_a_warning(api, broker, caplog, "7d", "10m")


@pytest.mark.parametrize("store", ["sqlite", pytest.param("postgres", marks=pytest.mark.system)])
def test_host_warns_if_it_replaces_a_call_that_no_stream_waited_for(request, path, caplog, store):
    clock = VirtualClock()
    broker = Broker(
        path if store == "sqlite" else request.getfixturevalue("postgres_url"), clock=clock
    )
    job = broker.job(lambda n: n, name="job", retain="7d")
    with broker:
        first = job.using(unique_key="old", delay="10m").enqueue(1)
        clock.advance(1)
        for key in ("new", "new", "old"):
            job.using(unique_key=key, debounce="10m").enqueue(2)
    assert re.findall(r"replaced the arguments of the call (\w+)", caplog.text) == [first.id]


@pytest.mark.parametrize("api", [(4, 2)], indirect=True)
def test_archive_warns_if_it_stops_before_a_call(api, spark, broker, tmp_path, caplog):
    from embedq.spark.pipelines import archive

    job = broker.job(lambda n: n, name="job", retain="7d")
    with broker:
        run = partial(archive, spark, broker.queue("job"), tmp_path / "out", include="messages")
        job.enqueue(0).result(TIMEOUT_S)
        job.using(unique_key="doc", debounce="50m").enqueue(1)
        assert (run().rows, run().rows) == (1, 0)
        assert caplog.text.count("stops at offset 1, before a call") == 2
        caplog.clear()
        job.using(unique_key="doc", debounce=0).enqueue(2).result(TIMEOUT_S)
        assert run().rows == 1
    assert "stops at offset" not in caplog.text
