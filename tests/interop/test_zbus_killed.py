"""Confirmed zbus queue and channel settings survive a host kill."""

from __future__ import annotations

from pathlib import Path
from time import monotonic, sleep
from typing import Any

import pytest

from tests.interop.host import hosting
from tests.interop.zbus_client import ZbusClient
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow

URL = "zbus://127.0.0.1:0"
CREATED: tuple[dict[str, Any], ...] = (
    {"mq": "kept", "mqType": "disk", "mqMask": 4, "channel": "c", "filter": "a.#"},
    {"mq": "kept", "channel": "one", "channelMask": 2},
    {"mq": "leaving", "mqMask": 1, "channel": "c"},
    {"mq": "gone", "channel": "c"},
    {"mq": "back", "mqType": "disk", "channel": "c"},
)


def connect(address: Any) -> ZbusClient:
    return ZbusClient(address, TIMEOUT_S)


def invoke(client: ZbusClient, **headers: Any) -> Any:
    answer = client.ask(None, **headers)
    return answer["body"] if answer["status"] == 200 else answer["status"]


def violations_after_kill(path: Path, planted: str = "") -> list[str]:
    """Configure queues, kill the host, and return the settings that the next host lost."""
    with hosting(path, URL, planted=planted) as host:
        client = connect(host.addresses[0])
        for headers in CREATED:
            assert client.ask(None, cmd="create", **headers)["status"] == 200
        for mq in ("gone", "back"):
            assert client.ask("old", cmd="pub", mq=mq)["status"] == 200
            assert client.ask(None, cmd="remove", mq=mq)["status"] == 200
        assert client.ask(None, cmd="create", mq="back", channel="c")["status"] == 200
        before = invoke(client, cmd="query", mq="kept")
        host.kill()
        client.close()
    with hosting(path, URL, planted=planted) as host:
        client = connect(host.addresses[0])
        violations = _compare(client, before) or _use(client, host.addresses[0])
        client.close()
    return violations


def _compare(client: ZbusClient, before: dict[str, Any]) -> list[str]:
    after = invoke(client, cmd="query", mq="kept")
    for channel in before["channels"] + after["channels"]:
        del channel["offset"]  # The end offset can grow across a restart.
    violations = [
        f"{name} of a queue is {after[name]}, it was {before[name]}"
        for name in ("type", "mask", "creator", "createdAt", "channels")
        if after[name] != before[name]
    ]
    if invoke(client, cmd="query", mq="gone") != 404:
        violations.append("a queue that was removed still exists")
    back = invoke(client, cmd="query", mq="back")
    if (back["type"], back["size"]) != ("memory", 0):
        violations.append(f"a queue that was recreated is {back}")
    return violations


def _use(client: ZbusClient, address: Any) -> list[str]:
    """Check that masks and filters still take effect."""
    violations = []
    others = [connect(address), connect(address)]
    found = [invoke(each, cmd="sub", mq="kept", channel="one") for each in others]
    if found[1] != 409:
        violations.append("an exclusive channel has two subscribers")
    invoke(client, cmd="sub", mq="kept", channel="c")
    for tag in ("b", "a.x"):
        others[1].ask(tag, cmd="pub", mq="kept", tag=tag)
    if (pushed := client.next()["body"]) != "a.x":
        violations.append(f"the channel filter accepted {pushed}")
    invoke(others[1], cmd="sub", mq="leaving", channel="c")
    for each in others:
        each.close()
    end = monotonic() + TIMEOUT_S
    while invoke(client, cmd="query", mq="leaving") != 404:
        if monotonic() > end:
            return [*violations, "a queue that is deleted with its last subscriber stays"]
        sleep(0.005)
    return violations


def test_settings_survive_a_kill(tmp_path: Path) -> None:
    assert violations_after_kill(tmp_path / "q.db") == []


PLANTED = {
    "nothing is kept": (
        """
from embedq_transports.zbus.metadata import ZbusMetadata
ZbusMetadata.write = lambda log, broker, entry, then: then(None)
""",
        "mask of a queue",
    ),
    "removals are not kept": (
        """
from embedq_transports.zbus.metadata import ZbusMetadata
def write(log, broker, entry, then, write=ZbusMetadata.write):
    then(None) if entry.removed else write(log, broker, entry, then)
ZbusMetadata.write = write
""",
        "a queue that was removed still exists",
    ),
}


@pytest.mark.parametrize("fault", PLANTED)
def test_planted_fault_is_detected(tmp_path: Path, fault: str) -> None:
    planted, word = PLANTED[fault]
    assert any(word in each for each in violations_after_kill(tmp_path / "q.db", planted)), fault
