"""`check` and `salvage` on the tables and columns of the journal."""

import asyncio
import sqlite3
from contextlib import closing, suppress

import pytest

from embedq import (
    Broker,
    JobCancelled,
    Reject,
    RetryPolicy,
    afirst,
    astep,
    await_for,
    current_job,
    sleep,
    step,
    wait_for,
)
from embedq.broker.waiting.join import join
from embedq.storage.inspect import Severity, check
from embedq.storage.salvage import salvage
from tests.compat.old_files import dump
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

TABLES = ("job_step_error", "job_state", "job_wait", "job_cancellation")
#: The columns that record what a job with several tasks has received.
ORDER = {
    "job_step": ["turn"],
    "job_step_error": ["turn"],
    "job_wait": ["turn", "end_order", "abandoned", "signals", "winner"],
    "job_state": ["attempts"],
}


def application(path, clock, effects):
    broker = Broker(path, clock=clock, durability="normal")

    def decline(name):
        effects.append(name)
        raise ConnectionError("declined")

    @broker.job(name="order")
    def order():
        if effects == ["new"]:
            effects.clear()
            raise Reject("redrive it")
        with suppress(ConnectionError):
            step("card", decline, "card")
        with suppress(JobCancelled):
            wait_for("paid")
        with suppress(ConnectionError):
            twice = RetryPolicy(max_attempts=2, base="1m", jitter="none")
            step.using(retry=twice)("refund", decline, "refund")
        effects.append(current_job().id)

    return broker, order


@pytest.fixture
def job_id(path, clock):
    """A redriven job with a caught error, which is in the backoff of a step of its cleanup."""
    broker, order = application(path, clock, ["new"])
    with broker:
        handle = order.enqueue()
        broker.join(TIMEOUT_S)
        broker.queue("order").dead.redrive(all=True)
        broker.join(TIMEOUT_S)
        handle.cancel(cleanup=True)
        join(broker.backend, timeout=TIMEOUT_S, retries=False)
    return handle.id


def execute(path, statement):
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        return db.execute(statement).fetchall()


@pytest.mark.slow
@pytest.mark.parametrize("has_header", [True, False])
def test_salvaged_job_continues_with_its_journal(job_id, path, clock, has_header):
    execute(path, "INSERT INTO job_cancellation VALUES (1,1)")
    before, salvaged = dump(path), path.with_name("salvaged.db")
    assert all(before[table] for table in TABLES)
    if not has_header:
        with path.open("r+b") as file:
            file.write(bytes(4096))
    assert salvage(path, salvaged, clock=clock).dropped == {}
    after = dump(salvaged)
    assert [after[table] for table in TABLES] == [before[table] for table in TABLES]

    execute(salvaged, "DELETE FROM job_cancellation")
    clock.advance(60)
    broker, _ = application(salvaged, clock, effects := [])
    with broker:
        wait_until(lambda: broker.get_job(job_id).status().state == "cancelled")
    assert effects == ["refund", job_id]


def concurrent_application(path, clock):
    broker = Broker(path, clock=clock, durability="normal")
    child = broker.job(lambda: sleep("hold", "1m"), name="child", queue="q")

    @broker.job(name="race", queue="q")
    async def race():
        order = []

        async def receive(awaitable):
            order.append(await awaitable)

        async def pay():
            with suppress(ZeroDivisionError):
                await astep("card", lambda: 1 / 0)
            await astep("wallet", str)

        attempt, loser = current_job().attempt, asyncio.create_task(await_for("never"))
        won = afirst("won", signals=["b", "c"])
        await asyncio.gather(pay(), receive(await_for("a")), receive(won))
        loser.cancel()
        await receive(afirst("open", signals=["stop"], calls=[child.call()]))
        return [attempt, *order]

    return broker, race


@pytest.mark.slow
@pytest.mark.parametrize("has_header", [True, False])
def test_salvaged_job_keeps_its_order_of_outcomes(path, clock, has_header):
    broker, race = concurrent_application(path, clock)
    with broker:
        handle = race.enqueue()
        for name in "ca":
            broker.join(TIMEOUT_S)
            handle.signal(name, name)
        broker.join(TIMEOUT_S)

    def added_values(file):
        queries = [f"SELECT {name} FROM {table}" for table in ORDER for name in ORDER[table]]
        return {query: [value for (value,) in execute(file, query)] for query in queries}

    before, salvaged = added_values(path), path.with_name("salvaged.db")
    assert [query for query, values in before.items() if not any(values)] == []
    assert check(path).findings == []
    if not has_header:
        with path.open("r+b") as file:
            file.write(bytes(4096))
    assert salvage(path, salvaged, clock=clock).dropped == {}
    assert added_values(salvaged) == before
    clock.advance(60)
    with concurrent_application(salvaged, clock)[0] as broker:
        assert broker.get_job(handle.id).result(TIMEOUT_S) == [1, ("c", "c"), "a", (0, None)]
        assert len(broker.jobs.list(name="child")) == 1


@pytest.mark.usefixtures("job_id")
def test_damaged_step_error_is_reported_and_dropped(path):
    assert check(path).findings == []
    execute(path, "UPDATE job_step_error SET crc=crc+1 WHERE name='card'")
    assert [each.severity for each in check(path).findings] == [Severity.DAMAGE]
    assert salvage(path, path.with_name("salvaged.db")).dropped == {"job_step_error": 1}
