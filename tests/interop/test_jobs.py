"""Jobs and declared queues beside clients of the network protocols."""

import json
from contextlib import closing

import pytest

from embedq import Broker
from tests.interop.adapters import ADAPTERS, QUEUE, TIMEOUT_S
from tests.polling import wait_until
from tests.transports.zbus.clients import Http


def double(number: int) -> int:
    return 2 * number


def zbus(broker, *commands, **headers):
    with closing(Http(broker.listen("zbus://127.0.0.1:0?memory=5"))) as client:
        for command in commands:
            assert client.query(cmd=command, mq="q", **headers).status == 200


@pytest.mark.parametrize("producer", ADAPTERS)
def test_every_protocol_enqueues_a_job(broker, producer):
    broker.job(double, name="double", queue=QUEUE)
    adapter = ADAPTERS[producer]
    with closing(adapter(broker, adapter.url and broker.listen(adapter.url).address)) as client:
        client.put(json.dumps({"job": "double", "args": [21]}).encode())
        wait_until(broker.jobs.list)
    assert broker.get_job(broker.jobs.list()[0].id).result(TIMEOUT_S) == 42


@pytest.mark.parametrize("creator", ["SSPQ", "PHPMQ", "MMQP", "TMQ", "zbus"])
def test_no_protocol_passes_its_defaults_to_a_job_queue(path, creator):
    adapter = ADAPTERS[creator]
    option = {"MMQP": "?create=1", "TMQ": "&create=1"}.get(creator, "")
    with Broker(path) as server:
        address = server.listen(adapter.url + option).address
        with closing(adapter(server, address)) as client:
            client.put(json.dumps({"job": "double", "args": [21]}).encode())
            wait_until(lambda: any(q.name == QUEUE and q.stored for q in server.stats().queues))
    broker = Broker(path)
    broker.job(double, name="double", queue=QUEUE)
    broker.job(double, name="other", queue="fresh")
    with broker:
        info = broker.backend.admin.info
        assert info(QUEUE).policy == info("fresh").policy
        assert broker.get_job(broker.jobs.list()[0].id).result(TIMEOUT_S) == 42


@pytest.mark.parametrize("channel", [{}, {"channel": "c"}], ids=str)
def test_job_queue_created_by_a_client_loses_no_call(path, channel):
    with Broker(path) as server:
        zbus(server, "create", **channel)
    broker = Broker(path, durability="normal")
    job = broker.job(double, queue="q")
    handles = [job.enqueue(n) for n in range(20)]
    with broker:
        assert [each.result(TIMEOUT_S) for each in handles] == list(range(0, 40, 2))


@pytest.mark.parametrize("options", [{}, {"retain": "1h"}, {"max_length": 50}], ids=str)
@pytest.mark.parametrize("role", ["host", "client"])
def test_declaration_replaces_the_protocol_defaults_permanently(path, role, options):
    with Broker(path) as host, Broker(path, role="client") as client:
        zbus(host, "create")
        assert host.stats().queue("q").max_length == 5
        (host if role == "host" else client).queue("q", **options)
        zbus(host, "remove", "create")
        policy = host.backend.admin.info("q").policy
        assert (policy.max_length, policy.when_full) == (options.get("max_length"), "block")


@pytest.mark.parametrize("headers", [{}, {"mqType": "memory"}], ids=str)
def test_zbus_queue_has_the_settings_of_any_other(broker, headers):
    with closing(Http(broker.listen("zbus://127.0.0.1:0"))) as client:
        assert client.query(cmd="create", mq="q", **headers).status == 200
    broker.queue("fresh")
    info = broker.backend.admin.info
    assert info("q").policy.changed(protocol_defaults=False) == info("fresh").policy


def test_zbus_client_that_creates_a_removed_queue_keeps_the_bound_of_the_application(broker):
    broker.queue("q", max_length=7, when_full="drop_oldest")
    with closing(Http(broker.listen("zbus://127.0.0.1:0"))) as client:
        for command in ("create", "remove", "create"):
            assert client.query(cmd=command, mq="q").status == 200
    assert broker.stats().queue("q").max_length == 7


@pytest.mark.parametrize(("option", "expected"), [("", None), ("?memory=1000", 1000)])
def test_listener_removes_the_default_bound_of_an_earlier_release(broker, option, expected):
    bound = {"max_length": 1000, "when_full": "drop_oldest"}
    broker.backend.declare("old", {**bound, "protocol_defaults": True})
    broker.backend.declare("chosen", {**bound, "max_length": 7, "protocol_defaults": True})
    broker.queue("own", **bound)
    broker.listen(f"zbus://127.0.0.1:0{option}")
    lengths = [broker.stats().queue(name).max_length for name in ("old", "chosen", "own")]
    assert lengths == [expected, 7, 1000]


@pytest.mark.parametrize("producer", ADAPTERS)
def test_message_of_every_protocol_has_the_attempts_of_its_queue(broker, producer):
    queue, adapter = broker.queue(QUEUE), ADAPTERS[producer]
    with closing(adapter(broker, adapter.url and broker.listen(adapter.url).address)) as client:
        client.put(b"order")
        for _ in range(5):
            queue.get(timeout=TIMEOUT_S).nack(delay=0)
    assert queue.stats().dead == 1
