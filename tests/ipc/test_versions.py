"""Version negotiation, and compatibility with IPC version 1."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest

from embedq.broker.dispositions import ACK
from embedq.errors import QueueFull, WrongVersion
from embedq.ipc import protocol
from embedq.ipc.client.engine import RemoteEngine
from embedq.policy import QueuePolicy
from tests.ipc import golden
from tests.ipc.conftest import Host
from tests.polling import wait_until

NOW, BEFORE = protocol.VERSIONS


class VersionedClient(RemoteEngine):
    """A client that advertises the given versions."""

    versions: tuple[int, ...] = ()

    def _hello(self) -> protocol.Hello:
        return msgspec.structs.replace(super()._hello(), versions=list(self.versions))


@contextmanager
def client(path: Path, *versions: int) -> Iterator[RemoteEngine]:
    engine = VersionedClient(path)
    engine.versions = versions
    engine.open(20)
    yield engine
    engine.close()


def test_supported_versions_are_adjacent() -> None:
    assert NOW == BEFORE + 1


@pytest.mark.parametrize("name", golden.FIELDS)
def test_frames_extend_version_1_with_optional_fields(name: str) -> None:
    tag, fields = golden.FIELDS[name]
    now = getattr(protocol, name)
    known = fields.split()
    assert now.__struct_config__.tag == tag
    assert list(now.__struct_fields__[: len(known)]) == known
    added = len(now.__struct_fields__) - len(known)
    assert len(now.__struct_defaults__) >= added


@pytest.mark.parametrize("name", golden.RESPONSES)
def test_version_1_responses_are_decoded(name: str) -> None:
    data, first = golden.RESPONSES[name]
    (response,) = protocol.decode_responses(bytes.fromhex(data))
    assert type(response) is getattr(protocol, name)
    assert msgspec.structs.astuple(response)[: len(first)] == first


def test_version_1_client_is_served(host: Host) -> None:
    peer = host.peer(hello=False)
    peer.send_bytes(bytes.fromhex(golden.HELLO))
    assert peer.get(protocol.Welcome).version == BEFORE
    peer.send_bytes(bytes.fromhex(golden.PUT))
    assert isinstance(peer.response_to(1), protocol.PutResult)
    peer.send_bytes(bytes.fromhex(golden.PUT_ROWS))
    assert isinstance(peer.response_to(2), protocol.PutRowsResult)
    peer.send_bytes(bytes.fromhex(golden.CLAIM))
    claimed = peer.response_to(3)
    assert isinstance(claimed, protocol.SettleAndClaimResult)
    assert [each.message.body for each in claimed.leases] == [b"urgent", b"a", b"b"]
    seqs = [(each.message.seq, each.counter) for each in claimed.leases]
    ends = [golden.disposition(1, seq, counter, 0) for seq, counter in seqs[:2]]
    ends.append(golden.disposition(1, *seqs[2], 3))
    peer.send_bytes(msgspec.msgpack.encode([[4, 4, ends, 1, 0, 0, None, False, 3]]))
    settled = peer.response_to(4)
    assert isinstance(settled, protocol.SettleAndClaimResult)
    assert settled.stale == []
    assert [message.body for message in host.engine.peek(host.queue)] == [b"b"]
    peer.send_bytes(bytes.fromhex(golden.BYE))
    assert isinstance(peer.response_to(9), protocol.Ok)


def test_blocked_version_1_put_can_be_cancelled(host: Host) -> None:
    host.engine.queue("orders", QueuePolicy(max_length=2))
    host.engine.put(host.queue, b"first")
    peer = host.peer(hello=False)
    peer.send_bytes(bytes.fromhex(golden.HELLO))
    peer.get(protocol.Welcome)
    peer.send_bytes(bytes.fromhex(golden.PUT))
    wait_until(lambda: host.queue.blocked_puts)
    peer.send_bytes(msgspec.msgpack.encode([[5, 99], [5, 1]]))
    refused = peer.response_to(1)
    assert isinstance(refused, protocol.ErrorResponse)
    assert refused.code == QueueFull.code
    assert not host.queue.blocked_puts


@pytest.mark.parametrize("versions", [(NOW,), (BEFORE,), (NOW + 1, NOW), (BEFORE, BEFORE - 1)])
def test_highest_common_version_is_chosen(host: Host, versions: tuple[int, ...]) -> None:
    with client(host.client_path, *versions) as engine:
        queue = engine.declare("orders", {})
        group = engine.group(queue)
        engine.put_many(queue, [b"one", b"two"])
        first, second = engine.wait_claim(group, 2, 5)
        assert engine.settle([(first, ACK), (second, ACK)]) == []
        assert engine.version == next(v for v in protocol.VERSIONS if v in versions)
    assert host.group.acked == 2


@pytest.mark.parametrize("versions", [(NOW + 1,), (BEFORE - 1,), (BEFORE - 1, BEFORE - 2), ()])
def test_incompatible_version_is_refused(host: Host, versions: tuple[int, ...]) -> None:
    peer = host.peer()
    with pytest.raises(WrongVersion) as caught, client(host.client_path, *versions):
        pass
    text = str(caught.value)
    assert f"{NOW} and {BEFORE}" in text
    assert caught.value.message.endswith(" and ".join(map(str, versions)) or "none")
    peer.put(host.queue_id, b"unaffected")
    assert host.server.stats.refused == 1


def test_version_1_refusal_has_the_same_error_code() -> None:
    (refused,) = protocol.decode_responses(bytes.fromhex(golden.RESPONSES["Refused"][0]))
    assert isinstance(refused, protocol.Refused)
    assert refused.code == WrongVersion.code
