"""A commit stores only a few results, whatever other requests a client has in flight."""

import pytest

from embedq.broker.dispositions import ACK
from embedq.ipc import protocol
from embedq.ipc.client import request_table
from embedq.ipc.client.pending_request import PendingRequest
from embedq.ipc.client.request_table import RequestTable
from embedq.message import Draft
from embedq.storage.ops import SavePutResults
from tests.ipc.client.connected import Client
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

TOGETHER = 4


@pytest.fixture(autouse=True)
def frequent_confirmations(monkeypatch):
    monkeypatch.setattr(request_table, "_CONFIRMED_TOGETHER", TOGETHER)


@pytest.fixture
def client(host):
    connected = Client(host)
    yield connected
    connected.engine.close()


@pytest.fixture
def saves(monkeypatch):
    """The number of results that each save has written."""
    sizes, execute = [], SavePutResults.execute

    def record(op, tx):
        sizes.append(len(op.known) + len(op.plain) + len(op.rows))
        execute(op, tx)

    monkeypatch.setattr(SavePutResults, "execute", record)
    return sizes


@pytest.mark.parametrize("kind", ["put", "drafts", "settlement"])
def test_waiting_put_does_not_keep_the_results_of_later_requests(client, saves, kind):
    engine = client.engine
    full = engine.declare("full", {"max_length": 1})
    engine.put(full, b"first")
    engine._connection.send(engine._build_put(full, [b"waits"], 0), lambda _: None)
    wait_until(lambda: client.host.engine.queues["full"].blocked_puts)
    for _ in range(5 * TOGETHER):
        if kind == "drafts":
            engine.put_drafts(client.queue, [Draft(b"x")])
        else:
            engine.put(client.queue, b"x")
        if kind == "settlement":
            (lease,) = engine.wait_claim(client.group, 1, TIMEOUT_S)
            engine.settle([(lease, ACK)])
    assert len(saves) > 5 * TOGETHER
    assert max(saves) <= TOGETHER + 1


def test_puts_to_a_bounded_queue_save_their_results_once_per_commit(host, saves):
    queue, peer = host.engine.queue("bounded"), host.peer()
    host.engine.declare("bounded", {"max_length": 1_000})
    peer.put(queue.id, b"first")
    saves.clear()
    puts = [protocol.Put(peer.n(), queue.id, 0, [b"x"]) for _ in range(50)]
    with host.engine.writer.lock:
        peer.send(*puts)
        wait_until(lambda: len(host.engine.writer._tasks) >= len(puts) - 1)
    results = [peer.response_to(put.n) for put in puts]
    assert len(saves) <= 2
    assert saves[-1] == len(puts) + 1
    peer.send(*puts)
    assert [peer.response_to(put.n) for put in puts] == results


def test_results_of_a_burst_are_discarded_without_a_later_request(client):
    with client.host.engine.writer.lock:  # so that no request can carry a higher watermark
        build = client.engine._build_put(client.queue, [b"x"], 0)
        requests = [client.engine._connection.send(build, lambda _: None) for _ in range(100)]
    wait_until(lambda: all(pending.response for pending in requests))
    (session,) = client.host.engine.process_registry.client_sessions()
    wait_until(lambda: len(session.request_log.results) <= TOGETHER)


def test_host_keeps_the_results_that_are_not_confirmed(host):
    peer = host.peer()
    puts = [protocol.Put(peer.n(), host.queue_id, 0, [b"x"]) for _ in range(4)]
    peer.send(*puts)
    results = [peer.response_to(put.n) for put in puts]
    peer.send(protocol.Confirm(puts[0].n, [puts[2].n]), puts[1], puts[3])
    assert [peer.response_to(put.n) for put in puts[1::2]] == results[1::2]
    (session,) = host.engine.process_registry.client_sessions()
    assert session.request_log.results.keys() == {puts[1].n, puts[3].n}


def test_confirmation_follows_the_queued_copies_of_its_requests():
    table = RequestTable()
    for _ in range(1 + TOGETHER):
        n = table.next_number()
        table.add(PendingRequest(n, protocol.Put(n, 1, 0, [b"x"]), print, idempotent=True))
    numbers = list(range(2, 2 + TOGETHER))
    for n in numbers:
        table.pop(n)
    assert table.next_message()[1 + TOGETHER :] == [protocol.Confirm(0, numbers)]
