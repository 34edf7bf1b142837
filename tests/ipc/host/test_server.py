"""The IPC server, tested with raw clients on each route."""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest

from embedq.broker.host import open_engine
from embedq.errors import QueueFull, WrongVersion
from embedq.ipc import protocol
from embedq.ipc.host.server import Server
from embedq.ipc.runtime_dir import find_host
from embedq.limits import MIB, Limits
from embedq.policy import QueuePolicy
from embedq.storage.rows import Row
from embedq.version import __version__
from tests.ipc.conftest import Host
from tests.ipc.peer import Peer, done, peer_of, released
from tests.polling import wait_until
from tests.routes import socket_only


def test_welcome_identifies_the_host(host: Host) -> None:
    peer = host.peer(hello=False)
    before = host.engine.now_ms()
    welcome = peer.hello()
    assert welcome.epoch == host.engine.store.epoch
    assert welcome.key == host.engine.store.key
    assert host.engine.store.session_names([welcome.session]) == {welcome.session: "peer"}
    assert before <= welcome.now_ms <= host.engine.now_ms()


@socket_only
def test_lock_file_names_the_socket_while_serving(unstarted: Host) -> None:
    assert find_host(unstarted.path) is None
    unstarted.start()
    found = find_host(unstarted.path)
    assert found is not None
    assert (found.epoch, found.endpoint) == (1, unstarted.server.endpoint)
    unstarted.server.stop()
    assert find_host(unstarted.path) is None
    assert not Path(found.endpoint.removeprefix("ipc://")).exists()


def test_put_returns_the_first_seq(host: Host) -> None:
    peer = host.peer()
    first = peer.put(host.queue_id, b"a", b"b", b"c")
    assert [m.body for m in host.engine.peek(host.queue)] == [b"a", b"b", b"c"]
    assert [m.seq for m in host.engine.peek(host.queue)] == [first, first + 1, first + 2]


def test_concurrent_puts_get_distinct_seqs(host: Host) -> None:
    peers = [host.peer() for _ in range(3)]
    for peer in peers:
        peer.send(*[protocol.Put(n, host.queue_id, 0, [b"%d" % n]) for n in range(1, 21)])
    seqs = []
    for peer in peers:
        responses = [peer.response_to(n) for n in range(1, 21)]
        mine = [a.first for a in responses if isinstance(a, protocol.PutResult)]
        assert mine == sorted(mine)
        seqs += mine
    assert sorted(seqs) == list(range(min(seqs), min(seqs) + 60))


def test_rows_keep_their_options(host: Host) -> None:
    peer = host.peer()
    row = Row(0, 0, 7, None, None, None, 3, None, b"urgent", "once", 1 << 50)
    response = peer.request(lambda n: protocol.PutRows(n, host.queue_id, [row, row]))
    assert isinstance(response, protocol.PutRowsResult)
    assert response.seqs[0] == response.seqs[1]
    assert response.known == [1]
    (message,) = host.engine.peek(host.queue)
    assert (message.priority, message.max_attempts) == (7, 3)


def test_settle_and_claim_in_one_request(host: Host) -> None:
    peer = host.peer()
    peer.put(host.queue_id, b"a", b"b")
    (lease,) = peer.settle_and_claim(group=host.group_id, most=1).leases
    assert (lease.message.body, lease.attempt, lease.suspect) == (b"a", 1, False)
    assert 0 < lease.lease_ms <= 30_000
    response = peer.settle_and_claim(done(lease, host.group_id), group=host.group_id, most=5)
    assert [each.message.body for each in response.leases] == [b"b"]
    assert response.stale == []
    assert host.group.acked == 1


def test_a_claim_waits_for_a_message(host: Host) -> None:
    peer, other = host.peer(), host.peer()
    n = peer.n()
    peer.send(protocol.SettleAndClaim(n, [], host.group_id, 1, None))
    assert not peer.receive(0.1)
    other.put(host.queue_id, b"late")
    response = peer.response_to(n)
    assert isinstance(response, protocol.SettleAndClaimResult)
    assert response.leases[0].message.body == b"late"


def test_claim_times_out_empty(host: Host) -> None:
    peer = host.peer()
    assert peer.settle_and_claim(group=host.group_id, most=1, wait_ms=20).leases == []


def test_cancelled_claim_still_settles(host: Host) -> None:
    peer = host.peer()
    peer.put(host.queue_id, b"a")
    (lease,) = peer.settle_and_claim(group=host.group_id, most=1).leases
    n = peer.n()
    peer.send(
        protocol.SettleAndClaim(n, [done(lease, host.group_id)], host.group_id, 1, None),
        protocol.Cancel(n),
    )
    response = peer.response_to(n)
    assert isinstance(response, protocol.SettleAndClaimResult)
    assert (response.leases, response.stale) == ([], [])
    assert host.group.acked == 1
    peer.put(host.queue_id, b"b")
    assert host.group.index.has_ready
    assert not host.group.waiters


def test_put_that_waits_for_a_full_queue_can_be_cancelled(host: Host) -> None:
    host.engine.queue("orders", QueuePolicy(max_length=2))
    host.engine.put(host.queue, b"first")
    peer = host.peer()
    put = protocol.Put(peer.n(), host.queue_id, 0, [b"a", b"b"])
    peer.send(put)
    wait_until(lambda: host.queue.blocked_puts)
    unknown = put.n + 1
    peer.send(protocol.Cancel(unknown), protocol.Cancel(put.n))
    response = peer.response_to(put.n)
    assert isinstance(response, protocol.ErrorResponse)
    assert response.code == QueueFull.code
    assert not host.queue.blocked_puts


def test_a_stale_token_changes_nothing(host: Host) -> None:
    peer, other = host.peer(), host.peer()
    peer.put(host.queue_id, b"a")
    (lease,) = peer.settle_and_claim(group=host.group_id, most=1).leases
    token = done(lease, host.group_id)
    assert other.settle_and_claim(token).stale == [0]  # belongs to another session
    wrong = protocol.WireDisposition(host.group_id, lease.message.seq + 1, lease.counter)
    assert peer.settle_and_claim(wrong, token).stale == [0]
    assert peer.settle_and_claim(token).stale == [0]
    assert host.group.acked == 1


def test_extend_moves_the_deadline(host: Host) -> None:
    peer = host.peer()
    peer.put(host.queue_id, b"a")
    (lease,) = peer.settle_and_claim(group=host.group_id, most=1, lease_ms=60_000).leases
    token = protocol.LeaseToken(host.group_id, lease.message.seq, lease.counter)
    assert isinstance(peer.request(lambda n: protocol.Extend(n, token, 500_000)), protocol.Ok)
    assert host.group.leases[lease.message.seq].deadline > host.engine.monotonic() + 400
    unknown = token.__class__(host.group_id, lease.message.seq, lease.counter + 1)
    response = peer.request(lambda n: protocol.Extend(n, unknown, 1))
    assert isinstance(response, protocol.ErrorResponse)
    assert response.code == "stale_lease"


@pytest.mark.slow
def test_only_auto_renewed_leases_survive_their_deadline(host: Host) -> None:
    peer = host.peer()
    peer.put(host.queue_id, b"kept", b"left")
    (kept,) = peer.settle_and_claim(group=host.group_id, most=1, lease_ms=100, keep=True).leases
    (left,) = peer.settle_and_claim(group=host.group_id, most=1, lease_ms=100).leases
    assert peer.get(protocol.LeasesLost).counters == [left.counter]
    assert host.group.leases[kept.message.seq].counter == kept.counter
    assert peer.settle_and_claim(done(kept, host.group_id)).stale == []


@pytest.mark.slow
def test_lease_check_stops_when_no_leases_are_held(host: Host) -> None:
    peer, sessions = host.peer(), host.server._sessions
    peer.put(host.queue_id, b"x")
    (lease,) = peer.settle_and_claim(group=host.group_id, most=1).leases
    wait_until(lambda: sessions._check_scheduled)
    # Like an idle worker, settle the last message and wait for the next.
    peer.send(
        protocol.SettleAndClaim(peer.n(), [done(lease, host.group_id)], host.group_id, 1, None)
    )
    wait_until(lambda: host.group.acked == 1 and not sessions._check_scheduled)


def test_bye_releases_leases_without_an_attempt(host: Host) -> None:
    peer = host.peer()
    peer.put(host.queue_id, b"a", b"b")
    peer.settle_and_claim(group=host.group_id, most=2, keep=True)
    peer.send(protocol.SettleAndClaim(peer.n(), [], host.group_id, 1, None))
    peer.bye()
    assert host.group.leases == {}
    assert not host.group.waiters
    again = host.peer().settle_and_claim(group=host.group_id, most=5).leases
    assert [lease.attempt for lease in again] == [1, 1]
    assert host.server.stats.sessions == 1


def test_resent_put_is_stored_once(host: Host) -> None:
    peer = host.peer()
    put = protocol.Put(peer.n(), host.queue_id, 0, [b"once"])
    peer.send(put)
    first = peer.response_to(put.n)
    peer.send(put)
    assert peer.response_to(put.n) == first
    row = Row(0, 0, 0, None, None, None, None, None, b"row")
    rows = protocol.PutRows(peer.n(), host.queue_id, [row])
    peer.send(rows, rows)
    result = peer.response_to(rows.n)
    peer.send(rows)
    assert peer.response_to(rows.n) == result
    assert host.queue.stored == 2


@pytest.mark.slow
def test_session_resumes_on_a_new_connection(host: Host) -> None:
    numbers = itertools.count(1)
    peer = host.peer(numbers=numbers)
    put = protocol.Put(peer.n(), host.queue_id, 0, [b"a", b"b", b"c"])
    peer.send(put)
    stored = peer.response_to(put.n)
    kept, lost = peer.settle_and_claim(group=host.group_id, most=2, keep=True).leases
    peer.close()
    reconnected = host.peer(session=peer.token, numbers=numbers, hello=False)
    epoch = host.engine.store.epoch
    held = [
        protocol.HeldLease(host.group_id, 4711, 4711, started=False),
        protocol.HeldLease(host.group_id, kept.message.seq, kept.counter, started=True),
    ]
    welcome = reconnected.hello(epoch=epoch, held=held)
    assert welcome.tokens == [(1, kept.counter)]
    reconnected.send(put)
    assert reconnected.response_to(put.n) == stored
    assert reconnected.settle_and_claim(
        done(kept, host.group_id), done(lost, host.group_id)
    ).stale == [1]
    again = reconnected.settle_and_claim(group=host.group_id, most=5).leases
    assert {lease.message.seq: lease.attempt for lease in again} == {
        lost.message.seq: 1,
        lost.message.seq + 1: 1,
    }
    assert host.server.stats.sessions == 1


def test_resent_settlement_gets_the_same_result(host: Host) -> None:
    numbers = itertools.count(1)
    peer = host.peer(numbers=numbers)
    peer.put(host.queue_id, b"a", b"b")
    first, second = peer.settle_and_claim(group=host.group_id, most=2).leases
    settle = protocol.SettleAndClaim(peer.n(), [done(first, host.group_id)], host.group_id, 1)
    peer.send(settle)
    peer.response_to(settle.n)
    peer.close()
    reconnected = host.peer(session=peer.token, numbers=numbers, hello=False)
    reconnected.hello(
        epoch=1,
        held=[protocol.HeldLease(host.group_id, second.message.seq, second.counter, started=True)],
    )
    reconnected.send(settle)
    response = reconnected.response_to(settle.n)
    assert isinstance(response, protocol.SettleAndClaimResult)
    assert response.stale == []
    assert reconnected.settle_and_claim(done(second, host.group_id)).stale == []


def reconnect(host: Host, peer: Peer) -> Peer:
    peer.close()
    reconnected = host.peer(session=peer.token, numbers=peer.numbers, hello=False)
    reconnected.hello(epoch=host.engine.store.epoch)
    return reconnected


def running_requests(host: Host, peer: Peer) -> list[int]:
    """Wait until the host has read all frames, and return the requests that it still runs."""
    peer.settle_and_claim()
    return list(host.server._sessions.by_token[peer.token].tasks)


@pytest.mark.parametrize("responds_first", [False, True])
def test_claim_that_is_running_during_a_reconnect_runs_once(host: Host, responds_first) -> None:
    peer = host.peer()
    claim = protocol.SettleAndClaim(peer.n(), [], host.group_id, 1, wait_ms=None, keep=True)
    peer.send(claim)
    wait_until(lambda: host.group.waiters)
    peer = reconnect(host, peer)
    if not responds_first:
        peer.send(claim)
        assert running_requests(host, peer) == [claim.n]
    host.engine.put_many(host.queue, [b"a", b"b"])
    (lease,) = peer.response_to(claim.n).leases
    if responds_first:
        peer.send(claim)
    assert running_requests(host, peer) == []
    assert list(host.group.leases) == [lease.message.seq]


def test_claim_runs_again_if_a_second_reconnect_loses_its_response(host: Host) -> None:
    peer = host.peer()
    claim = protocol.SettleAndClaim(peer.n(), [], host.group_id, 1, wait_ms=None, keep=True)
    peer.send(claim)
    wait_until(lambda: host.group.waiters)
    peer = reconnect(host, peer)
    host.engine.put(host.queue, b"a")
    peer.response_to(claim.n)
    peer = reconnect(host, peer)
    peer.send(claim)
    (lease,) = peer.response_to(claim.n).leases
    assert (lease.message.body, lease.attempt) == (b"a", 1)


def test_put_that_fails_during_a_reconnect_is_not_stored_when_resent(host: Host) -> None:
    host.engine.queue("orders", QueuePolicy(max_length=1))
    first = host.engine.put(host.queue, b"first")
    peer = host.peer()
    row = Row(0, 0, 0, None, None, None, None, None, b"second")
    put = protocol.PutRows(peer.n(), host.queue_id, [row], wait_ms=None)
    peer.send(put)
    wait_until(lambda: host.queue.blocked_puts)
    peer = reconnect(host, peer)
    peer.send(protocol.Cancel(put.n))  # ends the wait as a timeout does
    assert isinstance(peer.response_to(put.n), protocol.ErrorResponse)
    host.engine.cancel(host.queue, first)
    peer.send(put)
    assert running_requests(host, peer) == []
    assert host.queue.stored == 0


def test_request_before_hello_is_refused(host: Host) -> None:
    peer = host.peer(hello=False)
    peer.send(protocol.Put(1, host.queue_id, 0, [b"x"]))
    assert peer.get(protocol.Refused).code == "no_session"
    peer.hello()
    peer.put(host.queue_id, b"x")


def test_another_release_is_refused_without_affecting_other_clients(host: Host) -> None:
    other, peer = host.peer(), host.peer(hello=False)
    peer.send(protocol.Hello("47.11.0", peer.token, "new", 1))
    refused = peer.get(protocol.Refused)
    assert refused.code == WrongVersion.code
    assert f"runs embedq {__version__}, but this process runs embedq 47.11.0" in refused.message
    other.put(host.queue_id, b"unaffected")
    assert host.server.stats.refused == 1


def test_another_patch_release_is_accepted(host: Host) -> None:
    major, minor, *_ = __version__.split(".")
    peer = host.peer(hello=False)
    peer.hello(release=f"{major}.{minor}.4711")
    peer.put(host.queue_id, b"x")
    assert host.queue.stored == 1


def test_malformed_message_ends_only_its_session(host: Host) -> None:
    good, bad = host.peer(), host.peer()
    good.put(host.queue_id, b"a")
    (held,) = bad.settle_and_claim(group=host.group_id, most=1, keep=True).leases
    bad.send_bytes(b"\xc1 this is no MessagePack")
    assert bad.get(protocol.Refused).code == "protocol_error"
    (again,) = good.settle_and_claim(group=host.group_id, most=1, wait_ms=20_000).leases
    assert again.message.seq == held.message.seq
    if host.route == "socket":
        bad.socket.send_multipart([b"two", b"parts"])
    else:
        bad.send_bytes(b"")
    assert bad.get(protocol.Refused).code == "protocol_error"
    bad.hello()
    assert bad.settle_and_claim(done(held, host.group_id)).stale == [0]
    assert good.settle_and_claim(done(again, host.group_id)).stale == []
    assert host.server.stats.refused == 2


@pytest.mark.slow
@pytest.mark.parametrize("limits", [Limits(body_bytes=MIB, batch_bytes=MIB)], ids=["1 MiB"])
def test_oversized_message_closes_only_its_connection(host: Host) -> None:
    good, bad = host.peer(), host.peer(hello=False)
    bad.hello()
    bad.send_bytes(bytes(protocol.request_limit(host.engine.limits) + 1))
    wait_until(lambda: host.server.stats.sessions == 1)
    good.put(host.queue_id, b"still served")


def test_invalid_request_does_not_affect_its_batch(host: Host) -> None:
    peer = host.peer()
    unknown = peer.request(lambda n: protocol.Put(n, 4711, 0, [b"x"]))
    assert isinstance(unknown, protocol.ErrorResponse)
    assert unknown.code == "queue_not_found"
    large = bytes(host.engine.limits.body_bytes + 1)
    peer.send(
        protocol.Put(101, host.queue_id, 0, [large]),
        protocol.Put(102, host.queue_id, 0, [b"small"]),
        protocol.Put(103, host.queue_id, 1 << 40, [b"no kind"]),
    )
    assert [type(peer.response_to(n)).__name__ for n in (101, 102, 103)] == [
        "ErrorResponse",
        "PutResult",
        "ErrorResponse",
    ]
    bad = Row(0, 0, 99, None, None, None, None, None, b"priority 99")
    response = peer.request(lambda n: protocol.PutRows(n, host.queue_id, [bad]))
    assert isinstance(response, protocol.ErrorResponse)
    assert response.code == "invalid_option"
    gone = peer.request(lambda n: protocol.SettleAndClaim(n, [], 4711, 1))
    assert isinstance(gone, protocol.ErrorResponse)
    assert gone.code == "group_not_found"


def test_released_message_is_redelivered_as_attempt_one(host: Host) -> None:
    peer = host.peer()
    peer.put(host.queue_id, b"a")
    (lease,) = peer.settle_and_claim(group=host.group_id, most=1).leases
    (again,) = peer.settle_and_claim(
        released(lease, host.group_id), group=host.group_id, most=1, wait_ms=20_000
    ).leases
    assert (again.attempt, again.message.seq) == (1, lease.message.seq)
    assert again.counter > lease.counter


def test_shutdown_is_sent_to_every_client(host: Host) -> None:
    peers = [host.peer() for _ in range(3)]
    host.server.stop("tests are over")
    assert [peer.get(protocol.Shutdown).reason for peer in peers] == ["tests are over"] * 3


def test_server_survives_an_exception_in_a_request_task(host: Host) -> None:
    peer = host.peer()

    def broken(*_: object, **__: object) -> None:
        raise RuntimeError("planted")

    host.server._requests.group = broken
    response = peer.request(lambda n: protocol.SettleAndClaim(n, [], 0, 1))
    assert isinstance(response, protocol.ErrorResponse)
    assert "planted" in response.message
    peer.put(host.queue_id, b"a")


def test_stats_count_open_connections(host: Host) -> None:
    with host.peer():
        wait_until(lambda: host.server.stats.connections == 1)
    wait_until(lambda: host.server.stats.connections == 0)


@pytest.mark.slow
def test_put_resent_to_the_next_host_is_stored_once(host: Host) -> None:
    numbers = itertools.count(1)
    peer = host.peer(numbers=numbers)
    put = protocol.Put(peer.n(), host.queue_id, 0, [b"a", b"b"])
    row = Row(0, 0, 5, None, None, None, None, None, b"row", "key", 1 << 50)
    rows = protocol.PutRows(peer.n(), host.queue_id, [row, row])
    peer.send(put, rows)
    wait_until(lambda: host.queue.stored == 3)
    peer.close()
    host.server.stop()
    host.engine.close()
    with open_engine(host.path) as engine:
        server = Server(engine, host.path)
        server.start()
        resumed = {"session": peer.token, "numbers": numbers}
        try:
            with peer_of(server, host.path, host.route, **resumed) as reconnected:
                reconnected.hello()
                reconnected.send(put, rows)
                stored = reconnected.response_to(put.n)
                result = reconnected.response_to(rows.n)
                assert isinstance(stored, protocol.PutResult)
                assert isinstance(result, protocol.PutRowsResult)
                messages = {m.seq: m.body for m in engine.peek(engine.queue("orders"))}
                assert messages == {
                    stored.first: b"a",
                    stored.first + 1: b"b",
                    result.seqs[0]: b"row",
                }
                assert (result.seqs[0], result.known) == (result.seqs[1], [1])
                # The watermark of the next put lets the host discard both results.
                reconnected.put(engine.queue("orders").id, b"c", seen=rows.n)
                (session,) = server._sessions.by_token.values()
                assert len(session.request_log.results) == 1
        finally:
            server.stop()


def test_early_requests_are_processed_after_welcome(host: Host) -> None:
    peer = host.peer(hello=False)
    peer.send(protocol.Hello(__version__, peer.token, "hasty", 1))
    peer.send(protocol.Put(1, host.queue_id, 0, [b"early"]))
    assert isinstance(peer.find(lambda _: True), protocol.Welcome)
    assert isinstance(peer.response_to(1), protocol.PutResult)


def test_pipelined_requests_are_all_read(host: Host) -> None:
    peers = [host.peer() for _ in range(3)]
    count, window = 300, 4
    sent, got = [0] * 3, [0] * 3
    while min(got) < count:
        for at, peer in enumerate(peers):
            while sent[at] - got[at] < window and sent[at] < count:
                sent[at] += 1
                peer.send(protocol.SettleAndClaim(sent[at], [], seen=got[at]))
            if got[at] < count and (peer.inbox or peer.receive(5.0)):
                got[at] += len(peer.inbox)
                peer.inbox.clear()
            else:
                assert got[at] == count, "a request stayed unread"
