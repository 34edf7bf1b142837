"""What a client has noted before its death counts for the host that reads it, even a later one."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from embedq.broker.dispositions import ACK
from embedq.broker.state import GroupState
from embedq.ipc import protocol
from embedq.ipc.progress import Progress, ProgressTable, encode_word
from tests.ipc.hosts import Client, Hosts, put, shown
from tests.ipc.peer import Peer


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    opened = Hosts(tmp_path / "q.db")
    opened.open()
    yield opened
    opened.close()


class DyingMarks:
    """Discards writes after a limit, simulating a kill during `ProgressTable.rewrite`."""

    def __init__(self, words: memoryview, left: int) -> None:
        self.words = words
        self.left = left

    def __getitem__(self, place: int) -> int:
        return self.words[place]

    def __setitem__(self, place: int, word: int) -> None:
        self.left -= 1
        if self.left >= 0:
            self.words[place] = word

    @classmethod
    def writes(
        cls, marks: ProgressTable, most: int, epoch: int, started: list[tuple[int, int]]
    ) -> None:
        whole = marks._words
        marks._words = cls(whole, most)  # type: ignore[assignment]
        marks.rewrite(epoch, started)
        marks._words = whole


def noted(client: Client) -> dict[str, protocol.WireLease]:
    """Claim four messages and leave them done, failed, running and prefetched."""
    done_, failed, runs, waits = client.claim(4, 3)
    client.marks.end(done_.mark, done_.counter, Progress.DONE)
    client.marks.end(failed.mark, failed.counter, Progress.FAILED)
    return {"done": done_, "failed": failed, "runs": runs, "waits": waits}


def come_again(hosts: Hosts, group: GroupState, count: int) -> dict[int, tuple[int, bool]]:
    """Return (attempt, is_suspect) by seq for the redelivered messages."""
    assert hosts.desk is not None
    found: dict[int, tuple[int, bool]] = {}
    while len(found) < count:
        leases = hosts.desk.wait_claim(group, 9, 5)
        assert leases, found
        found |= {lease.seq: (lease.attempt, lease.is_suspect) for lease in leases}
        hosts.desk.settle([(lease, ACK) for lease in leases])  # crash suspects come one at a time
    return found


def expected(leases: dict[str, protocol.WireLease]) -> dict[int, tuple[int, bool]]:
    as_noted = {"failed": (2, False), "runs": (2, True), "waits": (1, False)}
    return {leases[what].message.seq: how for what, how in as_noted.items()}


def left(hosts: Hosts, leases: dict[str, protocol.WireLease]) -> list[int]:
    """Return the seqs of the messages that are still stored."""
    assert hosts.desk is not None
    found = hosts.desk.store.messages([lease.message.seq for lease in leases.values()])
    return [message.seq for message in found]


@pytest.mark.parametrize("between", [0, 2])
def test_progress_of_a_killed_client_is_applied_by_a_later_host(
    hosts: Hosts, between: int
) -> None:
    put(hosts, 4)
    client = Client(hosts)
    leases = noted(client)
    client.peer.close()
    client.marks.close(remove=False)  # simulates a kill
    for _ in range(between):
        hosts.open(serve=False)  # crashes before recovering any session
    group = hosts.open(grace_s=60)
    assert come_again(hosts, group, 3) == expected(leases)
    assert not left(hosts, leases)


def test_progress_is_applied_after_a_lost_welcome_frame(
    hosts: Hosts,
) -> None:
    put(hosts, 4)
    client = Client(hosts)
    leases = noted(client)
    group = hosts.open()
    held = [shown(group, lease, started=lease is not leases["waits"]) for lease in leases.values()]
    token = client.peer.token
    client.peer.close()
    client.peer = Peer(hosts.server.endpoint, session=token, numbers=client.numbers)
    welcome = client.peer.hello(epoch=client.epoch, marks=str(client.marks.path), held=held)
    assert len(welcome.tokens) == 4  # reissued, but the table still has the first epoch
    hosts.open(serve=False)
    client.peer.close()
    client.marks.close(remove=False)
    group = hosts.open(grace_s=60)
    assert come_again(hosts, group, 3) == expected(leases)
    assert not left(hosts, leases)


def test_host_that_ignores_progress_tables_is_detected(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    put(hosts, 4)
    client = Client(hosts)
    leases = noted(client)
    client.peer.close()
    client.marks.close(remove=False)
    monkeypatch.setattr("embedq.ipc.host.session.read_words", lambda _: [])
    group = hosts.open(grace_s=60)
    assert come_again(hosts, group, 4) != expected(leases)


@pytest.mark.parametrize("renamed", [0, 1, 2, 3, 4, 5])
def test_progress_survives_a_kill_during_rewrite(hosts: Hosts, renamed: int) -> None:
    put(hosts, 4)
    client = Client(hosts)
    leases = noted(client)
    group = hosts.open()
    held = [shown(group, lease, started=lease is not leases["waits"]) for lease in leases.values()]
    token = client.peer.token
    client.peer.close()
    client.peer = Peer(hosts.server.endpoint, session=token, numbers=client.numbers)
    welcome = client.peer.hello(epoch=client.epoch, marks=str(client.marks.path), held=held)
    counters = dict(welcome.tokens)
    how = [Progress.DONE, Progress.FAILED, Progress.STARTED]
    words = [(held[at].mark, encode_word(counters[at], how[at])) for at in range(3)]
    DyingMarks.writes(client.marks, renamed, welcome.epoch, words)
    client.peer.close()
    client.marks.close(remove=False)
    assert come_again(hosts, group, 3) == expected(leases)
    assert not left(hosts, leases)
