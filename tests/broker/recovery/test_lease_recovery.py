"""Recovery of the deliveries that IPC and listener clients held when their host died."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from embedq import QueuePolicy
from embedq.broker.claims.leases import RecoveredLease, RecoveredLeases
from embedq.broker.core import ExclusiveOpsTask
from embedq.broker.dispositions import Rejected
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.recovery.lease_recovery import PresentedLease, ReissueTask
from embedq.broker.state import GroupState
from embedq.clock import VirtualClock
from embedq.envelope.lifecycle import Outcome
from embedq.message import Draft
from embedq.storage.ops import SESSION_TTL_MS, OpenSession
from embedq.telemetry.events import Notice

TOKEN = bytes(range(16))
Reopen = Callable[..., tuple[Engine, GroupState]]


@pytest.fixture
def reopen(tmp_path: Path, clock: VirtualClock) -> Iterator[Reopen]:
    last: list[Engine] = []

    def opened(*survivors: bytes) -> tuple[Engine, GroupState]:
        for engine in last:  # simulate a crash
            engine.writer.close()
            engine.store.close(clean=False)
        last.clear()
        engine = open_engine(
            tmp_path / "q.db", clock=clock, maintenance=False, survivors=survivors
        )
        last.append(engine)
        return engine, engine.group(engine.queue("q", QueuePolicy(max_attempts=9)))

    yield opened
    last[0].close()


def session_of(engine: Engine, token: bytes = TOKEN) -> int:
    op = OpenSession("client", engine.now_ms(), token)
    engine.writer.run(ExclusiveOpsTask([op]))
    return op.id


def held_by_a_client(reopen: Reopen, count: int = 1) -> tuple[int, list[PresentedLease]]:
    """Lease messages to a client; return its session and the leases it can present."""
    engine, group = reopen()
    session = session_of(engine)
    engine.put_many(group.queue, [b"%d" % n for n in range(count + 1)])
    leases = engine.claim(group, count, session=session)
    return session, [PresentedLease(group.id, lease.seq, lease.counter) for lease in leases]


def reissue(
    engine: Engine, session: int, presented: list[PresentedLease], epoch: int = 1
) -> ReissueTask:
    recovered_leases = engine.recovered_leases or RecoveredLeases({})
    task = ReissueTask(engine, recovered_leases, session, epoch, presented)
    engine.writer.run(task)
    return task


def test_surviving_lease_is_recovered_and_reported_once(reopen: Reopen) -> None:
    session, presented = held_by_a_client(reopen, 2)
    engine, group = reopen(TOKEN)
    received: list[RecoveredLease] = []
    assert engine.recovered_leases is not None
    assert engine.recovered_leases.sessions == {session: TOKEN}
    assert engine.recovered_leases.subscribe(received.append) == []
    (rest,) = engine.claim(group, 9)
    assert rest.seq == presented[-1].seq + 1
    assert [(each.session, each.epoch, each.counter) for each in received] == [
        (session, 1, each.counter) for each in presented
    ]
    assert [each.lease.attempt for each in received] == [1, 1]
    assert all(each.lease.is_held for each in received)
    engine.ack(received[0].lease)
    engine.release([received[1].lease])
    (again,) = engine.claim(group, 9)
    assert (again.seq, again.attempt, again.is_suspect) == (presented[1].seq, 1, False)


@pytest.mark.parametrize("restored_by", ["claim", "reissue"])
def test_recovered_lease_expires(reopen: Reopen, clock: VirtualClock, restored_by: str) -> None:
    session, presented = held_by_a_client(reopen)
    engine, group = reopen(TOKEN)
    if restored_by == "reissue":
        reissue(engine, session, presented)
    engine.ack(*engine.claim(group, 9))
    lease = group.leases[presented[0].seq]
    clock.advance(group.queue.policy.lease_ms / 1000 - 1)
    engine.maintenance.run_once()
    assert lease.is_held
    clock.advance(2)
    engine.maintenance.run_once()
    assert not lease.is_held
    (again,) = engine.claim(group, 9)
    assert (again.seq, again.attempt) == (lease.seq, 2)


def test_failure_of_a_recovered_lease_costs_its_successor_no_attempt(reopen: Reopen) -> None:
    engine, group = reopen()
    session = session_of(engine)
    engine.put_drafts(group.queue, [Draft(b"", ordering_key="k")] * 2)
    (first,) = engine.claim(group, session=session)
    tails = [(first.seq, first.counter, 1)]
    (second,) = engine.settle_and_claim(group, (), 1, session=session, tails=tails).leases
    engine, group = reopen(TOKEN)
    assert engine.claim(group) == []
    engine.fail(group.leases[first.seq], delay_s=0)
    engine.ack(*engine.claim(group))
    assert [(each.seq, each.attempt) for each in engine.claim(group)] == [(second.seq, 1)]


def test_late_subscriber_receives_earlier_recoveries(reopen: Reopen) -> None:
    _, presented = held_by_a_client(reopen)
    engine, group = reopen(TOKEN)
    engine.claim(group, 9)
    assert engine.recovered_leases is not None
    (recovered,) = engine.recovered_leases.subscribe(lambda _: None)
    assert recovered.counter == presented[0].counter


def test_unexpected_session_is_not_awaited(reopen: Reopen) -> None:
    _, presented = held_by_a_client(reopen)
    engine, group = reopen(bytes(16))
    leases = engine.claim(group, 9)
    assert [(each.seq, each.attempt, each.is_suspect) for each in leases] == [
        (presented[0].seq, 2, True),
        (presented[0].seq + 1, 1, False),
    ]


@pytest.mark.parametrize("recovered", [False, True])
def test_presented_lease_is_reissued_in_the_current_epoch(
    reopen: Reopen, *, recovered: bool
) -> None:
    session, presented = held_by_a_client(reopen)
    engine, group = reopen(TOKEN)
    if recovered:
        engine.claim(group, 9)
    lease = reissue(engine, session, presented).leases[0]
    row = engine.store.latest(group.id, lease.seq)
    assert row is not None
    assert (row.epoch, row.counter, row.attempt) == (2, lease.counter, 1)
    if not recovered:
        assert [each.seq for each in engine.claim(group, 9)] == [lease.seq + 1]
    engine.interrupted()  # the lease survives a rebuild
    assert lease.is_held
    engine.ack(lease)


def test_mismatched_lease_is_not_reissued(reopen: Reopen) -> None:
    session, (held,) = held_by_a_client(reopen)
    engine, _ = reopen(TOKEN)
    other = session_of(engine, bytes(16))
    for wrong in (
        (session, [held._replace(counter=held.counter + 1)], 1),
        (session, [held._replace(seq=held.seq + 1)], 1),
        (session, [held._replace(seq=4711)], 1),
        (session, [held._replace(group=4711)], 1),
        (session, [held], 2),
        (other, [held], 1),
    ):
        assert reissue(engine, *wrong).leases == {}
    assert list(reissue(engine, session, [held]).leases) == [0]
    assert reissue(engine, session, [held]).leases == {}  # it has another counter now


def test_message_requeued_as_a_suspect_is_not_reissued(reopen: Reopen) -> None:
    session, presented = held_by_a_client(reopen)
    engine, group = reopen()
    (suspect, *_) = engine.claim(group, 9)
    engine.release([suspect])
    assert reissue(engine, session, presented).leases == {}
    (again,) = engine.claim(group, 9)
    assert (again.attempt, again.is_suspect) == (2, True)


def test_close_keeps_the_attempt_of_a_recovered_lease(reopen: Reopen, tmp_path: Path) -> None:
    _, presented = held_by_a_client(reopen)
    engine, group = reopen(TOKEN)
    engine.claim(group, 9)
    engine.close()
    with open_engine(tmp_path / "q.db", maintenance=False) as later:
        leases = later.claim(later.group(later.queue("q")), 9)
        assert [(each.seq, each.attempt) for each in leases] == [
            (presented[0].seq, 2),
            (presented[0].seq + 1, 1),
        ]


POLICY = QueuePolicy(max_attempts=4, max_crashes=2, retain_ms=86_400_000)


class Hosts:
    """Successive hosts of one database."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.reported: list[Notice] = []
        self.open()

    def open(self) -> None:
        self.engine: Engine = open_engine(self.path, maintenance=False)
        self.engine.events.on("*", self.reported.append)
        self.group: GroupState = self.engine.group(self.engine.queue("q", POLICY))

    def die(self) -> None:
        self.engine.events.close()
        self.engine.writer.close()
        self.engine.store.close(clean=False)
        self.open()

    def claim_for_listener(self, limit: int = 10) -> list[tuple[int, int]]:
        """Claim for a listener client; return the seqs and attempts."""
        session = self.engine.listener_session
        leases = self.engine.claim(self.group, limit, session=session)
        return [(lease.seq, lease.attempt) for lease in leases]

    def claim(self, limit: int = 10) -> list[tuple[int, int]]:
        """Claim for a consumer in the host."""
        return [(lease.seq, lease.attempt) for lease in self.engine.claim(self.group, limit)]

    def history(self, seq: int) -> list[tuple[int | None, int]]:
        return [(row.outcome, row.crashes) for row in self.engine.store.deliveries(seq)]

    def names(self) -> list[str]:
        self.engine.events.flush()
        return [notice.name for notice in self.reported]


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    one = Hosts(tmp_path / "q.db")
    one.engine.put_many(one.group.queue, [b"1", b"2", b"3"])
    yield one
    one.engine.close()


def test_listener_deliveries_return_together_and_in_order(hosts: Hosts) -> None:
    assert hosts.claim_for_listener() == [(1, 1), (2, 1), (3, 1)]
    hosts.die()
    assert hosts.claim_for_listener() == [(1, 2), (2, 2), (3, 2)]
    assert hosts.history(1) == [(Outcome.TIMED_OUT, 0), (None, 0)]
    assert hosts.names().count("lease_expired") == 3
    assert not {"suspect", "crashed_delivery"} & set(hosts.names())


def test_handler_and_listener_deliveries_are_distinguished(hosts: Hosts) -> None:
    assert hosts.claim(1) == [(1, 1)]
    assert hosts.claim_for_listener(1) == [(2, 1)]
    hosts.die()
    assert hosts.claim_for_listener() == [(1, 2)]  # the suspect's final attempt runs alone
    assert hosts.history(1) == [(Outcome.CRASHED, 1), (None, 1)]
    hosts.engine.settle_by_id(hosts.group, 1)
    assert hosts.claim_for_listener() == [(2, 2), (3, 1)]
    assert hosts.history(2) == [(Outcome.TIMED_OUT, 0), (None, 0)]


def test_max_attempts_holds_across_host_crashes(hosts: Hosts) -> None:
    for _ in range(4):
        assert len(hosts.claim_for_listener()) == 3
        hosts.die()
    assert hosts.claim_for_listener() == []
    hosts.engine.events.flush()
    (reason,) = {notice.fields["reason"] for notice in hosts.reported if notice.name == "dead"}
    assert reason == "max_attempts"


def test_released_message_is_not_a_suspect_for_the_next_host(
    hosts: Hosts,
) -> None:
    hosts.claim_for_listener()
    hosts.die()
    hosts.engine.release(
        hosts.engine.claim(hosts.group, 10, session=hosts.engine.listener_session)
    )
    assert hosts.history(1) == [(Outcome.TIMED_OUT, 0)]
    hosts.die()
    assert hosts.claim_for_listener() == [(1, 2), (2, 2), (3, 2)]
    assert "suspect" not in hosts.names()


def test_suspect_held_by_a_listener_client_gains_no_crash(hosts: Hosts) -> None:
    assert hosts.claim(1) == [(1, 1)]
    for attempt in (2, 3):
        hosts.die()
        assert hosts.claim_for_listener() == [(1, attempt)]
    assert hosts.history(1)[1:] == [(Outcome.TIMED_OUT, 1), (None, 1)]
    assert hosts.names().count("crashed_delivery") == 1


@pytest.mark.parametrize("rejected", [True, False])
def test_open_listener_delivery_can_be_settled_by_id(hosts: Hosts, *, rejected: bool) -> None:
    hosts.claim_for_listener()
    hosts.die()
    if rejected:
        hosts.engine.settle_by_id(hosts.group, 2, Rejected())
    else:
        hosts.engine.settle_by_id(hosts.group, 2)
        assert hosts.history(2) == [(Outcome.TIMED_OUT, 0), (Outcome.ACKED, 0)]
    assert hosts.claim_for_listener() == [(1, 2), (3, 2)]


def test_listener_session_does_not_expire(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hosts = Hosts(tmp_path / "q.db")
    hosts.engine.put_many(hosts.group.queue, [b"1"])
    hosts.claim_for_listener()
    for _ in range(3):
        hosts.die()
        late = hosts.engine.now_ms() + 2 * SESSION_TTL_MS
        monkeypatch.setattr(Engine, "now_ms", lambda _, late=late: late)
    assert hosts.claim_for_listener() == [(1, 2)]
    assert "suspect" not in hosts.names()
    hosts.engine.close()


def test_all_hosts_share_the_listener_session(hosts: Hosts) -> None:
    before = hosts.engine.listener_session, hosts.engine.session
    hosts.die()
    assert hosts.engine.listener_session == before[0]
    assert hosts.engine.session not in before
    assert hosts.engine.store.session_names([hosts.engine.listener_session]) == {
        before[0]: "listeners"
    }


@pytest.mark.parametrize("survives", [True, False])
def test_expiry_skips_a_message_whose_client_may_reconnect(reopen, survives):
    engine, group = reopen()
    session, seq = session_of(engine), engine.put(group.queue, b"x")
    (lease,) = engine.claim(group, session=session)
    engine.admin.set_expiry("q", seq, 1)
    engine, group = reopen(TOKEN if survives else bytes(16))
    engine.maintenance.run_once()
    assert len(engine.store.dead(group.queue.id, 0, 9)) == (not survives)
    task = reissue(engine, session, [PresentedLease(group.id, seq, lease.counter)])
    assert len(task.leases) == survives
