"""Queue and channel settings survive a restart."""

from __future__ import annotations

from contextlib import closing
from typing import Any

import pytest

from embedq import Broker
from embedq.errors import StoreBusy
from embedq.net import TokenFile
from embedq.platform.permissions import restrict
from embedq_transports.metadata_log import MetadataLog
from embedq_transports.zbus.metadata import METADATA_QUEUE
from tests.polling import wait_until
from tests.transports.zbus.clients import Ws
from tests.transports.zbus.conftest import URL
from tests.transports.zbus.signatures import response_status, signed


def restarted(path, *commands):
    """Start a broker, run the commands, stop it, and return the responses."""
    with Broker(path, durability="normal") as broker, closing(Ws(broker.listen(URL))) as client:
        return [client.invoke(each.pop("body", None), **each) for each in commands]


def create(**headers: Any) -> dict[str, Any]:
    return {"cmd": "create", "mq": "q", **headers}


def query(**headers: Any) -> dict[str, Any]:
    return {"cmd": "query", "mq": "q", **headers}


def entries(broker) -> int:
    return len(broker.queue(METADATA_QUEUE).peek(100))


def test_type_mask_filter_and_creator_are_restored(path):
    created = create(mqType="db", mqMask=5, channel="c", channelMask=6, filter="a.*")
    *_, before = restarted(path, created, {"cmd": "pub", "mq": "q"}, query())
    (after,) = restarted(path, query())
    assert after["body"] == before["body"] | {"lastPubTime": None}
    found = after["body"]
    assert (found["type"], found["mask"]) == ("db", 5)
    (channel,) = found["channels"]
    assert (channel["mask"], channel["filter"]) == (6, "a.*")


def test_memory_type_is_restored(path):
    restarted(path, create())
    (found,) = restarted(path, query())
    assert found["body"]["type"] == "memory"


@pytest.mark.slow
def test_removed_queue_stays_removed_until_recreated(path):
    pub = {"cmd": "pub", "mq": "q", "body": "x"}
    restarted(path, create(channel="c", filter="a"), pub, {"cmd": "remove", "mq": "q"})
    gone, everything = restarted(path, query(), {"cmd": "query"})
    assert (gone["status"], everything["body"]) == (404, [])
    restarted(path, create(mqType="disk", channel="c"))
    (found,) = restarted(path, query())
    assert (found["body"]["type"], found["body"]["channels"][0]["filter"]) == ("disk", None)


def test_removed_queue_returns_when_the_application_consumes_from_it(path):
    pub = {"cmd": "pub", "mq": "q", "body": "x"}
    restarted(path, create(channel="c"), {"cmd": "remove", "mq": "q"})
    assert [each["status"] for each in restarted(path, pub)] == [404]
    broker = Broker(path, durability="normal")
    broker.job(print, name="job", queue="q")
    with broker:
        assert broker.queue("q").stats().groups
    stored, everything = restarted(path, pub, {"cmd": "query"})
    assert (stored["status"], [each["name"] for each in everything["body"]]) == (200, ["q"])


def test_queue_removed_with_subscribers_stays_removed(path):
    with Broker(path, durability="normal") as broker:
        listener = broker.listen(URL)
        with closing(Ws(listener)) as admin, closing(Ws(listener)) as client:
            admin.invoke(**create(channel="c"))
            client.invoke(cmd="sub", mq="q", channel="c")
            admin.invoke(cmd="remove", mq="q")
            assert client.next()["status"] == 404
    (found,) = restarted(path, query())
    assert found["status"] == 404


@pytest.mark.slow
def test_recreated_channel_has_default_settings(path):
    restarted(path, create(channel="c", channelMask=2, filter="a"))
    restarted(path, {"cmd": "remove", "mq": "q", "channel": "c"})
    restarted(path, create(channel="c"))
    (found,) = restarted(path, query(channel="c"))
    assert (found["body"]["mask"], found["body"]["filter"]) == (0, None)


def test_obsolete_entries_are_deleted(broker, listener, ws):
    client = ws()
    for mask in range(9):
        client.invoke(**create(mqMask=mask, channel="c", channelMask=mask + 1))
    wait_until(lambda: entries(broker) == 2)
    client.invoke(cmd="remove", mq="q", channel="c")
    wait_until(lambda: entries(broker) == 1)
    client.invoke(**create(channel="c", channelMask=1))
    client.invoke(cmd="remove", mq="q")
    wait_until(lambda: entries(broker) == 1)


def test_unchanged_settings_are_not_rewritten(broker, ws):
    clients = [ws() for _ in range(5)]
    for client in clients:
        client.invoke(**create(channel="c", mqMask=4))
        client.invoke(cmd="remove", mq="q", channel="nothing")
    assert broker.queue(METADATA_QUEUE).stats().put == 1


def test_metadata_queue_is_hidden_from_clients(broker, ws):
    client = ws()
    client.invoke(**create())
    for command in ("create", "remove"):
        assert client.invoke(cmd=command, mq=METADATA_QUEUE, channel="c")["status"] == 403
    for command in ("pub", "sub", "take", "query"):
        assert client.invoke("x", cmd=command, mq=METADATA_QUEUE, channel="c")["status"] == 404
    assert [each["name"] for each in client.invoke(cmd="query")["body"]] == ["q"]
    assert entries(broker) == 1


def test_forbidden_removal_changes_nothing(broker, tmp_path, open_clients):
    tokens = tmp_path / "tokens"
    tokens.touch()
    restrict(tokens)
    tokens.write_text("admin one\nreader[consume] two\n")
    listener = broker.listen(URL, auth=TokenFile(tokens))
    client = Ws(listener)
    open_clients.append(client)
    assert response_status(
        client, signed({"headers": create(channel="c", channelMask=2)}, "admin", "one")
    )
    remove = {"headers": {"cmd": "remove", "mq": "q", "channel": "c"}}
    assert response_status(client, signed(remove, "reader", "two")) == 403
    client.send_json(signed({"headers": query(channel="c")}, "admin", "one"))
    assert client.next()["body"]["mask"] == 2


@pytest.mark.slow
def test_clients_wait_until_the_metadata_is_loaded(tmp_path, monkeypatch):
    path = tmp_path / "q.db"
    restarted(path, create(mqMask=4), {"cmd": "remove", "mq": "q"})
    read, failures = MetadataLog._read, iter([StoreBusy("not now")])

    def fails_first(log, broker):
        for failure in failures:
            raise failure
        return read(log, broker)

    monkeypatch.setattr(MetadataLog, "_read", fails_first)
    with Broker(path, durability="normal") as broker:
        listener = broker.listen(URL)
        with closing(Ws(listener)) as client:
            assert client.invoke(**query())["status"] == 404
        assert listener.stats.counts["not_read store_busy"] == 1
