"""Streams wait for calls whose arguments a debounced call can replace. No test needs a JVM."""

import json

import pytest

from embedq import Broker
from tests.processes import TIMEOUT_S
from tests.spark import direct

pytestmark = [
    pytest.mark.spark,
    pytest.mark.parametrize("api", [(4, 2)], indirect=True),
    pytest.mark.usefixtures("api"),
]


class Arguments(direct.Query):
    column = "body"

    def read(self):
        return [json.loads(body)["args"][0] for batch in self.run() for body in batch]


@pytest.fixture
def broker(path):
    return Broker(path, durability="normal")


@pytest.mark.parametrize("group", [None, "lake"])
@pytest.mark.parametrize("through_host", [False, True])
def test_stream_reads_the_arguments_that_ran_once(broker, group, through_host):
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
def test_stream_passes_a_call_that_waits_too_long_with_a_warning(broker, caplog, retain, debounce):
    job = broker.job(lambda n: n, name="job", retain=retain)
    with broker:
        job.using(unique_key="doc", debounce=debounce).enqueue(1)
        query = Arguments(**broker.queue("job").spark_options(), startingOffsets="earliest")
        assert query.read() == [1]
    assert "reading 1 calls that wait for more than" in caplog.text
