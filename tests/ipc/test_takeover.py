"""Recovery of client leases and their progress by the next host."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from embedq import QueuePolicy
from embedq.broker.host import open_engine
from embedq.ipc import protocol
from embedq.ipc.runtime_dir import previous_sessions
from embedq.lifecycle import Outcome
from embedq.message import Draft
from tests.ipc.hosts import Client, Hosts, put, shown
from tests.ipc.peer import done, eventually


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    opened = Hosts(tmp_path / "q.db")
    opened.open()
    yield opened
    opened.close()


def outcomes(hosts: Hosts, seq: int) -> list[tuple[int, int | None]]:
    assert hosts.desk is not None
    return [(row.attempt, row.outcome) for row in hosts.desk.store.deliveries(seq)]


@pytest.mark.parametrize("loaded", [False, True], ids=["not yet met", "met before"])
def test_client_keeps_the_leases_that_it_presents_to_the_next_host(
    hosts: Hosts, loaded: bool
) -> None:  # noqa: FBT001
    seqs = put(hosts, 5)
    client = Client(hosts)
    leases = client.claim(4, 1)
    group = hosts.open()
    assert hosts.desk is not None
    if loaded:
        (last,) = hosts.desk.claim(group, 9)
        assert last.seq == seqs[4]
        assert sorted(group.leases) == seqs
        hosts.desk.release([last])
    held = [shown(group, lease, started=lease is leases[0]) for lease in leases[:3]]
    welcome = client.again([protocol.HeldLease(group.id, 4711, 1, started=True), *held])
    assert [position for position, _ in welcome.tokens] == [1, 2, 3]
    counters = dict(welcome.tokens)
    assert welcome.epoch == 2
    # The lease that was not presented is released without counting an attempt.
    other = hosts.desk.wait_claim(group, 9, 2)
    while len(other) < 2:
        other += hosts.desk.wait_claim(group, 9, 2)
    assert {lease.seq: (lease.attempt, lease.is_suspect) for lease in other} == {
        seqs[3]: (1, False),
        seqs[4]: (1, False),
    }
    endings = [
        protocol.WireDisposition(group.id, lease.message.seq, counters[position])
        for position, lease in enumerate(leases[:3], 1)
    ]
    assert client.peer.exchange(*endings).stale == []
    assert group.acked == 3


def test_next_host_accepts_a_token_from_the_previous_host(hosts: Hosts) -> None:
    put(hosts, 1)
    client = Client(hosts)
    (lease,) = client.claim(1, 1)
    group = hosts.open()
    assert hosts.desk is not None
    other = hosts.desk.queue("other")
    hosts.desk.put_many(other, [b"x"] * 5)
    others = hosts.desk.claim(hosts.desk.group(other), 5)
    ((_, counter),) = client.again([shown(group, lease, started=True)]).tokens
    assert counter == lease.counter
    assert counter not in {each.counter for each in others}
    assert client.peer.exchange(done(lease, group.id)).stale == []
    assert client.peer.exchange(done(lease, group.id)).stale == [0]
    assert group.acked == 1


def test_client_keeps_its_leases_after_lost_welcome_frames(
    hosts: Hosts,
) -> None:
    put(hosts, 3)
    client = Client(hosts)
    leases = client.claim(3, 1)
    for _ in range(2):  # hosts that crash between the commit and Welcome
        group = hosts.open()
        held = [shown(group, each, started=each is leases[0]) for each in leases]
        told, epoch = client.again(held).tokens, client.epoch
        assert len(told) == 3
        client.epoch = 1
        client.marks.rewrite(1, [(leases[0].mark, leases[0].counter)])
    assert epoch == 3
    group = hosts.open()
    client.again([shown(group, each, started=each is leases[0]) for each in leases])
    assert hosts.desk is not None
    assert hosts.desk.claim(group, 9) == []
    endings = [done(each, group.id) for each in leases]
    assert client.peer.exchange(*endings).stale == []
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
        ((_, counter),) = client.again([held]).tokens
    assert (
        client.peer.exchange(protocol.WireDisposition(group.id, lease.message.seq, counter)).stale
        == []
    )


def test_absent_client_is_settled_from_its_progress_table(hosts: Hosts) -> None:
    first, second = put(hosts, 2)
    client = Client(hosts)
    client.claim(2, 1)
    opened = time.monotonic()
    group = hosts.open(grace_s=0.5)
    assert hosts.desk is not None
    found = hosts.desk.wait_claim(group, 9, 20)
    assert time.monotonic() - opened > 0.4
    while len(found) < 2:
        found += hosts.desk.wait_claim(group, 9, 20)
    assert {lease.seq: (lease.attempt, lease.is_suspect) for lease in found} == {
        first: (2, True),
        second: (1, False),
    }
    assert outcomes(hosts, first) == [(1, Outcome.CRASHED), (2, None)]


def test_exited_client_gets_no_grace_period(hosts: Hosts) -> None:
    first, second = put(hosts, 2)
    client = Client(hosts)
    client.claim(2, 1)
    client.peer.close()
    client.marks.close(remove=False)
    group = hosts.open(grace_s=3_600)
    assert hosts.desk is not None
    leases: dict[int, tuple[int, bool]] = {}
    while len(leases) < 2:
        for lease in hosts.desk.wait_claim(group, 9, 20):
            leases[lease.seq] = (lease.attempt, lease.is_suspect)
    assert leases == {first: (2, True), second: (1, False)}
    eventually(lambda: not client.marks.path.exists())


def test_leases_of_the_crashed_host_itself_are_redelivered(hosts: Hosts) -> None:
    (first,) = put(hosts, 1)
    assert hosts.desk is not None
    hosts.desk.claim(hosts.group)
    group = hosts.open()
    (lease,) = hosts.desk.claim(group)
    assert (lease.seq, lease.attempt, lease.is_suspect) == (first, 2, True)


def test_recovered_lease_keeps_its_ordering_key_blocked(hosts: Hosts) -> None:
    assert hosts.desk is not None
    hosts.desk.put_drafts(hosts.queue, [Draft(b"%d" % n, ordering_key="k") for n in range(2)])
    client = Client(hosts)
    (lease,) = client.claim(1, 1)
    group = hosts.open()
    assert hosts.desk.claim(group, 9) == []
    ((_, counter),) = client.again([shown(group, lease, started=True)]).tokens
    assert hosts.desk.claim(group, 9) == []
    client.peer.exchange(protocol.WireDisposition(group.id, lease.message.seq, counter))
    (next_one,) = hosts.desk.claim(group, 9)
    assert next_one.seq == lease.message.seq + 1


def test_token_of_another_session_is_not_reissued(hosts: Hosts) -> None:
    put(hosts, 1)
    owner, thief = Client(hosts), Client(hosts)
    (lease,) = owner.claim(1, 1)
    group = hosts.open()
    assert thief.again([shown(group, lease)]).tokens == []
    assert [position for position, _ in owner.again([shown(group, lease)]).tokens] == [0]


def test_reissued_leases_end_with_their_session(hosts: Hosts) -> None:
    (seq,) = put(hosts, 1)
    client = Client(hosts)
    (lease,) = client.claim(1, 1)
    group = hosts.open(grace_s=0.3)
    ((_, counter),) = client.again([shown(group, lease, started=True)]).tokens
    client.marks.start(lease.mark, counter)
    client.peer.close()
    assert hosts.desk is not None
    (again,) = hosts.desk.wait_claim(group, 9, 20)
    assert (again.seq, again.attempt) == (seq, 2)


def test_recovered_leases_expire_without_an_ipc_server(
    hosts: Hosts,
) -> None:
    put(hosts, 1)
    client = Client(hosts)
    client.claim(1, 1)
    assert hosts.desk is not None
    hosts.desk.queue("orders", QueuePolicy(max_attempts=9, lease_ms=300))
    hosts.server.stop()
    hosts.desk.writer.close()
    hosts.desk.maintenance.stop()
    hosts.desk.store.close(clean=False)
    hosts.desk = open_engine(hosts.path, survivors=previous_sessions(hosts.path))
    queue = hosts.desk.existing_queue("orders")
    (lease,) = hosts.desk.wait_claim(hosts.desk.group(queue), 9, 20)
    assert lease.attempt == 2


@pytest.mark.parametrize("kind", range(4), ids=["ack", "nack", "reject", "release"])
def test_settlement_resent_to_the_next_host_gets_its_original_result(hosts, kind):
    group = hosts.open()
    put(hosts, 2)
    client = Client(hosts)
    leases = client.claim(2, 2)
    endings = [
        protocol.WireDisposition(
            group.id, each.message.seq, each.counter, kind, outcome=2, reason="rejected"
        )
        for each in leases
    ]
    hosts.desk.settle_by_id(group, leases[1].message.seq)  # the second lease is really stale
    request = protocol.SettleAndClaim(client.peer.n(), endings)
    for _ in range(3):
        client.peer.send(request)
        assert client.peer.answer_to(request.n).stale == [1]
        hosts.open()
        assert client.again([shown(group, each) for each in leases]).tokens == []
    assert client.peer.exchange(*endings).stale == [0, 1]
