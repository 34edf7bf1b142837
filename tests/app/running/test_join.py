"""Waiting for messages to finish, burst mode, and the log record for a backlog."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from embedq import Broker, Delivery, EmbedqError, Retry, UsageError
from tests.app.harness import wait_until
from tests.processes import TIMEOUT_S, run


@pytest.fixture(params=["host", "client"])
def broker(request, path):
    with ExitStack() as stack:
        if request.param == "client":
            stack.enter_context(Broker(path, durability="normal")).wait_until_served()
        instance = Broker(path, durability="normal")
        stack.callback(instance.stop)
        yield instance


@pytest.mark.parametrize("how", ["join", "ajoin", "burst"])
def test_waits_for_retries_and_chained_puts_but_not_for_delays(broker, how, caplog):
    first, second, done = broker.queue("first"), broker.queue("second"), []

    @first.consumer
    def forward(number, delivery: Delivery):
        return Retry("20ms") if delivery.attempt == 1 else second.put(number)

    @second.consumer
    async def finish(number):
        done.append(number)

    async def main():
        async with broker:
            await broker.ajoin()

    first.put_many(range(10))
    first.put(99, delay="1h")
    broker.queue("results").put("has no consumer")
    if how == "burst":
        assert broker.run(burst=True).is_clean
    elif how == "ajoin":
        asyncio.run(main())
    else:
        with broker:
            broker.join()
    assert sorted(done) == list(range(10))
    assert "still queued" not in caplog.text


def test_group_without_a_consumer_counts_only_for_queue_join(broker):
    orders = broker.queue("orders")
    orders.consumer(lambda body: None)
    with broker:
        audit = orders.group("audit", start="end")
        orders.put(1)
        broker.join()
        with pytest.raises(TimeoutError, match="audit"):
            orders.join("10ms")
        with pytest.raises(TimeoutError, match="audit"):
            asyncio.run(orders.ajoin(0))
        audit.remove()
        orders.join()


def test_join_before_start_warns_and_keeps_waiting(broker, caplog, monkeypatch):
    monkeypatch.setattr("embedq.app.running.join.WARN_AFTER_S", 0)
    orders, done = broker.queue("orders"), []
    orders.consumer(done.append)
    orders.put(1)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(broker.join)
        try:
            wait_until(lambda: "no running consumer" in caplog.text)
        finally:
            broker.start()
        waiting.result()
    assert done == [1]


def test_stop_ends_a_waiting_join(broker):
    orders = broker.queue("orders")
    orders.put(1)
    threading.Timer(0.02, broker.stop).start()
    with pytest.raises(EmbedqError):
        orders.join(TIMEOUT_S)


def test_deadlocking_joins_are_refused(broker):
    orders, mails = broker.queue("orders", max_attempts=1), broker.queue("mails", max_attempts=1)
    orders.consumer(lambda body: orders.join())

    @mails.consumer
    async def send(body):
        await broker.ajoin()

    async def main():
        async with broker:
            with pytest.raises(UsageError):
                mails.join()
            await broker.ajoin(TIMEOUT_S)

    orders.put(1)
    mails.put(1)
    asyncio.run(main())
    for queue in (orders, mails):
        assert queue.dead.list()[0].attempts[0].error.type.endswith("UsageError")


def test_stopping_with_a_backlog_logs_its_size(broker, caplog, monkeypatch):
    monkeypatch.setattr("embedq.app.running.backlog._TIMEOUT_S", TIMEOUT_S)
    orders = broker.queue("orders")
    orders.consumer(lambda body: None)
    with broker:
        orders.pause()
        orders.put_many(range(100))
    (record,) = [record for record in caplog.records if "still queued" in record.message]
    assert record.embedq == {"queue": "orders", "group": "default", "waiting": 100}
    assert "resume()" in record.message


PROCESS_APP = """
from embedq import Broker
broker = Broker("join.db", durability="normal")
work, other = broker.queue("work", max_attempts=1), broker.queue("other")

@work.consumer(pool="process", concurrency=1)
def handle(name):
    broker.queue(name).join(0)

if __name__ == "__main__":
    work.put_many(["other", "work"])
    broker.run(burst=True)
    print(*[letter.attempts[0].error.type for letter in work.dead.list()])
"""


@pytest.mark.slow
def test_process_handler_can_join_only_other_queues(tmp_path):
    (tmp_path / "app.py").write_text(PROCESS_APP)
    result = run([sys.executable, "app.py"], cwd=tmp_path, capture_output=True, text=True)
    assert result.stdout.split() == ["embedq.errors.UsageError"], result.stderr
