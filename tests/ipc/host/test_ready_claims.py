"""Requests that settle and claim ready messages, which the host commits together."""

import asyncio
import itertools
import select
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

import pytest

from embedq.broker.claims.large_bodies import LARGE_BODY_BYTES
from embedq.broker.limits.options import parse_limits
from embedq.broker.settlement.retries import CrashTask
from embedq.clock import SystemClock
from embedq.errors import StoreBusy, StoreFull
from embedq.ipc import protocol
from embedq.ipc.host import ready_claims
from embedq.ipc.routes import SOCKET
from embedq.message import Draft, ErrorInfo
from embedq.policy import QueuePolicy
from embedq.storage.ops import Start
from tests.app.postgres_cluster import execute
from tests.ipc.conftest import Host
from tests.ipc.hosts import Hosts, presented
from tests.ipc.peer import done
from tests.platforms import WINDOWS
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.routes import every_store_and_route

pytestmark = every_store_and_route


@pytest.fixture
def host(location, checked_route):
    host = Host(location, checked_route)
    with host.stack:
        host.start()
        yield host


class Consumer:
    """A raw client without a progress table, whose threads each hold one lease."""

    def __init__(self, peer, engine, group, threads=3):
        self.peer, self.group = peer, group.id
        engine.put_many(group.queue, [b"held"] * threads)
        self.leases = peer.settle_and_claim(group=group.id, most=threads, keep=True).leases
        assert len(self.leases) == threads

    def requests(self, **options):
        options = {"group": self.group, "most": 1, "keep": True, **options}
        return [
            protocol.SettleAndClaim(self.peer.n(), [done(lease, self.group)], **options)
            for lease in self.leases
        ]

    def responses(self, requests):
        return [self.peer.response_to(request.n) for request in requests]

    def run(self, requests):
        self.peer.send(*requests)
        return self.responses(requests)


@pytest.fixture
def consumer(host):
    return Consumer(host.peer(), host.engine, host.group)


@pytest.fixture
def claims(host, consumer, monkeypatch):
    """The sizes of the claims in each later commit that has any."""
    sizes, commit = [], host.engine.store.commit

    def record(ops):
        if found := [len(op.fresh) + len(op.again) for op in ops if isinstance(op, Start)]:
            sizes.append(found)
        commit(ops)

    monkeypatch.setattr(host.engine.store, "commit", record)
    return sizes


def put(host, *bodies):
    return list(host.engine.put_many(host.queue, bodies or [b"a", b"b", b"c"]))


def received(responses):
    """Return the body and the attempt of each response's message."""
    return [[(each.message.body, each.attempt) for each in one.leases] for one in responses]


ABC = [[(b"a", 1)], [(b"b", 1)], [(b"c", 1)]]


@contextmanager
def blocked_commit(host):
    """Block the next commit. Yields an event that is set when it has started."""
    store, started, resume = host.engine.store, threading.Event(), threading.Event()
    commit = store.commit

    def wait(ops):
        if any(isinstance(op, Start) for op in ops):
            started.set()
            resume.wait(TIMEOUT_S)
        commit(ops)

    store.commit = wait
    try:
        yield started
    finally:
        store.commit = commit
        resume.set()


@pytest.fixture(params=["server thread", "writer thread"])
def committer(request, host, monkeypatch):
    if request.param == "writer thread":
        monkeypatch.setattr(host.engine.writer, "try_run", lambda _: False)
    return request.param


def delay_next_batch(writer, size, monkeypatch):
    """Make the writer thread wait for `size` tasks. It can otherwise wake after the first one."""
    collect = writer._collect

    def collect_all(batch):
        monkeypatch.setattr(writer, "_collect", collect)
        wait_until(lambda: len(writer._tasks) >= size)
        return collect(batch)

    monkeypatch.setattr(writer, "_collect", collect_all)


def test_requests_share_one_commit_and_get_their_own_results(
    host, consumer, claims, committer, monkeypatch
):
    put(host, b"a", b"b", b"c", b"d")
    if committer == "writer thread":
        delay_next_batch(host.engine.writer, 3, monkeypatch)
    requests = consumer.requests(wait_ms=None)
    requests[1].endings.append(protocol.WireDisposition(host.group_id, 4711, 4711))
    requests[2].endings[:0] = requests[0].endings
    responses = consumer.run(requests)
    assert received(responses) == ABC
    assert [each.stale for each in responses] == [[], [1], [0]]
    assert claims == [[1, 1, 1]]
    assert host.group.acked == 3
    session = host.server._sessions.by_token[consumer.peer.token]
    assert len(session.leases) == 3
    assert not any([session.settling, session.committing, session.waiters, session.tasks])


@pytest.mark.usefixtures("committer")
def test_request_of_a_pool_gets_several_messages_in_one_claim(host, consumer, claims):
    put(host, b"a", b"b", b"c", b"d")
    endings = [done(lease, host.group_id) for lease in consumer.leases]
    request = protocol.SettleAndClaim(consumer.peer.n(), endings, host.group_id, 3, keep=True)
    (response,) = consumer.run([request])
    assert received([response]) == [[(b"a", 1), (b"b", 1), (b"c", 1)]]
    assert (claims, host.group.acked, response.waited) == ([[3]], 3, False)


def test_lease_options_are_not_shared(host, consumer):
    seqs = put(host)
    options = [{"keep": False}, {"lease_ms": 7_000_000}, {}]
    responses = consumer.run([consumer.requests(**each)[at] for at, each in enumerate(options)])
    assert [each.leases[0].lease_ms > 6_000_000 for each in responses] == [False, True, False]
    assert [host.group.leases[seq].liveness_check is None for seq in seqs] == [True, False, False]


def test_requests_without_a_message_wait_or_end_like_single_claims(host):
    consumer = Consumer(host.peer(), host.engine, host.group, threads=4)
    put(host, b"a")
    served, waiting, cancelled, _ = consumer.requests(wait_ms=None)
    immediate = consumer.requests()[-1]
    consumer.peer.send(served, waiting, cancelled, protocol.Cancel(cancelled.n), immediate)
    responses = consumer.responses([served, cancelled, immediate])
    wait_until(lambda: host.group.waiters)
    assert host.group.acked == 4
    put(host, b"b")
    responses += consumer.responses([waiting])
    assert received(responses) == [[(b"a", 1)], [], [], [(b"b", 1)]]
    assert [each.stale for each in responses] == [[]] * 4
    assert (responses[0].waited, responses[3].waited) == (False, True)


def test_consumer_gets_no_more_messages_than_it_has_threads(host, consumer):
    other = Consumer(host.peer(), host.engine, host.group, threads=1)
    put(host, *[b"x"] * 9)
    requests, single = consumer.requests(), other.requests()
    consumer.peer.send(*requests)
    responses = other.run(single) + consumer.responses(requests)
    assert received(responses) == [[(b"x", 1)]] * 4
    assert len(host.group.leases) == 4


def test_rate_limit_applies(host, consumer, claims):
    host.engine.admin.set_limits("orders", "default", parse_limits(rate="2/h"))
    host.engine.claim(host.group)  # loads the index
    put(host)
    assert received(consumer.run(consumer.requests())) == [*ABC[:2], []]
    assert claims == [[1, 1]]
    assert host.group.acked == 3


def test_last_attempt_of_a_suspect_runs_alone(host, consumer):
    host.engine.queue("orders", QueuePolicy(max_crashes=2))
    put(host)
    crashed = host.engine.claim(host.group)
    host.engine.writer.run(CrashTask(host.engine, host.group, crashed, ErrorInfo("Crash", "")))
    assert sorted(received(consumer.run(consumer.requests()))) == [[], [], [(b"a", 2)]]


def test_messages_with_one_ordering_key_do_not_run_together(host, consumer):
    drafts = [Draft(b"a", ordering_key="k"), Draft(b"x", ordering_key="k"), Draft(b"b")]
    host.engine.put_drafts(host.queue, drafts)
    assert received(consumer.run(consumer.requests())) == [*ABC[:2], []]


def test_cancelled_and_expired_messages_are_skipped(host, consumer):
    host.engine.cancel(host.queue, *put(host, b"cancelled"))
    host.engine.put_drafts(host.queue, [Draft(b"expired", expires_at_ms=1)])
    put(host)
    assert sorted(received(consumer.run(consumer.requests()))) == ABC


def test_large_bodies_are_delivered(host, consumer):
    body = b"x" * (LARGE_BODY_BYTES + 1)
    for _ in ("first seen", "known"):
        put(host, body, body, body)
        responses = consumer.run(consumer.requests())
        assert received(responses) == [[(body, 1)]] * 3
        consumer.leases = [each.leases[0] for each in responses]


def test_invalid_request_does_not_affect_the_others(host, consumer):
    put(host)
    requests, lease = consumer.requests(), consumer.leases[0]
    requests[0].endings[0] = protocol.WireDisposition(
        host.group_id, lease.message.seq, lease.counter, what=99
    )
    failed, *responses = consumer.run(requests)
    assert failed.code == protocol.ProtocolError.code
    assert received(responses) == ABC[:2]
    assert [each.stale for each in responses] == [[], []]
    assert consumer.peer.settle_and_claim(done(lease, host.group_id)).stale == []


@pytest.mark.usefixtures("committer")
def test_failed_commit_is_reported_and_changes_nothing(host, consumer, monkeypatch):
    put(host)
    store = host.engine.store

    def refuse(_ops):
        store.refused += 1
        raise StoreFull("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(store, "commit", refuse)
        assert {each.code for each in consumer.run(consumer.requests())} == {StoreFull.code}
    responses = consumer.run(consumer.requests())
    assert sorted(received(responses)) == ABC
    assert [each.stale for each in responses] == [[]] * 3


def test_failed_check_of_the_messages_costs_no_attempt(host, consumer, monkeypatch):
    def fail(*_):
        raise StoreBusy("the database is locked")

    monkeypatch.setattr(ready_claims, "check_messages", lambda _, claim: ([], claim.leases))
    monkeypatch.setattr(ready_claims, "deliverable_leases", fail)
    put(host)
    responses = consumer.run(consumer.requests(wait_ms=None))
    assert sorted(received(responses)) == ABC
    assert [each.stale for each in responses] == [[]] * 3


@pytest.mark.usefixtures("committer")
def test_client_that_exits_during_the_commit_costs_no_attempt(host, consumer):
    put(host)
    session = host.server._sessions.by_token[consumer.peer.token]
    router = host.server._routers[SOCKET.prefix]
    fd = host.server._sessions.connections[session.route.prefix].fd_of(session.address)

    def has_disconnected():
        """A blocked server thread has not noticed it yet."""
        if host.route == "database":
            key = consumer.peer.socket._link.client
            return execute(host.path, f"SELECT pg_try_advisory_xact_lock_shared({key})")[0][0]
        watched = [router._monitor.fileno()] if WINDOWS else [fd]
        with suppress(OSError):  # a server thread that is not blocked has just closed it
            return not session.is_connected or select.select(watched, [], [], 0)[0]
        return False

    with blocked_commit(host) as started:
        consumer.peer.send(*consumer.requests())
        assert started.wait(TIMEOUT_S)
        consumer.peer.close()
        wait_until(has_disconnected)
    wait_until(lambda: host.group.acked == 3 and not (session.committing or session.tasks))
    if host.route == "database":  # the host learns of the exit when it sends the responses
        wait_until(lambda: not session.leases)
    assert session.leases == {}
    leases = []
    while len(leases) < 3:
        (lease,) = host.engine.wait_claim(host.group, 1, TIMEOUT_S)
        leases.append(lease)
    assert [(lease.attempt, lease.is_suspect) for lease in leases] == [(1, False)] * 3


def test_requests_that_are_resent_during_the_commit_run_once(host, consumer, monkeypatch):
    monkeypatch.setattr(host.engine.writer, "try_run", lambda _: False)
    put(host, b"a", b"b")
    requests, first = consumer.requests(wait_ms=None), consumer.peer
    with blocked_commit(host) as started:
        first.send(*requests)
        assert started.wait(TIMEOUT_S)
        consumer.peer = host.peer(session=first.token, numbers=first.numbers)
        consumer.peer.send(*requests)
    responses = consumer.responses(requests[:2])
    wait_until(lambda: host.group.waiters)
    put(host, b"c", b"d")
    assert received(responses + consumer.responses(requests[2:])) == ABC
    assert len(host.group.leases) == 3


def test_resent_requests_report_their_first_settlement(host, consumer):
    put(host, *[b"x"] * 6)
    requests = consumer.requests()
    consumer.run(requests)
    assert [each.stale for each in consumer.run(requests)] == [[]] * 3


def send_next(worker):
    (request,) = worker.requests(wait_ms=None)
    worker.peer.send(request)
    return request


def caller_of(host, worker):
    return host.server._sessions.by_token[worker.peer.token].caller


def run_together(workers):
    requests = [send_next(each) for each in workers]
    for worker, request in zip(workers, requests, strict=True):
        worker.leases = worker.peer.response_to(request.n).leases


@pytest.fixture
def workers(host, claims, monkeypatch):
    """Three worker processes, for which the host's next commit waits for an hour."""
    host.engine.maintenance.stop()
    created = [Consumer(host.peer(), host.engine, host.group, threads=1) for _ in range(3)]
    put(host, *[b"x"] * 9)
    monkeypatch.setattr(host.engine.writer, "linger_s", lambda **_: 3600)
    leader = host.server._requests.leader

    async def expect_all():
        leader._deadline = SystemClock.monotonic() + 3600
        for each in created:
            leader._expected.add(caller_of(host, each))
            caller_of(host, each).answered_by = leader._commits

    asyncio.run_coroutine_threadsafe(expect_all(), host.server._loop).result(TIMEOUT_S)
    run_together(created)
    yield created
    host.server._loop.call_soon_threadsafe(leader.close)


def test_commit_waits_for_the_workers_that_the_last_one_has_served(host, workers, claims):
    claims.clear()
    first = send_next(workers[0])
    wait_until(lambda: host.server._requests._claims.pending)
    run_together(workers[1:])
    assert received(workers[0].responses([first])) == [[(b"x", 1)]]
    assert claims == [[1, 1, 1]]


def test_thread_of_the_host_shares_the_commit_of_the_workers(host, workers, monkeypatch):
    monkeypatch.setattr("embedq.storage.writer._MAX_LEAD_S", TIMEOUT_S)
    writer = host.engine.writer
    with ThreadPoolExecutor(1) as pool:
        stored = pool.submit(host.engine.put, host.queue, b"own")
        wait_until(lambda: writer._tasks)
        commits = writer.commits
        run_together(workers)
        stored.result(TIMEOUT_S)
    assert writer.commits == commits + 1


def test_late_workers_are_not_expected_again(host, workers):
    leader = host.server._requests.leader
    host.server._loop.call_soon_threadsafe(setattr, leader, "_deadline", 0.0)
    wait_until(lambda: not leader._deadline)
    run_together(workers[:1])
    assert all(caller_of(host, each).credit < 0 for each in workers)
    wait_until(lambda: not host.engine.writer._has_leader)


def test_timer_ends_the_wait_for_a_worker(host, workers, monkeypatch):
    monkeypatch.setattr(host.engine.writer, "linger_s", lambda **_: 0.01)
    leader = host.server._requests.leader

    async def shorten():
        leader._timer.cancel()
        leader._timer, leader._deadline = None, SystemClock.monotonic() + 0.01
        host.server._requests.commit_pending()

    wait_until(lambda: leader._timer and leader._expected)
    asyncio.run_coroutine_threadsafe(shorten(), host.server._loop).result(TIMEOUT_S)
    wait_until(lambda: not host.engine.writer._has_leader)


def test_bye_does_not_overtake_a_waiting_settlement(host, workers):
    send_next(workers[0])
    workers[0].peer.bye()
    assert host.group.acked == 4
    wait_until(lambda: len(host.group.leases) == 5)
    assert {lease.attempt for lease in host.engine.claim(host.group, 9)} == {1}


def test_messages_that_are_checked_after_bye_are_released(host, consumer, monkeypatch):
    started, resume = threading.Event(), threading.Event()
    check = ready_claims.deliverable_leases

    def check_late(*args):
        started.set()
        resume.wait(TIMEOUT_S)
        return check(*args)

    monkeypatch.setattr(ready_claims, "deliverable_leases", check_late)
    host.engine.put_drafts(host.queue, [Draft(b"expired", expires_at_ms=1)])
    put(host)
    session = host.server._sessions.by_token[consumer.peer.token]
    consumer.peer.send(*consumer.requests(lease_ms=7_000_000))
    assert started.wait(TIMEOUT_S)
    consumer.peer.bye()
    resume.set()
    wait_until(lambda: session.leases or not host.group.leases)
    assert [lease.attempt for lease in host.engine.claim(host.group, 9)] == [1] * 3


def test_next_host_accepts_the_leases_of_a_ready_claim(location, checked_route):
    numbers = itertools.count(1)
    with closing(Hosts(location, checked_route)) as hosts:
        hosts.open()
        with hosts.peer(numbers=numbers) as peer:
            epoch = peer.hello().epoch
            consumer = Consumer(peer, hosts.engine, hosts.group)
            put(hosts, *[b"held"] * 3, b"a", b"b", b"c")
            consumer.leases = [each.leases[0] for each in consumer.run(consumer.requests())]
        group = hosts.open()
        held = [presented(group, lease, started=True) for lease in consumer.leases]
        with hosts.peer(session=peer.token, numbers=numbers) as consumer.peer:
            consumer.peer.hello(epoch=epoch, held=held)
            hosts.engine.release(hosts.engine.claim(group))  # loads the ready messages
            responses = consumer.run(consumer.requests())
        assert received(responses) == ABC
        assert [each.stale for each in responses] == [[]] * 3
        assert group.acked == 3
