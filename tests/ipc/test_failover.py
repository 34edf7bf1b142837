"""Recovery of client leases and their progress by the next host."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from embedq import QueuePolicy
from embedq.broker.dispositions import ACK
from embedq.broker.host import open_engine
from embedq.broker.state import GroupState
from embedq.envelope.lifecycle import Outcome
from embedq.ipc import protocol
from embedq.ipc.progress.table import Progress, ProgressTable, encode_word
from embedq.ipc.runtime_dir import previous_sessions
from embedq.message import Draft
from tests.ipc.hosts import Client, Hosts, presented, put
from tests.ipc.peer import done
from tests.polling import wait_until
from tests.routes import socket_only


@pytest.fixture
def hosts(host_path: Path | str, checked_route: str) -> Iterator[Hosts]:
    opened = Hosts(host_path, checked_route)
    opened.open()
    yield opened
    opened.close()


def outcomes(hosts: Hosts, seq: int) -> list[tuple[int, int | None]]:
    return [(row.attempt, row.outcome) for row in hosts.engine.store.deliveries(seq)]


@pytest.mark.parametrize("loaded", [False, True], ids=["not loaded", "loaded"])
def test_client_keeps_the_leases_that_it_presents_to_the_next_host(hosts: Hosts, loaded) -> None:
    seqs = put(hosts, 5)
    client = Client(hosts)
    leases = client.claim(4, 1)
    group = hosts.open()
    if loaded:
        (last,) = hosts.engine.claim(group, 9)
        assert last.seq == seqs[4]
        assert sorted(group.leases) == seqs
        hosts.engine.release([last])
    held = [presented(group, lease, started=lease is leases[0]) for lease in leases[:3]]
    welcome = client.reconnect([protocol.HeldLease(group.id, 4711, 1, started=True), *held])
    assert [position for position, _ in welcome.tokens] == [1, 2, 3]
    counters = dict(welcome.tokens)
    assert welcome.epoch == 2
    # The lease that was not presented is released without counting an attempt.
    other = hosts.engine.wait_claim(group, 9, 2)
    while len(other) < 2:
        other += hosts.engine.wait_claim(group, 9, 2)
    assert {lease.seq: (lease.attempt, lease.is_suspect) for lease in other} == {
        seqs[3]: (1, False),
        seqs[4]: (1, False),
    }
    dispositions = [
        protocol.WireDisposition(group.id, lease.message.seq, counters[position])
        for position, lease in enumerate(leases[:3], 1)
    ]
    assert client.peer.settle_and_claim(*dispositions).stale == []
    assert group.acked == 3


def test_next_host_accepts_a_token_from_the_previous_host(hosts: Hosts) -> None:
    put(hosts, 1)
    client = Client(hosts)
    (lease,) = client.claim(1, 1)
    group = hosts.open()
    other = hosts.engine.queue("other")
    hosts.engine.put_many(other, [b"x"] * 5)
    others = hosts.engine.claim(hosts.engine.group(other), 5)
    ((_, counter),) = client.reconnect([presented(group, lease, started=True)]).tokens
    assert counter == lease.counter
    assert counter not in {each.counter for each in others}
    assert client.peer.settle_and_claim(done(lease, group.id)).stale == []
    assert client.peer.settle_and_claim(done(lease, group.id)).stale == [0]
    assert group.acked == 1


def test_client_keeps_its_leases_after_lost_welcome_frames(
    hosts: Hosts,
) -> None:
    put(hosts, 3)
    client = Client(hosts)
    leases = client.claim(3, 1)
    for _ in range(2):  # hosts that crash between the commit and Welcome
        group = hosts.open()
        held = [presented(group, each, started=each is leases[0]) for each in leases]
        tokens, epoch = client.reconnect(held).tokens, client.epoch
        assert len(tokens) == 3
        client.epoch = 1
        client.table.rewrite(1, [(leases[0].mark, leases[0].counter)])
    assert epoch == 3
    group = hosts.open()
    client.reconnect([presented(group, each, started=each is leases[0]) for each in leases])
    assert hosts.engine.claim(group, 9) == []
    dispositions = [done(each, group.id) for each in leases]
    assert client.peer.settle_and_claim(*dispositions).stale == []
    assert group.acked == 3


def test_lease_survives_repeated_failovers(hosts: Hosts) -> None:
    put(hosts, 1)
    client = Client(hosts)
    (lease,) = client.claim(1, 1)
    counter = lease.counter
    for _ in range(3):
        group = hosts.open()
        held = protocol.HeldLease(
            group.id, lease.message.seq, counter, started=True, mark=lease.mark
        )
        ((_, counter),) = client.reconnect([held]).tokens
    assert (
        client.peer.settle_and_claim(
            protocol.WireDisposition(group.id, lease.message.seq, counter)
        ).stale
        == []
    )


@socket_only
def test_absent_client_is_settled_from_its_progress_table(hosts: Hosts) -> None:
    first, second = put(hosts, 2)
    client = Client(hosts)
    client.claim(2, 1)
    group = hosts.open(grace_s=0.05)
    found = hosts.engine.wait_claim(group, 9, 20)
    while len(found) < 2:
        found += hosts.engine.wait_claim(group, 9, 20)
    assert {lease.seq: (lease.attempt, lease.is_suspect) for lease in found} == {
        first: (2, True),
        second: (1, False),
    }
    assert outcomes(hosts, first) == [(1, Outcome.CRASHED), (2, None)]


@socket_only
def test_exited_client_gets_no_grace_period(hosts: Hosts) -> None:
    first, second = put(hosts, 2)
    client = Client(hosts)
    client.claim(2, 1)
    client.table.close(remove=False)
    client.peer.close()
    group = hosts.open(grace_s=3_600)
    leases: dict[int, tuple[int, bool]] = {}
    while len(leases) < 2:
        for lease in hosts.engine.wait_claim(group, 9, 20):
            leases[lease.seq] = (lease.attempt, lease.is_suspect)
    assert leases == {first: (2, True), second: (1, False)}
    wait_until(lambda: not client.table.path.exists())


@socket_only
def test_leases_of_the_crashed_host_itself_are_redelivered(hosts: Hosts) -> None:
    (first,) = put(hosts, 1)
    hosts.engine.claim(hosts.group)
    group = hosts.open()
    (lease,) = hosts.engine.claim(group)
    assert (lease.seq, lease.attempt, lease.is_suspect) == (first, 2, True)


def test_recovered_lease_keeps_its_ordering_key_blocked(hosts: Hosts) -> None:
    hosts.engine.put_drafts(hosts.queue, [Draft(b"%d" % n, ordering_key="k") for n in range(2)])
    client = Client(hosts)
    (lease,) = client.claim(1, 1)
    group = hosts.open()
    assert hosts.engine.claim(group, 9) == []
    ((_, counter),) = client.reconnect([presented(group, lease, started=True)]).tokens
    assert hosts.engine.claim(group, 9) == []
    client.peer.settle_and_claim(protocol.WireDisposition(group.id, lease.message.seq, counter))
    (next_one,) = hosts.engine.claim(group, 9)
    assert next_one.seq == lease.message.seq + 1


def test_token_of_another_session_is_not_reissued(hosts: Hosts) -> None:
    put(hosts, 1)
    owner, other_client = Client(hosts), Client(hosts)
    (lease,) = owner.claim(1, 1)
    group = hosts.open()
    assert other_client.reconnect([presented(group, lease)]).tokens == []
    assert [position for position, _ in owner.reconnect([presented(group, lease)]).tokens] == [0]


def test_reissued_leases_end_with_their_session(hosts: Hosts) -> None:
    (seq,) = put(hosts, 1)
    client = Client(hosts)
    (lease,) = client.claim(1, 1)
    group = hosts.open()
    ((_, counter),) = client.reconnect([presented(group, lease, started=True)]).tokens
    client.start(lease.mark, counter)
    hosts.server._sessions._grace_s = 0.05
    client.peer.close()
    (again,) = hosts.engine.wait_claim(group, 9, 20)
    assert (again.seq, again.attempt) == (seq, 2)


@pytest.mark.slow
def test_recovered_leases_expire_without_an_ipc_server(
    hosts: Hosts,
) -> None:
    put(hosts, 1)
    client = Client(hosts)
    client.claim(1, 1)
    hosts.engine.queue("orders", QueuePolicy(max_attempts=9, lease_ms=300))
    hosts.server.stop()
    hosts.engine.writer.close()
    hosts.engine.maintenance.stop()
    hosts.engine.store.close(clean=False)
    hosts.engine = open_engine(hosts.path, survivors=previous_sessions(hosts.path))
    queue = hosts.engine.existing_queue("orders")
    (lease,) = hosts.engine.wait_claim(hosts.engine.group(queue), 9, 20)
    assert lease.attempt == 2


@pytest.mark.parametrize("kind", range(4), ids=["ack", "nack", "reject", "release"])
def test_settlement_resent_to_the_next_host_gets_its_original_result(hosts, kind):
    group = hosts.open()
    put(hosts, 2)
    client = Client(hosts)
    leases = client.claim(2, 2)
    dispositions = [
        protocol.WireDisposition(
            group.id, each.message.seq, each.counter, kind, outcome=2, reason="rejected"
        )
        for each in leases
    ]
    hosts.engine.settle_by_id(group, leases[1].message.seq)  # the second lease is really stale
    request = protocol.SettleAndClaim(client.peer.n(), dispositions)
    for _ in range(3):
        client.peer.send(request)
        assert client.peer.response_to(request.n).stale == [1]
        hosts.open()
        assert client.reconnect([presented(group, each) for each in leases]).tokens == []
    assert client.peer.settle_and_claim(*dispositions).stale == [0, 1]


class InterruptedWrites:
    """Discards writes after a limit, simulating a kill during `ProgressTable.rewrite`."""

    def __init__(self, words: memoryview, limit: int) -> None:
        self.words = words
        self.left = limit

    def __getitem__(self, place: int) -> int:
        return self.words[place]

    def __setitem__(self, place: int, word: int) -> None:
        self.left -= 1
        if self.left >= 0:
            self.words[place] = word

    @classmethod
    def writes(
        cls, marks: ProgressTable, limit: int, epoch: int, started: list[tuple[int, int]]
    ) -> None:
        whole = marks._words
        marks._words = cls(whole, limit)
        marks.rewrite(epoch, started)
        marks._words = whole


def claim_mixed(client: Client) -> dict[str, protocol.WireLease]:
    """Claim four messages and leave them done, failed, running and prefetched."""
    done_, failed, runs, waits = client.claim(4, 3)
    client.table.end(done_.mark, done_.counter, Progress.DONE)
    client.table.end(failed.mark, failed.counter, Progress.FAILED)
    return {"done": done_, "failed": failed, "runs": runs, "waits": waits}


def redelivered(hosts: Hosts, group: GroupState, count: int) -> dict[int, tuple[int, bool]]:
    """Return (attempt, is_suspect) by seq for the redelivered messages."""
    found: dict[int, tuple[int, bool]] = {}
    while len(found) < count:
        leases = hosts.engine.wait_claim(group, 9, 5)
        assert leases, found
        found |= {lease.seq: (lease.attempt, lease.is_suspect) for lease in leases}
        hosts.engine.settle(
            [(lease, ACK) for lease in leases]
        )  # crash suspects come one at a time
    return found


def expected(leases: dict[str, protocol.WireLease]) -> dict[int, tuple[int, bool]]:
    recorded = {"failed": (2, False), "runs": (2, True), "waits": (1, False)}
    return {leases[what].message.seq: how for what, how in recorded.items()}


def still_stored(hosts: Hosts, leases: dict[str, protocol.WireLease]) -> list[int]:
    """Return the seqs of the messages that are still stored."""
    found = hosts.engine.store.messages([lease.message.seq for lease in leases.values()])
    return [message.seq for message in found]


@pytest.mark.parametrize("between", [0, 2])
@socket_only
def test_progress_of_a_killed_client_is_applied_by_a_later_host(
    hosts: Hosts, between: int
) -> None:
    put(hosts, 4)
    client = Client(hosts)
    leases = claim_mixed(client)
    client.table.close(remove=False)  # simulates a kill
    client.peer.close()
    for _ in range(between):
        hosts.open(serve=False)  # crashes before recovering any session
    group = hosts.open(grace_s=60)
    assert redelivered(hosts, group, 3) == expected(leases)
    assert not still_stored(hosts, leases)


@socket_only
def test_progress_is_applied_after_a_lost_welcome_frame(
    hosts: Hosts,
) -> None:
    put(hosts, 4)
    client = Client(hosts)
    leases = claim_mixed(client)
    group = hosts.open()
    held = [
        presented(group, lease, started=lease is not leases["waits"]) for lease in leases.values()
    ]
    token = client.peer.token
    client.peer.close()
    client.peer = hosts.peer(session=token, numbers=client.numbers)
    welcome = client.peer.hello(
        epoch=client.epoch, progress_table=str(client.table.path), held=held
    )
    assert len(welcome.tokens) == 4  # reissued, but the table still has the first epoch
    hosts.open(serve=False)
    client.table.close(remove=False)
    client.peer.close()
    group = hosts.open(grace_s=60)
    assert redelivered(hosts, group, 3) == expected(leases)
    assert not still_stored(hosts, leases)


@socket_only
def test_host_that_ignores_progress_tables_is_detected(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    put(hosts, 4)
    client = Client(hosts)
    leases = claim_mixed(client)
    client.table.close(remove=False)
    client.peer.close()
    monkeypatch.setattr("embedq.ipc.host.session.read_words", lambda _: [])
    group = hosts.open(grace_s=60)
    assert redelivered(hosts, group, 4) != expected(leases)


@pytest.mark.parametrize("renamed", [0, 1, 2, 3, 4, 5])
@socket_only
def test_progress_survives_a_kill_during_rewrite(hosts: Hosts, renamed: int) -> None:
    put(hosts, 4)
    client = Client(hosts)
    leases = claim_mixed(client)
    group = hosts.open()
    held = [
        presented(group, lease, started=lease is not leases["waits"]) for lease in leases.values()
    ]
    token = client.peer.token
    client.peer.close()
    client.peer = hosts.peer(session=token, numbers=client.numbers)
    welcome = client.peer.hello(
        epoch=client.epoch, progress_table=str(client.table.path), held=held
    )
    counters = dict(welcome.tokens)
    how = [Progress.DONE, Progress.FAILED, Progress.STARTED]
    words = [(held[at].mark, encode_word(counters[at], how[at])) for at in range(3)]
    InterruptedWrites.writes(client.table, renamed, welcome.epoch, words)
    client.table.close(remove=False)
    client.peer.close()
    assert redelivered(hosts, group, 3) == expected(leases)
    assert not still_stored(hosts, leases)


def test_client_without_a_progress_table_keeps_its_lease(hosts):
    put(hosts, 1)
    with hosts.peer() as peer:
        epoch = peer.hello().epoch
        (lease,) = peer.settle_and_claim(group=hosts.group.id, most=1).leases
        group = hosts.open()
    with hosts.peer(session=peer.token, numbers=peer.numbers) as resumed:
        welcome = resumed.hello(epoch=epoch, held=[presented(group, lease, started=True)])
        assert welcome.tokens == [(0, lease.counter)]
        assert resumed.settle_and_claim(done(lease, group.id)).stale == []
