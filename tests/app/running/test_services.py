"""Background services, and the overrides that the CLI applies to a broker."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from embedq import Broker, InvalidOption, UsageError


class RecordingService:
    def __init__(self, broker: Broker, *, fails: bool = False) -> None:
        self.calls: list[str] = []
        self.broker = broker
        self.fails = fails

    def start(self) -> None:
        self.calls.append(f"start {self.broker.running}")
        if self.fails:
            raise ValueError("no")

    def stop(self) -> None:
        self.broker.backend.admin.stats()  # the database must still be open
        self.calls.append("stop")


@pytest.fixture
def broker(tmp_path: Path) -> Broker:
    return Broker(tmp_path / "q.db")


def test_service_starts_and_stops_with_every_run(broker):
    service = RecordingService(broker)
    broker.add_service(service)
    broker.queue("q").put("opening the file starts nothing")
    assert service.calls == []
    for _ in range(2):
        with broker:
            assert service.calls[-1] == "start True"
    assert service.calls == ["start True", "stop"] * 2


def test_service_added_while_running_starts_immediately(broker):
    with broker:
        service = RecordingService(broker)
        broker.add_service(service)
        assert service.calls == ["start True"]
    assert service.calls[-1] == "stop"


def test_service_runs_under_async_with(broker):
    service = RecordingService(broker)
    broker.add_service(service)

    async def run() -> None:
        async with broker:
            assert service.calls == ["start True"]

    asyncio.run(run())
    assert service.calls == ["start True", "stop"]


def test_failed_service_start_stops_the_other_services(broker):
    first, second = RecordingService(broker), RecordingService(broker, fails=True)
    broker.add_service(first)
    broker.add_service(second)
    with pytest.raises(ValueError, match="no"):
        broker.start()
    assert not broker.running
    assert first.calls == ["start True", "stop"]
    broker.stop()


def test_settings_can_be_overridden_until_the_file_is_open(broker, tmp_path):
    assert broker.settings.role == "auto"
    broker.override(role="host", path=tmp_path / "other.db")
    assert (broker.settings.role, broker.settings.path) == ("host", str(tmp_path / "other.db"))
    with pytest.raises(InvalidOption):
        broker.override(role="boss")
    with broker, pytest.raises(UsageError, match="already open"):
        broker.override(role="client")
    assert not (tmp_path / "q.db").exists()


def test_consumers_can_be_filtered_and_moved_to_processes(broker):
    for name in ("one", "two"):
        broker.queue(name).consumer(handle)
    broker.consumers.keep(["two"])
    broker.consumers.move_to_processes(3)
    (spec,) = broker.consumers
    assert (spec.queue, spec.uses_processes, spec.pool_options.concurrency) == ("two", True, 3)
    broker.queue("three").consumer(lambda _: None)
    with pytest.raises(InvalidOption, match="lambda"):
        broker.consumers.move_to_processes(3)


def handle(_body: object) -> None:
    """Do nothing."""
