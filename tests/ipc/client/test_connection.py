"""The client connection, its request table and its wakeup socket."""

from __future__ import annotations

import logging
import select
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from embedq.errors import HostGone, NoHost, QueueNotFound, StoreClosed, WrongVersion
from embedq.ipc import protocol
from embedq.ipc.client.connection import (
    Connection,
    PendingRequest,
    RequestTable,
    result_of,
)
from embedq.ipc.client.dealer import DealerSocket
from embedq.ipc.client.wakeup import WakeupSocket
from embedq.ipc.protocol import ProtocolError
from tests.attribute_race import with_attribute_race
from tests.ipc.scripted import TIMEOUT_S, ScriptedHost, ScriptedHosts, hello
from tests.platforms import needs
from tests.polling import wait_until


def put(connection: Connection, body: bytes = b"x", *, repeat: bool = True) -> PendingRequest:
    return connection.send(
        lambda n, seen: protocol.Put(n, 1, 0, [body], seen), lambda _: None, idempotent=repeat
    )


def completed(pending: PendingRequest) -> bool:
    return pending.response is not None or pending.error is not None


def connected(scripted: ScriptedHosts, **options: object) -> tuple[ScriptedHost, Connection]:
    host = scripted.host()
    connection = scripted.connection(**options)
    host.welcome()
    wait_until(lambda: connection.welcome is not None)
    return host, connection


def test_request_gets_its_response(scripted: ScriptedHosts) -> None:
    host, connection = connected(scripted)
    pending = put(connection)
    assert host.get(protocol.Put) == protocol.Put(1, 1, 0, [b"x"], 0)
    host.send(protocol.PutResult(1, 5))
    wait_until(lambda: pending.response == protocol.PutResult(1, 5))


@pytest.mark.parametrize("reads", range(2))
def test_start_handles_a_disconnect_right_after_welcome(reads: int) -> None:
    connection = with_attribute_race(Connection, "welcome", reads)(lambda: None, hello)
    connection.welcome = welcome = protocol.Welcome(1, 7, 1, bytes(16), 0, max_bytes=1, epoch_id=1)
    connection._connected.set()
    connection.start_background = lambda: None
    if reads:
        assert connection.start(0) is welcome
    else:
        with pytest.raises(NoHost):
            connection.start(0)
    connection.close()


def test_tick_callback_sets_the_next_interval(scripted: ScriptedHosts, monkeypatch) -> None:
    monkeypatch.setattr("embedq.ipc.client.connection.TICK_S", 0.01)
    pauses = [0.01, 0.01, 0.01, 1_000.0]
    ticks: list[float] = []

    def tick() -> float:
        ticks.append(pauses[len(ticks)])
        return ticks[-1]

    host, connection = connected(scripted, on_tick=tick)
    wait_until(lambda: ticks == pauses)
    pending = put(connection)  # must interrupt the long interval
    host.get(protocol.Put)
    host.send(protocol.PutResult(1, 5))
    wait_until(lambda: completed(pending))


def test_responses_may_arrive_out_of_order(scripted: ScriptedHosts) -> None:
    host, connection = connected(scripted)
    pending = [put(connection) for _ in range(3)]
    for _ in pending:
        host.get(protocol.Put)
    host.send(protocol.PutResult(3, 3), protocol.PutResult(1, 1), protocol.PutResult(99, 99))
    host.send(protocol.PutResult(2, 2))
    wait_until(lambda: all(map(completed, pending)))
    assert [each.response.first for each in pending] == [1, 2, 3]


def test_pending_put_is_resent_with_the_same_number(scripted: ScriptedHosts) -> None:
    host, connection = connected(scripted)
    pending = put(connection)
    first = host.get(protocol.Put)
    host.end()
    following = scripted.host()
    following.welcome()
    assert following.get(protocol.Put) == first
    following.send(protocol.PutResult(1, 5))
    wait_until(lambda: completed(pending))
    assert pending.error is None


def test_non_idempotent_request_fails_on_disconnect(scripted: ScriptedHosts) -> None:
    host, connection = connected(scripted)
    pending = put(connection, repeat=False)
    host.get(protocol.Put)
    host.end()
    wait_until(lambda: completed(pending))
    assert isinstance(pending.error, HostGone)


def test_request_waits_for_a_host(scripted: ScriptedHosts) -> None:
    missing = threading.Event()
    connection = scripted.connection(on_missing=missing.set)
    pending = put(connection)
    assert missing.wait(TIMEOUT_S)
    host = scripted.host()
    host.welcome()
    host.get(protocol.Put)
    host.send(protocol.PutResult(1, 1))
    wait_until(lambda: completed(pending))


def test_request_fails_after_the_host_timeout(scripted: ScriptedHosts) -> None:
    connection = scripted.connection(host_timeout=0.2)
    pending = put(connection)
    wait_until(lambda: completed(pending))
    assert isinstance(pending.error, NoHost)


def test_frames_queued_on_welcome_precede_resent_requests(
    scripted: ScriptedHosts,
) -> None:
    def welcomed(_: protocol.Welcome) -> None:
        connection.notify(protocol.Subscribe(["dead"]))

    host = scripted.host()
    connection = Connection(scripted.find, hello, on_welcome=welcomed)
    scripted.connections.append(connection)
    connection.start_background()
    host.welcome()
    host.get(protocol.Subscribe)
    put(connection)
    host.get(protocol.Put)
    host.end()
    following = scripted.host()
    following.welcome()
    following.get(protocol.Put)
    assert list(following.inbox) == [protocol.Subscribe(["dead"])]


def test_cancellation_during_an_outage_reaches_the_next_host(scripted: ScriptedHosts) -> None:
    host, connection = connected(scripted)
    pending = put(connection)
    host.get(protocol.Put)
    host.end()
    wait_until(lambda: connection.welcome is None)
    connection.cancel(pending.n)
    following = scripted.host()
    following.welcome()
    following.get(protocol.Put)
    assert following.get(protocol.Cancel).n == pending.n


@pytest.mark.slow
def test_concurrent_requests_lose_no_wakeups(
    scripted: ScriptedHosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A tick would hide a lost wakeup.
    monkeypatch.setattr("embedq.ipc.client.connection.TICK_S", 3_600.0)
    host, connection = connected(scripted)
    responses: list[protocol.Response] = []
    stop = threading.Event()

    def serve() -> None:
        while not stop.is_set():
            if host.socket.poll(20):
                host.client, data = host.socket.recv_multipart()
                requests = protocol.decode_requests(data)
                puts = [each for each in requests if isinstance(each, protocol.Put)]
                host.send(*[protocol.PutResult(each.n, 1) for each in puts])

    def request() -> None:
        responses.extend(
            connection.request(lambda n, seen: protocol.Put(n, 1, 0, [b"x"], seen))
            for _ in range(300)
        )

    server = threading.Thread(target=serve)
    server.start()
    threads = [threading.Thread(target=request, daemon=True) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    stop.set()
    server.join()
    assert len(responses) == 2_400


def test_idle_connection_does_not_spin(scripted: ScriptedHosts, monkeypatch) -> None:
    polls = []
    poll = DealerSocket.poll
    monkeypatch.setattr(DealerSocket, "poll", lambda *a, **k: polls.append(1) or poll(*a, **k))
    _host, connection = connected(scripted)
    connection._wakeup.send()  # a wakeup without the flag, as after a race with clear()
    threading.Event().wait(0.1)
    assert len(polls) < 50


def test_progress_callback_runs_on_the_calling_thread(scripted: ScriptedHosts) -> None:
    host, connection = connected(scripted)
    reported: list[tuple[int, int, int]] = []

    def progress(done: int, total: int) -> None:
        reported.append((threading.get_ident(), done, total))

    def serve() -> None:
        n = host.get(protocol.Put).n
        host.send(protocol.CallProgress(n, 1, 2), protocol.CallProgress(n, 2, 2), protocol.Ok(n))

    server = threading.Thread(target=serve)
    server.start()
    response = connection.request(
        lambda n, seen: protocol.Put(n, 1, 0, [], seen), progress=progress
    )
    server.join()
    here = threading.get_ident()
    assert (response, reported) == (protocol.Ok(1), [(here, 1, 2), (here, 2, 2)])


def test_progress_callback_error_does_not_close_the_connection(scripted: ScriptedHosts) -> None:
    host, connection = connected(scripted)

    def serve() -> None:
        n = host.get(protocol.Put).n
        host.send(protocol.CallProgress(n, 1, 2), protocol.Ok(n))

    def stop(_: int, __: int) -> None:
        raise RuntimeError("enough")

    server = threading.Thread(target=serve)
    server.start()
    with pytest.raises(RuntimeError, match="enough"):
        connection.request(lambda n, seen: protocol.Put(n, 1, 0, [], seen), progress=stop)
    server.join()
    pending = put(connection)
    host.get(protocol.Put)
    host.send(protocol.PutResult(pending.n, 1))
    wait_until(lambda: completed(pending))


@pytest.mark.parametrize("data", [b"", b"\xc1garbage", b"\x91\x92\xcc\xff\x00", b"\x80"])
def test_malformed_response_fails_sent_requests_and_reconnects(
    scripted: ScriptedHosts, data: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    host, connection = connected(scripted)
    pending = put(connection)
    host.get(protocol.Put)
    with caplog.at_level(logging.CRITICAL):
        host.raw(data)
        wait_until(lambda: completed(pending))
    assert isinstance(pending.error, ProtocolError)
    host.welcome()
    again = put(connection)
    host.get(protocol.Put)
    host.send(protocol.PutResult(again.n, 1))
    wait_until(lambda: completed(again))
    assert again.error is None


def test_version_refusal_of_the_first_handshake_is_permanent(scripted: ScriptedHosts) -> None:
    host = scripted.host()
    connection = scripted.connection()
    host.get(protocol.Hello)
    host.send(protocol.Refused(WrongVersion.code, "the host runs embedq 9.0.0"))
    wait_until(lambda: connection.closed)
    with pytest.raises(WrongVersion, match=r"the host runs embedq 9\.0\.0"):
        put(connection)


def test_close_sends_bye_and_fails_pending_requests(scripted: ScriptedHosts) -> None:
    host, connection = connected(scripted)
    pending = put(connection)
    closer = threading.Thread(target=connection.close)
    closer.start()
    bye = host.get(protocol.Bye)
    host.send(protocol.Ok(bye.n))
    closer.join(TIMEOUT_S)
    wait_until(lambda: completed(pending))
    assert isinstance(pending.error, StoreClosed)
    with pytest.raises(StoreClosed):
        put(connection)


def test_close_before_start_releases_the_sockets(scripted: ScriptedHosts) -> None:
    connection = Connection(scripted.find, hello)
    connection.close()
    connection.close()
    assert connection._wakeup.closed


@pytest.mark.slow
def test_close_finishes_without_a_response(scripted: ScriptedHosts) -> None:
    _, connection = connected(scripted)
    connection.close()
    connection._thread.join(TIMEOUT_S)
    assert not connection._thread.is_alive()


FORK = """
import os, sys
from embedq.ipc import protocol
from embedq.ipc.client.dealer import DealerSocket
from embedq.ipc.client.wakeup import WakeupSocket
from embedq.ipc.client.connection import Connection
from embedq.errors import ForkedBroker
from tests.ipc.scripted import ScriptedHost, hello
from embedq.ipc.runtime_dir import HostInfo
from pathlib import Path
host = ScriptedHost(Path(sys.argv[1]), 1)
connection = Connection(lambda: HostInfo(1, 1, host.endpoint), hello)
connection.start_background()
host.welcome()
child = os.fork()
if child == 0:
    try:
        connection.request(lambda n, seen: protocol.Put(n, 1, 0, [b"x"], seen))
    except ForkedBroker:
        connection.close()
        os._exit(7)
    os._exit(1)
code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
pending = connection.send(lambda n, seen: protocol.Put(n, 1, 0, [b"x"], seen), lambda _: None)
host.get(protocol.Put)
host.end()
connection.close()
print(code)
"""


@pytest.mark.slow
@needs("fork")
def test_forked_child_cannot_use_the_connection(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", FORK, str(tmp_path)],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
        cwd=Path(__file__).parents[3],
    )
    assert done.stdout.split() == ["7"]


def add_put(table: RequestTable, body: bytes = b"x", *, repeat: bool = True) -> PendingRequest:
    seen = table.watermark
    n = table.next_number()
    pending = PendingRequest(
        n, protocol.Put(n, 1, 0, [body], seen), lambda _: None, idempotent=repeat
    )
    table.add(pending)
    return pending


def test_watermark_excludes_the_new_request() -> None:
    table = RequestTable()
    for n in range(1, 4):
        pending = add_put(table)
        assert pending.frame.seen == n - 1
        table.pop(pending.n)


def test_watermark_stops_before_the_oldest_pending_request() -> None:
    table = RequestTable()
    first, second, third = add_put(table), add_put(table), add_put(table)
    table.pop(second.n)
    assert table.watermark == 0
    table.pop(first.n)
    assert table.watermark == 2
    table.pop(third.n)
    assert (table.watermark, len(table)) == (3, 0)


def test_request_is_popped_once() -> None:
    table = RequestTable()
    pending = add_put(table)
    assert table.pop(pending.n) is pending
    assert table.pop(pending.n) is None


def test_requests_are_resent_in_order_after_new_frames() -> None:
    table = RequestTable()
    first, second = add_put(table), add_put(table)
    assert table.next_message() == [first.frame, second.frame]
    assert table.pop_non_idempotent() == []
    table.begin_resend()
    table.outbox.append(protocol.Subscribe(["dead"]))
    third = add_put(table)  # from another thread
    table.resend()
    assert table.next_message() == [
        protocol.Subscribe(["dead"]),
        third.frame,
        first.frame,
        second.frame,
    ]


def test_non_idempotent_request_fails_only_if_it_was_sent() -> None:
    table = RequestTable()
    sent = add_put(table, repeat=False)
    table.next_message()
    waits = add_put(table, repeat=False)
    assert table.pop_non_idempotent() == [sent]
    table.begin_resend()
    table.resend()
    assert table.next_message() == [waits.frame]


def test_cancellation_is_resent_to_the_next_host() -> None:
    table = RequestTable()
    pending = add_put(table)
    table.next_message()
    table.cancel(pending.n)
    assert table.next_message() == [protocol.Cancel(pending.n)]
    for _ in range(2):
        table.pop_non_idempotent()
        table.begin_resend()
        table.resend()
        assert table.next_message() == [pending.frame, protocol.Cancel(pending.n)]


def test_cancelling_a_completed_request_does_nothing() -> None:
    table = RequestTable()
    pending = add_put(table)
    table.next_message()
    table.pop(pending.n)
    table.cancel(pending.n)
    assert not table.outbox


def test_batches_are_limited_by_size_and_count() -> None:
    table = RequestTable()
    large = add_put(table, b"x" * (3 << 20))
    small = [add_put(table) for _ in range(1_500)]
    assert table.next_message() == [large.frame]
    assert len(table.next_message()) == 1_000
    assert table.next_message()[-1] == small[-1].frame
    assert all(pending.sent for pending in small)


def test_result_of_returns_or_raises() -> None:
    table = RequestTable()
    pending = add_put(table)
    pending.response = protocol.PutResult(1, 5)
    assert result_of(pending) == protocol.PutResult(1, 5)
    pending.response = protocol.ErrorResponse(1, "queue_not_found", "there is none")
    with pytest.raises(QueueNotFound, match="there is none"):
        result_of(pending)
    pending.error = KeyError("first")
    with pytest.raises(KeyError):
        result_of(pending)


def test_waiting_claim_does_not_hold_back_the_watermark():
    table = RequestTable()
    n = table.next_number()
    table.add(
        PendingRequest(
            n, protocol.SettleAndClaim(n, [], 1, 1, None), lambda _: None, idempotent=True
        )
    )
    pending_put = add_put(table)
    assert table.watermark == pending_put.n - 1
    table.pop(pending_put.n)
    assert table.watermark == pending_put.n


def is_idle(wakeup: WakeupSocket) -> bool:
    return not select.select([wakeup.reader], [], [], 0)[0]


def test_wakeups_are_coalesced_until_cleared() -> None:
    wakeup = WakeupSocket()
    assert is_idle(wakeup)
    for _ in range(3):
        wakeup.notify()
    assert not is_idle(wakeup)
    wakeup.clear()
    assert is_idle(wakeup)
    wakeup.notify()
    assert not is_idle(wakeup)
    wakeup.close()
    assert wakeup.closed


def test_notify_ends_the_wait() -> None:
    wakeup = WakeupSocket()
    waiter = threading.Thread(target=wakeup.wait, args=(60.0,))
    waiter.start()
    wakeup.notify()
    waiter.join(20)
    assert not waiter.is_alive()
    wakeup.close()
    wakeup.notify()  # ignored after close
