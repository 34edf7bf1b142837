"""Queue.spark_options."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from embedq import Broker, InvalidOption
from embedq.ipc.client.admin import connect_admin
from tests.ipc.tcp import free_port, make_keys


def test_local_queue_gives_endpoint_and_path(tmp_path: Path) -> None:
    with Broker(tmp_path / "app.db") as broker:
        options = broker.queue("orders").spark_options()
        location = str(tmp_path / "app.db")
        assert options == {
            "endpoint": location,
            "path": location,
            "queue": "orders",
            "subscribe": "orders",
        }
        with connect_admin(options["endpoint"]) as admin:
            assert admin.queues() == ["orders"]


def test_relative_paths_become_absolute(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with Broker("app.db") as broker:
        options = broker.queue("orders").spark_options(log=Path("log"))
    assert options["path"] == os.fspath(tmp_path / "app.db")
    assert options["log"] == os.fspath(tmp_path / "log")


def test_overrides_are_converted_to_strings(tmp_path: Path) -> None:
    with Broker(tmp_path / "app.db") as broker:
        options = broker.queue("orders").spark_options(
            group="archive",
            maxOffsetsPerTrigger=1_000,
            failOnDataLoss=False,
            startingOffsets={"seq": 3},
            endpoint="tcp://10.0.0.1:5555",
            path=None,
            states=None,
        )
    assert options == {
        "endpoint": "tcp://10.0.0.1:5555",
        "queue": "orders",
        "subscribe": "orders",
        "group": "archive",
        "maxOffsetsPerTrigger": "1000",
        "failOnDataLoss": "false",
        "startingOffsets": '{"seq": 3}',
    }


def test_queue_name_with_a_comma_uses_subscribe_pattern(tmp_path: Path) -> None:
    with Broker(tmp_path / "app.db") as broker:
        options = broker.queue("a,b").spark_options()
    assert options["queue"] == "a,b"
    assert options["subscribePattern"] == "a,b"
    assert "subscribe" not in options


def test_remote_queue_gives_keys_and_no_path(
    tmp_path: Path,
) -> None:
    folder = make_keys(tmp_path / "keys", "ada")
    location = f"tcp://127.0.0.1:{free_port()}"
    with Broker(tmp_path / "app.db", endpoint=location, keys=folder) as host:
        host.queue("orders").put("x")
        with Broker(location, keys=folder / "ada.secret") as broker:
            options = broker.queue("orders").spark_options()
        assert options == {
            "endpoint": location,
            "keys": str(folder / "ada.secret"),
            "queue": "orders",
            "subscribe": "orders",
        }
        with connect_admin(options["endpoint"], options["keys"]) as admin:
            assert admin.queues() == ["orders"]


def test_in_memory_queue_is_refused() -> None:
    with Broker(":memory:") as broker, pytest.raises(InvalidOption, match="in memory"):
        broker.queue("orders").spark_options()


def test_invalid_option_name_is_refused(tmp_path: Path) -> None:
    queue = Broker(tmp_path / "app.db").queue("orders")
    with pytest.raises(InvalidOption, match="max offsets"):
        queue.spark_options(**{"max offsets": 5})
