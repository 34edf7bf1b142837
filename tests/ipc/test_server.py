"""The IPC server, tested with raw clients over real sockets."""

from __future__ import annotations

import itertools
import time
from pathlib import Path

from embedq.broker.host import open_engine
from embedq.ipc import protocol
from embedq.ipc.host.server import Server
from embedq.ipc.runtime_dir import find_host
from embedq.storage.rows import Row
from tests.ipc.conftest import Served
from tests.ipc.peer import Peer, done, eventually, released


def test_welcome_identifies_the_host(served: Served) -> None:
    peer = served.peer(hello=False)
    welcome = peer.hello()
    assert welcome.version == protocol.VERSIONS[0]
    assert welcome.epoch == served.desk.store.epoch
    assert welcome.key == served.desk.store.key
    assert served.desk.store.session_names([welcome.session]) == {welcome.session: "peer"}
    assert abs(welcome.now_ms - served.desk.now_ms()) < 5_000


def test_lock_file_names_the_socket_while_serving(unstarted: Served) -> None:
    assert find_host(unstarted.path) is None
    unstarted.start()
    found = find_host(unstarted.path)
    assert found is not None
    assert (found.epoch, found.endpoint) == (1, unstarted.server.endpoint)
    unstarted.server.stop()
    assert find_host(unstarted.path) is None
    assert not Path(found.endpoint.removeprefix("ipc://")).exists()


def test_put_returns_the_first_seq(served: Served) -> None:
    peer = served.peer()
    first = peer.put(served.q, b"a", b"b", b"c")
    assert [m.body for m in served.desk.peek(served.queue)] == [b"a", b"b", b"c"]
    assert [m.seq for m in served.desk.peek(served.queue)] == [first, first + 1, first + 2]


def test_concurrent_puts_get_distinct_seqs(served: Served) -> None:
    peers = [served.peer() for _ in range(3)]
    for peer in peers:
        peer.send(*[protocol.Put(n, served.q, 0, [b"%d" % n]) for n in range(1, 21)])
    seqs = []
    for peer in peers:
        answers = [peer.answer_to(n) for n in range(1, 21)]
        mine = [a.first for a in answers if isinstance(a, protocol.PutResult)]
        assert mine == sorted(mine)
        seqs += mine
    assert sorted(seqs) == list(range(min(seqs), min(seqs) + 60))


def test_rows_keep_their_options(served: Served) -> None:
    peer = served.peer()
    row = Row(0, 0, 7, None, None, None, 3, None, b"urgent", "once", 1 << 50)
    answer = peer.ask(lambda n: protocol.PutRows(n, served.q, [row, row]))
    assert isinstance(answer, protocol.PutRowsResult)
    assert answer.seqs[0] == answer.seqs[1]
    assert answer.known == [1]
    (message,) = served.desk.peek(served.queue)
    assert (message.priority, message.max_attempts) == (7, 3)


def test_settle_and_claim_in_one_request(served: Served) -> None:
    peer = served.peer()
    peer.put(served.q, b"a", b"b")
    (lease,) = peer.exchange(group=served.g, most=1).leases
    assert (lease.message.body, lease.attempt, lease.suspect) == (b"a", 1, False)
    assert 29_000 < lease.lease_ms <= 30_000
    answer = peer.exchange(done(lease, served.g), group=served.g, most=5)
    assert [each.message.body for each in answer.leases] == [b"b"]
    assert answer.stale == []
    assert served.group.acked == 1


def test_a_claim_waits_for_a_message(served: Served) -> None:
    peer, other = served.peer(), served.peer()
    n = peer.n()
    peer.send(protocol.SettleAndClaim(n, [], served.g, 1, None))
    assert not peer.receive(0.1)
    other.put(served.q, b"late")
    answer = peer.answer_to(n)
    assert isinstance(answer, protocol.SettleAndClaimResult)
    assert answer.leases[0].message.body == b"late"


def test_claim_times_out_empty(served: Served) -> None:
    peer = served.peer()
    began = time.monotonic()
    assert peer.exchange(group=served.g, most=1, wait_ms=150).leases == []
    assert time.monotonic() - began >= 0.14


def test_cancelled_claim_still_settles(served: Served) -> None:
    peer = served.peer()
    peer.put(served.q, b"a")
    (lease,) = peer.exchange(group=served.g, most=1).leases
    n = peer.n()
    peer.send(
        protocol.SettleAndClaim(n, [done(lease, served.g)], served.g, 1, None), protocol.Cancel(n)
    )
    answer = peer.answer_to(n)
    assert isinstance(answer, protocol.SettleAndClaimResult)
    assert (answer.leases, answer.stale) == ([], [])
    assert served.group.acked == 1
    peer.put(served.q, b"b")
    assert served.group.index.has_ready
    assert not served.group.waiters


def test_a_stale_token_changes_nothing(served: Served) -> None:
    peer, other = served.peer(), served.peer()
    peer.put(served.q, b"a")
    (lease,) = peer.exchange(group=served.g, most=1).leases
    token = done(lease, served.g)
    assert other.exchange(token).stale == [0]  # belongs to another session
    wrong = protocol.WireDisposition(served.g, lease.message.seq + 1, lease.counter)
    assert peer.exchange(wrong, token).stale == [0]
    assert peer.exchange(token).stale == [0]
    assert served.group.acked == 1


def test_extend_moves_the_deadline(served: Served) -> None:
    peer = served.peer()
    peer.put(served.q, b"a")
    (lease,) = peer.exchange(group=served.g, most=1, lease_ms=60_000).leases
    token = protocol.LeaseToken(served.g, lease.message.seq, lease.counter)
    assert isinstance(peer.ask(lambda n: protocol.Extend(n, token, 500_000)), protocol.Ok)
    assert served.group.leases[lease.message.seq].deadline > served.desk.monotonic() + 400
    unknown = token.__class__(served.g, lease.message.seq, lease.counter + 1)
    answer = peer.ask(lambda n: protocol.Extend(n, unknown, 1))
    assert isinstance(answer, protocol.ErrorResponse)
    assert answer.code == "stale_lease"


def test_only_auto_renewed_leases_survive_their_deadline(served: Served) -> None:
    peer = served.peer()
    peer.put(served.q, b"kept", b"left")
    (kept,) = peer.exchange(group=served.g, most=1, lease_ms=100, keep=True).leases
    (left,) = peer.exchange(group=served.g, most=1, lease_ms=100).leases
    assert peer.get(protocol.LeasesLost).counters == [left.counter]
    assert served.group.leases[kept.message.seq].counter == kept.counter
    assert peer.exchange(done(kept, served.g)).stale == []


def test_lease_check_stops_when_no_leases_are_held(served: Served) -> None:
    peer, sessions = served.peer(), served.server._sessions
    peer.put(served.q, b"x")
    (lease,) = peer.exchange(group=served.g, most=1).leases
    assert sessions._check_scheduled
    # Like an idle worker, settle the last message and wait for the next.
    peer.send(protocol.SettleAndClaim(peer.n(), [done(lease, served.g)], served.g, 1, None))
    eventually(lambda: served.group.acked == 1 and not sessions._check_scheduled)


def test_bye_releases_leases_without_an_attempt(served: Served) -> None:
    peer = served.peer()
    peer.put(served.q, b"a", b"b")
    peer.exchange(group=served.g, most=2, keep=True)
    peer.send(protocol.SettleAndClaim(peer.n(), [], served.g, 1, None))
    peer.bye()
    assert served.group.leases == {}
    assert not served.group.waiters
    again = served.peer().exchange(group=served.g, most=5).leases
    assert [lease.attempt for lease in again] == [1, 1]
    assert served.server.stats.sessions == 1


def test_resent_put_is_stored_once(served: Served) -> None:
    peer = served.peer()
    put = protocol.Put(peer.n(), served.q, 0, [b"once"])
    peer.send(put)
    first = peer.answer_to(put.n)
    peer.send(put)
    assert peer.answer_to(put.n) == first
    row = Row(0, 0, 0, None, None, None, None, None, b"row")
    rows = protocol.PutRows(peer.n(), served.q, [row])
    peer.send(rows, rows)
    told = peer.answer_to(rows.n)
    peer.send(rows)
    assert peer.answer_to(rows.n) == told
    assert served.queue.stored == 2


def test_session_resumes_on_a_new_connection(served: Served) -> None:
    numbers = itertools.count(1)
    peer = served.peer(numbers=numbers)
    put = protocol.Put(peer.n(), served.q, 0, [b"a", b"b", b"c"])
    peer.send(put)
    stored = peer.answer_to(put.n)
    kept, lost = peer.exchange(group=served.g, most=2, keep=True).leases
    peer.close()
    back = served.peer(session=peer.token, numbers=numbers, hello=False)
    epoch = served.desk.store.epoch
    held = [
        protocol.HeldLease(served.g, 4711, 4711, started=False),
        protocol.HeldLease(served.g, kept.message.seq, kept.counter, started=True),
    ]
    welcome = back.hello(epoch=epoch, held=held)
    assert welcome.tokens == [(1, kept.counter)]
    back.send(put)
    assert back.answer_to(put.n) == stored
    assert back.exchange(done(kept, served.g), done(lost, served.g)).stale == [1]
    again = back.exchange(group=served.g, most=5).leases
    assert {lease.message.seq: lease.attempt for lease in again} == {
        lost.message.seq: 1,
        lost.message.seq + 1: 1,
    }
    assert served.server.stats.sessions == 1


def test_resent_settlement_gets_the_same_result(served: Served) -> None:
    numbers = itertools.count(1)
    peer = served.peer(numbers=numbers)
    peer.put(served.q, b"a", b"b")
    first, second = peer.exchange(group=served.g, most=2).leases
    settle = protocol.SettleAndClaim(peer.n(), [done(first, served.g)], served.g, 1)
    peer.send(settle)
    peer.answer_to(settle.n)
    peer.close()
    back = served.peer(session=peer.token, numbers=numbers, hello=False)
    back.hello(
        epoch=1,
        held=[protocol.HeldLease(served.g, second.message.seq, second.counter, started=True)],
    )
    back.send(settle)
    answer = back.answer_to(settle.n)
    assert isinstance(answer, protocol.SettleAndClaimResult)
    assert answer.stale == []
    assert back.exchange(done(second, served.g)).stale == []


def test_request_before_hello_is_refused(served: Served) -> None:
    peer = served.peer(hello=False)
    peer.send(protocol.Put(1, served.q, 0, [b"x"]))
    assert peer.get(protocol.Refused).code == "no_session"
    peer.hello()
    peer.put(served.q, b"x")


def test_unknown_version_is_refused(served: Served) -> None:
    peer = served.peer(hello=False)
    peer.send(protocol.Hello([4711], peer.token, "new", 1))
    refused = peer.get(protocol.Refused)
    assert refused.code == "wrong_version"
    assert refused.versions == list(protocol.VERSIONS)
    assert peer.hello(versions=[4711, *protocol.VERSIONS]).version == protocol.VERSIONS[0]


def test_malformed_message_ends_only_its_session(served: Served) -> None:
    good, bad = served.peer(), served.peer()
    good.put(served.q, b"a")
    (held,) = bad.exchange(group=served.g, most=1, keep=True).leases
    bad.socket.send(b"\xc1 this is no MessagePack")
    assert bad.get(protocol.Refused).code == "protocol_error"
    (again,) = good.exchange(group=served.g, most=1, wait_ms=20_000).leases
    assert again.message.seq == held.message.seq
    bad.socket.send_multipart([b"two", b"parts"])
    assert bad.get(protocol.Refused).code == "protocol_error"
    bad.hello()
    assert bad.exchange(done(held, served.g)).stale == [0]
    assert good.exchange(done(again, served.g)).stale == []
    assert served.server.stats.refused == 2


def test_oversized_message_closes_only_its_connection(served: Served) -> None:
    good, bad = served.peer(), served.peer(hello=False)
    bad.hello()
    bad.socket.send(bytes(served.desk.limits.batch_bytes + protocol.OVERHEAD + 1))
    eventually(lambda: served.server.stats.sessions == 1)
    good.put(served.q, b"still served")


def test_invalid_request_does_not_affect_its_batch(served: Served) -> None:
    peer = served.peer()
    unknown = peer.ask(lambda n: protocol.Put(n, 4711, 0, [b"x"]))
    assert isinstance(unknown, protocol.ErrorResponse)
    assert unknown.code == "queue_not_found"
    large = bytes(served.desk.limits.body_bytes + 1)
    peer.send(
        protocol.Put(101, served.q, 0, [large]),
        protocol.Put(102, served.q, 0, [b"small"]),
        protocol.Put(103, served.q, 1 << 40, [b"no kind"]),
    )
    assert [type(peer.answer_to(n)).__name__ for n in (101, 102, 103)] == [
        "ErrorResponse",
        "PutResult",
        "ErrorResponse",
    ]
    bad = Row(0, 0, 99, None, None, None, None, None, b"priority 99")
    answer = peer.ask(lambda n: protocol.PutRows(n, served.q, [bad]))
    assert isinstance(answer, protocol.ErrorResponse)
    assert answer.code == "invalid_option"
    gone = peer.ask(lambda n: protocol.SettleAndClaim(n, [], 4711, 1))
    assert isinstance(gone, protocol.ErrorResponse)
    assert gone.code == "group_not_found"


def test_released_message_is_redelivered_as_attempt_one(served: Served) -> None:
    peer = served.peer()
    peer.put(served.q, b"a")
    (lease,) = peer.exchange(group=served.g, most=1).leases
    (again,) = peer.exchange(
        released(lease, served.g), group=served.g, most=1, wait_ms=20_000
    ).leases
    assert (again.attempt, again.message.seq) == (1, lease.message.seq)
    assert again.counter > lease.counter


def test_shutdown_is_sent_to_every_client(served: Served) -> None:
    peers = [served.peer() for _ in range(3)]
    served.server.stop("tests are over")
    assert [peer.get(protocol.Shutdown).reason for peer in peers] == ["tests are over"] * 3


def test_server_survives_an_exception_in_a_request_task(served: Served) -> None:
    peer = served.peer()

    def broken(*_: object, **__: object) -> None:
        raise RuntimeError("planted")

    served.server._requests.group = broken
    answer = peer.ask(lambda n: protocol.SettleAndClaim(n, [], 0, 1))
    assert isinstance(answer, protocol.ErrorResponse)
    assert "planted" in answer.message
    peer.put(served.q, b"a")


def test_stats_count_open_connections(served: Served) -> None:
    with Peer(served.server.endpoint) as peer:
        peer.hello()
        eventually(lambda: served.server.stats.connections == 1)
    eventually(lambda: served.server.stats.connections == 0)


def test_put_resent_to_the_next_host_is_stored_once(served: Served) -> None:
    numbers = itertools.count(1)
    peer = served.peer(numbers=numbers)
    put = protocol.Put(peer.n(), served.q, 0, [b"a", b"b"])
    row = Row(0, 0, 5, None, None, None, None, None, b"row", "key", 1 << 50)
    rows = protocol.PutRows(peer.n(), served.q, [row, row])
    peer.send(put, rows)
    eventually(lambda: served.queue.stored == 3)
    peer.close()
    served.server.stop()
    served.desk.close()
    with open_engine(served.path) as desk:
        server = Server(desk, served.path)
        server.start()
        try:
            with Peer(server.endpoint, session=peer.token, numbers=numbers) as back:
                back.hello()
                back.send(put, rows)
                stored = back.answer_to(put.n)
                told = back.answer_to(rows.n)
                assert isinstance(stored, protocol.PutResult)
                assert isinstance(told, protocol.PutRowsResult)
                messages = {m.seq: m.body for m in desk.peek(desk.queue("orders"))}
                assert messages == {
                    stored.first: b"a",
                    stored.first + 1: b"b",
                    told.seqs[0]: b"row",
                }
                assert (told.seqs[0], told.known) == (told.seqs[1], [1])
                # The watermark of the next put lets the host discard both results.
                back.put(desk.queue("orders").id, b"c", seen=rows.n)
                (session,) = server._sessions.by_token.values()
                assert len(session.request_log.results) == 1
        finally:
            server.stop()


def test_early_requests_are_processed_after_welcome(served: Served) -> None:
    peer = served.peer(hello=False)
    peer.send(protocol.Hello(list(protocol.VERSIONS), peer.token, "hasty", 1))
    peer.send(protocol.Put(1, served.q, 0, [b"early"]))
    assert isinstance(peer.find(lambda _: True), protocol.Welcome)
    assert isinstance(peer.answer_to(1), protocol.PutResult)


def test_pipelined_requests_are_all_read(served: Served) -> None:
    peers = [served.peer() for _ in range(3)]
    count, window = 1_000, 4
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
