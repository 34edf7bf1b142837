"""A host and a client of different releases refuse each other, on every route."""

import asyncio
import sqlite3
import sys
from contextlib import closing

import msgspec
import pytest

from embedq import Broker, WrongVersion, __version__
from embedq.cli.exits import Exit
from embedq.ipc import protocol
from embedq.ipc.client.admin import connect_admin
from tests import other_releases
from tests.app.postgres_cluster import client_location
from tests.ipc.tcp import free_port, make_keys
from tests.other_releases import NEXT, PATCH, RELEASED, shown_release
from tests.polling import wait_until
from tests.processes import run
from tests.routes import every_store_and_route

application, other_host = other_releases.application, other_releases.other_host
location = other_releases.location


def assert_names(text, host, release):
    assert f"runs embedq {release}, but this process runs embedq {__version__}" in text
    assert str(host.process.pid) in text
    assert "stop those of the release that you are replacing" in text


def bodies(location):
    with Broker(location) as broker:
        return [message.body.decode() for message in broker.queue("orders").peek()]


@every_store_and_route
@pytest.mark.parametrize("role", ["auto", "client"])
def test_calls_to_0_10_0_raise_wrong_version(other_host, location, route, role):
    host = other_host(RELEASED, location)
    broker = Broker(client_location(location, route), role=role)
    orders = broker.queue("orders")
    calls = [
        lambda: orders.put("new"),
        lambda: orders.put_many(["new"]),
        lambda: asyncio.run(orders.aput("new")),
        orders.get,
        orders.purge,
    ]
    for call in calls:
        with pytest.raises(WrongVersion) as raised:
            call()
        assert_names(str(raised.value), host, shown_release(location))
    host.stop()
    assert bodies(location) == ["backlog"]


@every_store_and_route
def test_calls_of_0_10_0_raise_wrong_version(application, location, route):
    with Broker(location) as host:
        host.queue("orders").put("backlog")
        host.wait_until_served()
        client = application(RELEASED, client_location(location, route))
        name, text = client.attempt("broker.queue('orders').put('old')")
    assert name == "WrongVersion"
    assert f"runs embedq {__version__}, but this process runs embedq 0.10 or earlier" in text
    assert bodies(location) == ["backlog"]


def test_tcp_client_of_0_10_0_host_gets_wrong_version(other_host, path, tmp_path):
    keys, endpoint = str(make_keys(tmp_path / "keys", "web")), f"tcp://127.0.0.1:{free_port()}"
    other_host(RELEASED, path, endpoint=endpoint, keys=keys)
    with pytest.raises(WrongVersion, match=f"{endpoint}, runs embedq 0.10 or earlier"):
        Broker(endpoint, keys=keys).queue("orders").put("new")


def test_tcp_client_of_0_10_0_gets_wrong_version(application, path, tmp_path):
    keys, endpoint = str(make_keys(tmp_path / "keys", "web")), f"tcp://127.0.0.1:{free_port()}"
    with Broker(path, endpoint=endpoint, keys=keys) as host:
        host.wait_until_served()
        name, _ = application(RELEASED, endpoint, keys=keys).attempt("broker.queue('q').put('x')")
    assert name == "WrongVersion"


def test_command_fails_with_wrong_version(other_host, location):
    host = other_host(RELEASED, location)
    command = [sys.executable, "-m", "embedq", "--db", location, "put", "orders", "new"]
    done = run(command, capture_output=True, text=True)
    assert done.returncode == Exit.STORE
    assert_names(" ".join(done.stderr.split()), host, shown_release(location))
    host.stop()
    assert bodies(location) == ["backlog"]


def test_connection_of_a_spark_executor_raises_wrong_version(other_host, location):
    host = other_host(RELEASED, location)
    with pytest.raises(WrongVersion) as raised, connect_admin(location):
        pass
    assert_names(str(raised.value), host, shown_release(location))


def test_sidecar_of_0_10_0_causes_wrong_version(other_host, path):
    other_host(RELEASED, path, sidecar=True)
    with pytest.raises(WrongVersion, match=f"runs embedq {RELEASED}"):
        Broker(path, sidecar=True).queue("orders").put("new")


def test_sidecar_refuses_its_own_parent_with_wrong_version(application, path):
    """The package was replaced after the parent had imported it."""
    name, text = application(NEXT, path, sidecar=True).attempt("broker.queue('q').put('x')")
    assert name == "WrongVersion"
    assert f"runs embedq {__version__}, but this process runs embedq {NEXT}" in text
    assert not path.exists()


def test_another_patch_release_is_no_wrong_version(other_host, path):
    other_host(PATCH, path)
    with Broker(path) as broker:
        broker.queue("orders").put("new")
    assert bodies(path) == ["backlog", "new"]


def test_release_is_read_from_a_hello_whose_other_fields_have_changed():
    assert protocol.release_of(msgspec.msgpack.encode([[1, NEXT, {"a": 1}, None]])) == NEXT


@every_store_and_route
def test_connected_client_gets_wrong_version_until_its_release_returns(
    other_host, location, route, caplog
):
    first = other_host(PATCH, location)
    handled = []
    broker = Broker(client_location(location, route), role="client")
    events = broker.queue("events")
    events.consumer(handled.append)
    with broker:
        first.stop()
        second = other_host(NEXT, location)
        second.execute("broker.queue('events').put('during')")
        wait_until(lambda: broker.holder.wrong_version)
        for _ in range(3):
            with pytest.raises(WrongVersion) as raised:
                events.put("refused")
            assert_names(str(raised.value), second, NEXT)
        assert broker.stats().queues
        second.stop()
        other_host(PATCH, location)
        wait_until(lambda: broker.holder.wrong_version is None)
        events.put("after")
        wait_until(lambda: len(handled) == 2)
    assert sorted(handled) == ["after", "during"]
    assert len([each for each in caplog.messages if NEXT in each]) == 1


def test_outbox_keeps_its_rows_during_wrong_version(other_host, location, tmp_path):
    host = other_host(RELEASED, location)
    handled = []
    broker = Broker(location)
    broker.outbox(lambda: sqlite3.connect(tmp_path / "shop.db")).create_table()
    orders = broker.queue("orders")
    orders.consumer(handled.append)
    with broker, closing(sqlite3.connect(tmp_path / "shop.db")) as db:
        with db:
            orders.put("new", transaction=db)
        host.stop()
        wait_until(lambda: len(handled) == 2)
    assert handled == ["backlog", "new"]
