"""Excess calls wait in the client, and never delay a call that can complete."""

import asyncio
import random
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest

from embedq import Broker, QueuePolicy
from embedq.broker.dispositions import ACK
from embedq.broker.puts.encoding import plain_row
from embedq.errors import QueueFull, StoreClosed
from embedq.ipc import protocol
from embedq.ipc.client import held_calls
from embedq.ipc.client.engine import RemoteEngine
from embedq.ipc.client.pending_request import PendingRequest
from embedq.ipc.client.request_table import RequestTable
from embedq.jobs.handle import job_seq
from embedq.message import Draft
from tests.ipc.client.connected import Client
from tests.ipc.hosts import Hosts
from tests.polling import async_wait_until
from tests.processes import TIMEOUT_S

BATCH = 4
#: More than any earlier limit on the requests of a session.
THOUSANDS = 5_000
BOUNDED = [SimpleNamespace(policy=QueuePolicy(max_length=1))]


@pytest.fixture
def small_batches(monkeypatch):
    monkeypatch.setattr(held_calls, "BATCH_CALLS", BATCH)


@pytest.fixture
def client(host):
    connected = Client(host)
    yield connected
    connected.engine.close()


def run(coroutine):
    asyncio.run(asyncio.wait_for(coroutine, 2 * TIMEOUT_S))


def body(number):
    return b"%d" % number


def full_queue(engine):
    queue = engine.declare("full", {"max_length": 1})
    group = engine.group(queue)
    engine.put(queue, b"first")
    return queue, group


async def start_puts(engine, queue, count):
    puts = [asyncio.create_task(engine.aput(queue, body(n))) for n in range(count)]
    await asyncio.sleep(0)
    return puts


async def consume(engine, group, count):
    bodies = []
    while len(bodies) < count:
        leases = await engine.await_claim(group, 100, TIMEOUT_S)
        assert leases
        bodies += [lease.message.body for lease in leases]
        await engine.asettle([(lease, ACK) for lease in leases])
    return bodies


@pytest.mark.slow
def test_thousands_of_waiting_puts_leave_the_client_working(client):
    engine = client.engine
    queue = engine.declare("full", {"max_length": 100})
    group = engine.group(queue)
    other = engine.declare("other", {"max_length": 100})
    connection = engine._connection

    def all_sent_puts_wait():
        with connection._lock:
            requests = connection._requests
            sent = sum(n not in requests.held for n in requests._pending)
            waiting = len(client.host.engine.queues["full"].blocked_puts)
            return not requests or 0 < sent == waiting

    async def main():
        puts = await start_puts(engine, queue, THOUSANDS)
        await engine.aput(other, b"fits")
        assert (await engine.acall("info", "other")).id == other.id
        assert len(client.host.engine.queues["full"].blocked_puts) <= 2 * held_calls.BATCH_CALLS
        bodies = []
        while len(bodies) < THOUSANDS:
            # A put that is still on its way could take the space that an earlier one waits for.
            await async_wait_until(all_sent_puts_wait)
            bodies += await consume(engine, group, 1)
        assert bodies == list(map(body, range(THOUSANDS)))
        await asyncio.gather(*puts)

    run(main())


@pytest.mark.slow
def test_thousands_of_waiting_gets_leave_the_client_working(client):
    engine = client.engine
    other = engine.declare("other", {})
    other_group = engine.group(other)

    async def main():
        gets = [asyncio.create_task(engine.await_claim(client.group)) for _ in range(THOUSANDS)]
        await asyncio.sleep(0)
        await engine.aput(other, b"x")
        assert await consume(engine, other_group, 1) == [b"x"]
        assert len(client.host.group.waiters) <= 2 * held_calls.BATCH_CALLS
        await engine.aput_drafts(client.queue, [Draft(b"x")] * THOUSANDS)
        assert len({lease.seq for (lease,) in await asyncio.gather(*gets)}) == THOUSANDS

    run(main())


@pytest.mark.slow
def test_thousands_of_waits_for_results_leave_the_jobs_of_a_client_running(path):
    with Broker(path) as host:
        host.wait_until_served()
        broker = Broker(path, role="client")

        @broker.job(name="double", at_most_once=True)
        def double(number: int) -> int:
            return 2 * number

        async def main():
            async with broker:
                later = await double.using(delay="1h").aenqueue(0)
                wait = partial(
                    broker.backend.acall,
                    "job_wait",
                    job_seq(broker.backend.ids, later.id, lambda _: None),
                    TIMEOUT_S,
                )
                waits = [asyncio.create_task(wait()) for _ in range(THOUSANDS)]
                (session,) = host.backend.process_registry.client_sessions()
                await async_wait_until(lambda: len(session.tasks) >= THOUSANDS)
                assert await (await double.aenqueue(21)).aresult() == 42
                assert all(each.cancel() for each in waits)
                await asyncio.wait(waits)

        run(main())


@pytest.mark.usefixtures("small_batches")
def test_held_calls_time_out(client):
    engine = client.engine
    queue, _ = full_queue(engine)

    async def main():
        waiting = await start_puts(engine, queue, 3 * BATCH)
        waiting += [asyncio.create_task(engine.await_claim(client.group)) for _ in range(BATCH)]
        await asyncio.sleep(0)
        with pytest.raises(QueueFull):
            await engine.aput_drafts(queue, [Draft(b"late")], 0.01)
        assert await engine.await_claim(client.group, 1, 0.01) == []
        assert all(each.cancel() for each in waiting)

    run(main())


@pytest.mark.usefixtures("small_batches")
def test_cancelled_calls_have_no_effect_and_let_the_others_continue(client):
    engine = client.engine
    queue, group = full_queue(engine)

    async def main():
        puts = await start_puts(engine, queue, 4 * BATCH)
        gets = [asyncio.create_task(engine.await_claim(client.group)) for _ in range(2 * BATCH)]
        await asyncio.sleep(0)
        cancelled = [*puts[:-2], *gets[:-1]]
        for task in cancelled:
            task.cancel()
        await asyncio.wait(cancelled)
        await async_wait_until(lambda: len(engine._connection._requests) == 3)
        assert await consume(engine, group, 3) == [b"first", b"14", b"15"]
        await engine.aput(client.queue, b"x")
        assert [lease.message.body for lease in await gets[-1]] == [b"x"]

    run(main())


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("kind", ["duplicate", "smaller"])
def test_put_that_fits_is_not_held_behind_waiting_ones(client, kind):
    engine = client.engine
    queue = engine.declare("full", {"max_length": 2})
    engine.group(queue)
    keyed = Draft(b"first", dedup_key="key")
    engine.put_drafts(queue, [keyed])

    async def main():
        pair = [Draft(b"x")] * 2
        puts = [asyncio.create_task(engine.aput_drafts(queue, pair)) for _ in range(3 * BATCH)]
        await asyncio.sleep(0)
        await engine.aput_drafts(queue, [keyed] * 2 if kind == "duplicate" else [Draft(b"x")])
        assert all(put.cancel() for put in puts)

    run(main())


@pytest.mark.usefixtures("small_batches")
def test_only_the_puts_that_were_sent_have_an_unknown_outcome_after_a_stop(client):
    engine = client.engine
    queue, _ = full_queue(engine)

    async def main():
        puts = await start_puts(engine, queue, 3 * BATCH)
        blocked = client.host.engine.queues["full"].blocked_puts
        await async_wait_until(lambda: len(blocked) == 2 * BATCH)
        engine.close()
        errors = await asyncio.gather(*puts, return_exceptions=True)
        assert {type(error) for error in errors} == {StoreClosed}
        outcomes = [error.details.get("outcome") for error in errors]
        assert outcomes == ["unknown"] * 2 * BATCH + [None] * BATCH

    run(main())


@pytest.mark.slow
@pytest.mark.usefixtures("small_batches")
def test_held_puts_survive_a_failover_in_order(location):
    def blocked_puts():
        return len(hosts.engine.queues["full"].blocked_puts)

    async def main():
        queue, group = full_queue(engine)
        puts = await start_puts(engine, queue, 5 * BATCH)
        await async_wait_until(lambda: blocked_puts() == 2 * BATCH)
        hosts.open()
        await async_wait_until(lambda: blocked_puts() == 2 * BATCH)
        bodies = await consume(engine, group, 1 + len(puts))
        await asyncio.gather(*puts)
        assert bodies == [b"first", *map(body, range(len(puts)))]

    hosts = Hosts(location)
    hosts.open()
    with closing(hosts), closing(RemoteEngine(location, host_timeout=None)) as engine:
        engine.open(TIMEOUT_S)
        run(main())


def random_frame(rng, n):
    target, wait_ms = rng.choice([1, 2]), rng.choice([None] * 30 + [0, 5_000, 50_000])
    row = plain_row(0, b"x")
    frames = [
        protocol.Put(n, target, 0, [b"x"]),
        protocol.PutRows(n, target, [row], wait_ms),
        protocol.SettleAndClaim(n, [], target, 1, wait_ms),
        protocol.PutRows(n, target, [row, row], wait_ms),
        protocol.PutBatches(n, [(1, [row]), (2, [row])], wait_ms),
    ]
    return rng.choices(frames, [20, 20, 20, 1, 1])[0]


def is_call(frame):
    return not isinstance(frame, protocol.Cancel | protocol.Confirm)


def condition_of(frame):
    if isinstance(frame, protocol.SettleAndClaim):
        return "group", frame.group
    if isinstance(frame, protocol.PutBatches):
        return None
    return frame.queue, len(frame.bodies if isinstance(frame, protocol.Put) else frame.rows)


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("seed", range(5))
def test_random_calls_are_sent_once_in_order_and_wait_only_behind_an_equal_one(seed):
    rng, now = random.Random(seed), 0
    table = RequestTable(lambda: now)
    unsent, sent, deadlines, last_put, most_held = {}, {}, {}, {}, 0
    for _ in range(1_500):
        action = rng.choices(["add", "answer", "cancel", "tick", "reconnect"], [50, 44, 2, 3, 1])
        if action == ["add"]:
            n = table.next_number()
            frame = unsent[n] = random_frame(rng, n)
            wait_ms = getattr(frame, "wait_ms", None)
            deadlines |= {} if wait_ms is None else {n: now + wait_ms / 1000}
            table.add(PendingRequest(n, frame, print, idempotent=True, into=BOUNDED))
        elif action == ["answer"] and sent:
            del sent[table.pop(rng.choice(list(sent))).n]
        elif action == ["cancel"] and unsent:
            n = rng.choice(list(unsent))
            deadlines.pop(n, None)
            table.cancel(n)
            assert n not in table.held
        elif action == ["tick"]:
            now += 2
        elif action == ["reconnect"]:
            table.begin_resend()
            assert {pending.n for pending in table.resend()} == sent.keys()
            table.outbox.clear()
        table.held.release_due()
        for frame in filter(is_call, table.next_message()):
            sent[frame.n] = unsent.pop(frame.n)
            if frame.n in deadlines:
                assert frame.wait_ms == max(0, deadlines[frame.n] - now) * 1000
            for queue in held_calls._queues_of(frame):
                assert frame.n > last_put.get(queue, 0)
                last_put[queue] = frame.n
        assert set(map(condition_of, unsent.values())) <= set(map(condition_of, sent.values()))
        assert all(deadlines[n] > now for n in unsent.keys() & deadlines.keys())
        most_held = max(most_held, len(unsent))
    assert most_held > BATCH
    table.pop_all()
    assert not table.held.backlogs
