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
from tests.ipc.conftest import Served
from tests.ipc.peer import eventually

NOW, BEFORE = protocol.VERSIONS


@pytest.fixture
def served(unstarted: Served) -> Served:
    unstarted.start()
    return unstarted


class Speaking(RemoteEngine):
    """A client that advertises the given versions."""

    versions: tuple[int, ...] = ()

    def _hello(self) -> protocol.Hello:
        return msgspec.structs.replace(super()._hello(), versions=list(self.versions))


@contextmanager
def client(path: Path, *versions: int) -> Iterator[RemoteEngine]:
    desk = Speaking(path)
    desk.versions = versions
    desk.open(20)
    yield desk
    desk.close()


def test_supported_versions_are_adjacent() -> None:
    assert (NOW, BEFORE) == (BEFORE + 1, NOW - 1)


@pytest.mark.parametrize("name", golden.FIELDS)
def test_frames_extend_version_1_with_optional_fields(name: str) -> None:
    tag, fields = golden.FIELDS[name]
    now = getattr(protocol, name)
    known = fields.split()
    assert now.__struct_config__.tag == tag
    assert list(now.__struct_fields__[: len(known)]) == known
    added = len(now.__struct_fields__) - len(known)
    assert len(now.__struct_defaults__) >= added


@pytest.mark.parametrize("name", golden.ANSWERS)
def test_version_1_responses_are_decoded(name: str) -> None:
    data, first = golden.ANSWERS[name]
    (answer,) = protocol.decode_responses(bytes.fromhex(data))
    assert type(answer) is getattr(protocol, name)
    assert msgspec.structs.astuple(answer)[: len(first)] == first


def test_version_1_client_is_served(served: Served) -> None:
    peer = served.peer(hello=False)
    peer.socket.send(bytes.fromhex(golden.HELLO))
    assert peer.get(protocol.Welcome).version == BEFORE
    peer.socket.send(bytes.fromhex(golden.PUT))
    assert isinstance(peer.answer_to(1), protocol.PutResult)
    peer.socket.send(bytes.fromhex(golden.PUT_ROWS))
    assert isinstance(peer.answer_to(2), protocol.PutRowsResult)
    peer.socket.send(bytes.fromhex(golden.CLAIM))
    claimed = peer.answer_to(3)
    assert isinstance(claimed, protocol.SettleAndClaimResult)
    assert [each.message.body for each in claimed.leases] == [b"urgent", b"a", b"b"]
    seqs = [(each.message.seq, each.counter) for each in claimed.leases]
    ends = [golden.ending(1, seq, counter, 0) for seq, counter in seqs[:2]]
    ends.append(golden.ending(1, *seqs[2], 3))
    peer.socket.send(msgspec.msgpack.encode([[4, 4, ends, 1, 0, 0, None, False, 3]]))
    settled = peer.answer_to(4)
    assert isinstance(settled, protocol.SettleAndClaimResult)
    assert settled.stale == []
    assert [message.body for message in served.desk.peek(served.queue)] == [b"b"]
    peer.socket.send(bytes.fromhex(golden.BYE))
    assert isinstance(peer.answer_to(9), protocol.Ok)


def test_blocked_version_1_put_can_be_cancelled(served: Served) -> None:
    served.desk.queue("orders", QueuePolicy(max_length=2))
    served.desk.put(served.queue, b"first")
    peer = served.peer(hello=False)
    peer.socket.send(bytes.fromhex(golden.HELLO))
    peer.get(protocol.Welcome)
    peer.socket.send(bytes.fromhex(golden.PUT))
    eventually(lambda: served.queue.blocked_puts)
    peer.socket.send(msgspec.msgpack.encode([[5, 99], [5, 1]]))
    refused = peer.answer_to(1)
    assert isinstance(refused, protocol.ErrorResponse)
    assert refused.code == QueueFull.code
    assert not served.queue.blocked_puts


@pytest.mark.parametrize("spoken", [(NOW,), (BEFORE,), (NOW + 1, NOW), (BEFORE, BEFORE - 1)])
def test_highest_common_version_is_chosen(served: Served, spoken: tuple[int, ...]) -> None:
    with client(served.path, *spoken) as desk:
        queue = desk.declare("orders", {})
        group = desk.group(queue)
        desk.put_many(queue, [b"one", b"two"])
        first, second = desk.wait_claim(group, 2, 5)
        assert desk.settle([(first, ACK), (second, ACK)]) == []
        assert desk.version == next(v for v in protocol.VERSIONS if v in spoken)
    assert served.group.acked == 2


@pytest.mark.parametrize("spoken", [(NOW + 1,), (BEFORE - 1,), (BEFORE - 1, BEFORE - 2), ()])
def test_incompatible_version_is_refused(served: Served, spoken: tuple[int, ...]) -> None:
    near = served.peer()
    with pytest.raises(WrongVersion) as told, client(served.path, *spoken):
        pass
    text = str(told.value)
    assert f"the host speaks the versions {NOW} and {BEFORE}" in text
    assert f"speaks {' and '.join(map(str, spoken)) or 'none'}" in text
    assert "neighbouring releases" in text
    near.put(served.q, b"nobody else notices")
    assert served.server.stats.refused == 1


def test_version_1_refusal_has_the_same_error_code(served: Served) -> None:
    (refused,) = protocol.decode_responses(bytes.fromhex(golden.ANSWERS["Refused"][0]))
    assert isinstance(refused, protocol.Refused)
    assert refused.code == WrongVersion.code
