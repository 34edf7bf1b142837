"""RemoteEngine: puts, claims, interruption, pending releases and events."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import threading
from collections.abc import Awaitable
from dataclasses import replace
from pathlib import Path

import pytest

from embedq.broker.dispositions import ACK, RELEASED, AckWithResult
from embedq.broker.state import Waiter
from embedq.clock import SystemClock
from embedq.errors import LimitExceeded, StaleLease, StoreClosed, UsageError
from embedq.ipc import protocol
from embedq.ipc.client.engine import RemoteEvents
from embedq.ipc.client.handles import HeldLeases
from embedq.ipc.client.releases import PendingReleases
from embedq.ipc.protocol import SettleAndClaim
from embedq.limits import LIMITS, MIB, Limits
from embedq.message import Draft, draft
from embedq.policy import QueuePolicy
from embedq.storage.rows import Stored
from embedq.telemetry.events import Notice
from tests.ipc.client.connected import Client
from tests.ipc.conftest import Host
from tests.ipc.scripted import ScriptedHost, ScriptedHosts
from tests.polling import wait_until
from tests.processes import line_of
from tests.reliability.interrupt_injection import Interruption, press_ctrl_c
from tests.routes import MARKS, every_connection

#: PostgreSQL carries large messages slowly. test_large_messages.py sends it the largest body.
size_limits = pytest.mark.parametrize(
    ("route", "limits"),
    [
        pytest.param("socket", LIMITS, id="socket"),
        pytest.param(
            "database", Limits(body_bytes=MIB, batch_bytes=4 * MIB), marks=MARKS, id="database"
        ),
    ],
    indirect=["route"],
)


@pytest.fixture
def client(unstarted: Host) -> Client:
    unstarted.start()
    created = Client(unstarted)
    unstarted.stack.callback(created.engine.close)
    return created


def interrupt_when(condition) -> threading.Thread:
    """Send SIGINT to the main thread once a condition is true."""

    def press() -> None:
        wait_until(condition)
        press_ctrl_c()

    thread = threading.Thread(target=press)
    thread.start()
    return thread


def test_sigint_cancels_a_blocked_claim(client: Client) -> None:
    interrupter = interrupt_when(lambda: client.host.group.waiters)
    with pytest.raises(KeyboardInterrupt):
        client.engine.wait_claim(client.group)
    interrupter.join()
    wait_until(lambda: not client.host.group.waiters)
    client.engine.put(client.queue, b"x")
    (lease,) = client.engine.wait_claim(client.group, timeout=20)
    assert lease.attempt == 1
    client.engine.settle([(lease, ACK)])
    assert client.nothing_is_held()


@pytest.mark.slow
def test_claim_interrupted_at_any_point_releases_its_leases(client: Client) -> None:
    client.engine.put_many(client.queue, [b"x"] * 3)

    def claim() -> None:
        leases[:] = client.engine.settle_and_claim(client.group, (), 2).leases

    interrupted = 0
    for number in range(1, 500):
        leases: list = []
        interruption = Interruption(number)
        interruption.during(claim)
        if leases:
            client.engine.settle([(lease, RELEASED) for lease in leases])
        client.engine._connection._wakeup.send()  # avoids waiting for the next tick
        wait_until(client.nothing_is_held)
        interrupted += interruption.where is not None
        if interruption.where is None:
            break
    assert interrupted > 30
    found = client.engine.wait_claim(client.group, 5, 5)
    assert [lease.attempt for lease in found] == [1, 1, 1]


@pytest.mark.slow
def test_cancelled_coroutine_releases_its_leases(client: Client) -> None:
    async def main() -> None:
        for _ in range(20):
            tasks = [
                asyncio.create_task(client.engine.await_claim(client.group)) for _ in range(5)
            ]
            await asyncio.wait(tasks, timeout=0.005)
            client.engine.put(client.queue, b"x")
            for task in tasks:
                task.cancel()
            done = await asyncio.gather(*tasks, return_exceptions=True)
            for leases in done:
                if isinstance(leases, list):
                    await client.engine.asettle([(lease, RELEASED) for lease in leases])

    asyncio.run(main())
    wait_until(client.nothing_is_held)
    wait_until(lambda: not client.host.group.waiters)
    left = client.engine.wait_claim(client.group, 100, 5)
    assert [lease.attempt for lease in left] == [1] * 20


def test_cancelled_settlement_still_takes_effect(client: Client) -> None:
    client.engine.put(client.queue, b"x")
    leases = client.engine.wait_claim(client.group, timeout=20)

    async def main() -> None:
        task = asyncio.create_task(client.engine.asettle([(lease, ACK) for lease in leases]))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    asyncio.run(main())
    wait_until(client.nothing_is_held)
    assert client.host.engine.admin.queue_stats("orders").stored == 0


def test_cancelled_waiter_returns_immediately(client: Client) -> None:
    waiter = Waiter()
    found: list = []
    thread = threading.Thread(
        target=lambda: found.append(
            client.engine.settle_and_claim(client.group, timeout=None, waiter=waiter).leases
        )
    )
    thread.start()
    wait_until(lambda: client.host.group.waiters)
    client.engine.cancel_wait(waiter)
    thread.join(20)
    assert found == [[]]
    again = client.engine.settle_and_claim(client.group, timeout=None, waiter=waiter)
    assert again.leases == []


def fill(client: Client) -> int:
    """Fill a bounded queue and return the seq of its only message."""
    client.host.engine.queue("orders", QueuePolicy(max_length=1))
    return client.engine.put(client.queue, b"first")


@pytest.mark.parametrize("plain", [True, False])
def test_cancelled_aput_stops_waiting_on_the_host(
    client: Client,
    plain: bool,  # noqa: FBT001
) -> None:
    first = fill(client)
    space = client.host.queue.blocked_puts

    def put(body: bytes) -> Awaitable[object]:
        if plain:
            return client.engine.aput(client.queue, body)
        return client.engine.aput_drafts(client.queue, [draft(body)])

    async def main() -> None:
        puts = []
        for number in range(3):
            puts.append(asyncio.ensure_future(put(b"%d" % number)))
            await asyncio.to_thread(wait_until, lambda: len(space) == len(puts))
        for cancelled in puts[:2]:
            cancelled.cancel()
        await asyncio.wait(puts[:2])
        await asyncio.to_thread(wait_until, lambda: len(space) == 1)
        client.host.engine.cancel(client.host.queue, first)
        await asyncio.wait_for(puts[2], 20)

    asyncio.run(main())
    assert [message.body for message in client.host.engine.peek(client.host.queue)] == [b"2"]


@pytest.mark.parametrize("plain", [True, False])
def test_sigint_cancels_a_blocked_put(
    client: Client,
    plain: bool,  # noqa: FBT001
) -> None:
    first = fill(client)
    interrupter = interrupt_when(lambda: client.host.queue.blocked_puts)
    engine, queue = client.engine, client.queue
    put = (
        (lambda: engine.put(queue, b"late"))
        if plain
        else (lambda: engine.put_drafts(queue, [draft(b"late")]))
    )
    with pytest.raises(KeyboardInterrupt):
        put()
    interrupter.join()
    wait_until(lambda: not client.host.queue.blocked_puts)
    client.host.engine.cancel(client.host.queue, first)
    client.engine.put(client.queue, b"last")
    assert [message.body for message in client.host.engine.peek(client.host.queue)] == [b"last"]


@every_connection
def test_concurrent_threads_and_coroutines_store_each_message_once(client: Client) -> None:
    def work(number: int) -> None:
        async def main() -> None:
            await asyncio.gather(
                *[client.engine.aput(client.queue, b"%d-%d" % (number, n)) for n in range(50)]
            )

        client.engine.put(client.queue, b"%d-a" % number)
        asyncio.run(main())
        client.engine.put_many(client.queue, [b"%d-b" % number, b"%d-c" % number])

    threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    rows = client.engine.admin.peek("orders", 10_000, 0)
    assert len({row.body for row in rows}) == len(rows) == 8 * 53


@pytest.mark.slow
@size_limits
def test_size_limits_are_enforced_by_the_client(client: Client) -> None:
    limit = client.engine.limits.body_bytes
    body = bytes(limit)
    client.engine.put(client.queue, body)
    client.engine.put_drafts(client.queue, [draft(body, priority=3)])
    first, second = [
        *client.engine.wait_claim(client.group),
        *client.engine.wait_claim(client.group),
    ]
    assert len(first.message.body) == len(second.message.body) == limit
    client.engine.settle([(first, ACK), (second, ACK)])
    with pytest.raises(LimitExceeded):
        client.engine.put(client.queue, bytes(limit + 1))
    with pytest.raises(LimitExceeded):
        client.engine.put_many(
            client.queue, [body] * (client.engine.limits.batch_bytes // limit + 1)
        )
    with pytest.raises(LimitExceeded):
        client.engine.put_many(client.queue, [b""] * (client.engine.limits.batch_messages + 1))
    assert client.engine.put(client.queue, b"still connected") > 0


@pytest.mark.slow
def test_batch_of_the_maximum_count_is_accepted(client: Client) -> None:
    limit = client.engine.limits.batch_messages
    assert len(client.engine.put_many(client.queue, [b"x"] * limit)) == limit
    assert len(client.engine.wait_claim(client.group, limit)) == limit


@pytest.mark.slow
@size_limits
def test_batch_of_the_maximum_size_is_accepted(client: Client) -> None:
    limits = client.engine.limits
    count = limits.batch_bytes // limits.body_bytes
    bodies = [bytes(limits.body_bytes - 200)] * count
    assert len(client.engine.put_many(client.queue, bodies)) == count


def test_close_wakes_blocked_callers(client: Client) -> None:
    errors: list[BaseException] = []

    def wait() -> None:
        try:
            client.engine.wait_claim(client.group)
        except StoreClosed as error:
            errors.append(error)

    threads = [threading.Thread(target=wait) for _ in range(4)]
    for thread in threads:
        thread.start()
    wait_until(lambda: len(client.host.group.waiters) == 4)
    client.engine.close()
    for thread in threads:
        thread.join(20)
    assert len(errors) == 4


def test_extend_works_until_the_lease_is_settled(client: Client) -> None:
    client.engine.put(client.queue, b"x")
    (lease,) = client.engine.wait_claim(client.group, timeout=20, lease_s=60)
    client.engine.extend(lease, 600)
    (host_lease,) = client.host.group.leases.values()
    assert host_lease.deadline - client.host.engine.monotonic() > 400
    client.engine.settle([(lease, ACK)])
    with pytest.raises(StaleLease):
        client.engine.extend(lease, 30)


HOLDER = """
import sys
from embedq import Broker
orders = Broker(sys.argv[1]).queue("orders")
print(len(orders.get_many(10, 10)), flush=True)
orders.get()
"""


@pytest.mark.slow
def test_leases_of_an_interrupted_process_are_redelivered(client: Client) -> None:
    client.engine.put_many(client.queue, [b"x"] * 3)
    process = subprocess.Popen(
        [sys.executable, "-c", HOLDER, str(client.host.client_path)],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        cwd=Path(__file__).parents[3],
    )
    try:
        assert line_of(process) == "3\n"
        process.send_signal(signal.SIGINT)
        process.wait(20)
        wait_until(client.nothing_is_held)
        assert len(client.engine.wait_claim(client.group, 5, 5)) == 3
    finally:
        process.kill()
        process.wait()
        assert process.stdout is not None
        process.stdout.close()


MESSAGE = Stored(7, 1, 0, 0, 0, 0, None, None, None, None, None, b"body")
LEASE = protocol.WireLease(5, 1, -1, 30_000, 0, suspect=False, message=MESSAGE)
RELEASES = [protocol.WireDisposition(2, 7, 5, 3)]


def abandon_claim(scripted: ScriptedHosts) -> tuple[ScriptedHost, PendingReleases]:
    """Abandon a claim, then let the host respond with a lease."""
    host, connection = scripted.host(), scripted.connection()
    host.welcome()
    wait_until(lambda: connection.welcome is not None)
    releases = PendingReleases(connection, HeldLeases())
    pending = connection.send(
        lambda n, seen: SettleAndClaim(n, [], 2, 1, None, seen=seen), lambda _: None
    )
    assert host.get(SettleAndClaim).group == 2
    releases.abandon([pending], ())
    assert host.get(protocol.Cancel).n == pending.n
    host.send(protocol.SettleAndClaimResult(pending.n, [LEASE], []))
    return host, releases


def test_release_is_retried_after_a_retryable_error(scripted: ScriptedHosts) -> None:
    host, releases = abandon_claim(scripted)
    for code in ("store_busy", "store_full"):
        release = host.get(SettleAndClaim)
        assert (release.endings, release.most) == (RELEASES, 0)
        host.send(protocol.ErrorResponse(release.n, code, "not now", None, {}))
        wait_until(lambda: releases.has_failed)
        releases.retry()
    release = host.get(SettleAndClaim)
    assert release.endings == RELEASES
    host.send(protocol.SettleAndClaimResult(release.n, [], []))
    assert not releases.has_failed


def test_signal_handler_does_not_wait_for_a_release_that_it_blocks(scripted) -> None:
    _, releases = abandon_claim(scripted)
    (claim,) = releases.abandoned_claims(2)
    with scripted.connections[0]._lock, pytest.raises(UsageError):
        releases.wait(claim)


def test_release_is_not_retried_after_a_permanent_error(scripted: ScriptedHosts) -> None:
    host, releases = abandon_claim(scripted)
    release = host.get(SettleAndClaim)
    host.send(protocol.ErrorResponse(release.n, "store_failed", "never", None, {}))
    pending = scripted.connections[0].send(lambda n, _: protocol.Bye(n), lambda _: None)
    host.send(protocol.Ok(pending.n))
    wait_until(lambda: pending.response is not None)
    assert not releases.has_failed


@pytest.fixture
def subscriptions() -> list[list[str]]:
    return []


@pytest.fixture
def events(subscriptions: list[list[str]]):
    hub = RemoteEvents(SystemClock(), subscriptions.append)
    yield hub
    hub.close()


def test_subscriptions_follow_the_listeners(
    events: RemoteEvents, subscriptions: list[list[str]]
) -> None:
    off = events.on("paused", print)
    events.on("dead", print)
    off()
    assert subscriptions == [["paused"], ["dead", "paused"], ["dead"]]


def test_host_event_is_delivered_without_being_logged_or_counted_again(
    events: RemoteEvents, caplog: pytest.LogCaptureFixture
) -> None:
    received: list[Notice] = []
    events.on("dead", received.append)
    events.forward(Notice("dead", 5.0, {"queue": "orders"}))
    events.flush()
    assert [(notice.name, notice.queue) for notice in received] == [("dead", "orders")]
    assert (events.count("dead"), caplog.records) == (0, [])


def test_unsubscribed_and_unknown_events_are_ignored(events: RemoteEvents) -> None:
    received: list[Notice] = []
    events.on("dead", received.append)
    events.forward(Notice("paused", 5.0, {}))
    events.forward(Notice("of_a_later_release", 5.0, {}))
    events.flush()
    assert received == []


def test_settlements_are_split_when_job_results_exceed_the_batch_limit(client: Client) -> None:
    engine = client.engine
    engine.put_many(client.queue, [b"x"] * 6)
    leases = engine.wait_claim(client.group, 5)
    engine.settle([(leases[3], ACK)])
    engine.limits = replace(engine.limits, body_bytes=1_000, batch_bytes=2_500)
    ack = AckWithResult(("job", b"1" * 1_000, engine.now_ms(), 60_000))
    frames = client.host.server.frames
    result = engine.settle_and_claim(client.group, [(lease, ack) for lease in leases])
    assert client.host.server.frames - frames == 3
    assert (result.stale, list(client.host.group.leases)) == ([leases[3]], [6])


def test_pipelined_puts_keep_their_order(client: Client) -> None:
    def put(number: int) -> Awaitable[object]:
        if number % 3:
            return client.engine.aput(client.queue, b"%d" % number)
        return client.engine.aput_drafts(client.queue, [Draft(b"%d" % number)])

    async def main() -> None:
        await asyncio.gather(*map(put, range(60)))

    asyncio.run(main())
    stored = client.host.engine.peek(client.host.queue, 100)
    assert [int(message.body) for message in stored] == list(range(60))
