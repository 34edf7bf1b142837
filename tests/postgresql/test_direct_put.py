"""Plain puts in the process of a PostgreSQL host, which commit on the calling thread."""

import os
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial

import pytest

from embedq import Broker
from embedq.errors import HostGone, QueueFull, StoreBusy, UsageError
from embedq.node.host import Host
from embedq.storage import ops
from embedq.storage.postgres.connection import PostgresConnection
from embedq.storage.postgres.store import PostgresStore
from embedq.storage.statements import BEGIN, COMMIT
from tests.app.postgres_cluster import epoch_of, execute
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.reliability.interrupt_injection import Interruption

LONG = bool(os.environ.get("EMBEDQ_TEST_LONG"))


@pytest.fixture
def broker(postgres_url):
    with Broker(postgres_url) as started:
        started.queue("q").put(b"first")
        yield started


def stored(url):
    return [body for (body,) in execute(url, "SELECT body FROM msg ORDER BY seq")]


def on_put(monkeypatch, action):
    """Replace each commit of a plain put with `action(store, commit)`."""
    original = PostgresStore._commit_group

    def commit(store, batch):
        if not isinstance(batch[0], ops.PutPlain):
            return original(store, batch)
        return action(store, partial(original, store, batch))

    monkeypatch.setattr(PostgresStore, "_commit_group", commit)


def test_put_commits_on_the_calling_thread_and_leaves_no_result(broker, postgres_url, monkeypatch):
    threads = set()
    on_put(monkeypatch, lambda _, commit: threads.add(threading.current_thread()) or commit())
    queue = broker.queue("q")
    seqs = [queue.put(b"body").seq for _ in range(20)]
    assert (seqs, threads) == (list(range(2, 22)), {threading.current_thread()})
    [(results,)] = execute(postgres_url, "SELECT requests FROM request_log ORDER BY -id LIMIT 1")
    stored_results = ops.decode_put_results(results)  # a negative number is that of a call
    assert [each for n, each in stored_results.items() if n > 0] == [(21, 1)]


def test_put_does_not_overtake_a_subscription(broker, monkeypatch):
    queue, threads = broker.queue("q"), []
    on_put(monkeypatch, lambda _, commit: threads.append(threading.current_thread()) or commit())
    broker.backend.events.on("dead", print)
    queue.put(b"1")
    queue.put(b"2")
    assert [each is threading.current_thread() for each in threads] == [False, True]


def test_bounded_queue_keeps_its_limit(broker):
    queue = broker.queue("bounded", max_length=1, when_full="reject")
    queue.put(b"1")
    with pytest.raises(QueueFull):
        queue.put(b"2")


def test_concurrent_puts_keep_the_order_of_each_thread(broker, postgres_url):
    queue = broker.queue("q")
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda at: [queue.put(bytes([at, n])) for n in range(50)], range(4)))
    bodies = sorted(stored(postgres_url)[1:], key=lambda body: body[0])
    assert bodies == [bytes([at, n]) for at in range(4) for n in range(50)]


@pytest.mark.parametrize(
    ("kind", "is_consumed", "recovers", "step"),
    [
        (KeyboardInterrupt, False, True, 5),
        (KeyboardInterrupt, True, True, 23),
        (KeyboardInterrupt, False, False, 11),  # also interrupts the recovery
        (TimeoutError, False, True, 7),
        (StoreBusy, False, True, 7),
    ],
)
def test_interrupted_put_costs_neither_the_connection_nor_a_message(
    broker, postgres_url, kind, is_consumed, recovers, step
):
    queue, confirmed, received = broker.queue("q"), [b"first"], []

    def receive(body: bytes):
        received.append(body)

    def put(body):
        queue.put(body)
        confirmed.append(body)

    counter = Interruption(0)
    counter.during(partial(put, b"counted"))
    if is_consumed:
        queue.consumer(receive)
    points = counter.points * (1 if recovers and not is_consumed else 2)
    for number in range(1, points, 1 if LONG else step):
        Interruption(number, kind).during(partial(put, b"%d" % number))
        if recovers:
            put(b"after %d" % number)
        if is_consumed:  # so that the next put is handed to the waiting consumer
            broker.join(timeout=TIMEOUT_S)
    put(b"last")
    wait_until(lambda: broker.backend._connection._requests.is_idle)
    if not is_consumed:
        queue.consumer(receive)
    broker.join(timeout=TIMEOUT_S)
    assert len(received) == len(set(received))
    assert [body for body in received if body in confirmed] == confirmed
    assert (stored(postgres_url), epoch_of(postgres_url)) == ([], 1)


def test_interrupt_does_not_wait_for_the_server(broker, postgres_url):
    def interrupt():
        waiting = "SELECT 1 FROM pg_locks WHERE NOT granted AND relation=CAST('msg' AS regclass)"
        wait_until(lambda: execute(postgres_url, f"{waiting} AND mode='RowExclusiveLock'"))
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    queue = broker.queue("q")
    with closing(PostgresConnection(postgres_url)) as db, ThreadPoolExecutor(1) as pool:
        db.execute(BEGIN)
        db.execute("LOCK TABLE msg IN SHARE MODE").fetchall()
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012
            pool.submit(interrupt)
            queue.put(b"interrupted")
        db.execute(COMMIT)
    assert [queue.get(timeout=TIMEOUT_S).body for _ in range(2)] == [b"first", b"interrupted"]
    assert epoch_of(postgres_url) == 1


def test_heartbeat_rolls_back_an_interrupted_commit(broker, postgres_url, monkeypatch):
    def interrupt(store, _commit):
        store.connection.execute(BEGIN)
        store.connection.execute("DELETE FROM msg").fetchall()
        raise KeyboardInterrupt

    on_put(monkeypatch, interrupt)
    with suppress(KeyboardInterrupt):
        broker.queue("q").put(b"interrupted")
    engine = broker.holder.node.host.backend
    engine.store._check_lock()
    with engine.writer.entry, engine.writer.lock, engine.store._mutex:
        assert not engine.store.connection.in_transaction
    assert stored(postgres_url) == [b"first"]


def test_signal_handler_cannot_deadlock(broker, monkeypatch):
    queue = broker.queue("q")

    def reenter(_store, commit):
        for call in (partial(queue.put, b"nested"), broker.stats, broker.stop):
            with pytest.raises(UsageError):
                call()
        return commit()

    on_put(monkeypatch, reenter)
    assert queue.put(b"body").seq == 2


@pytest.mark.parametrize("committed", [False, True])
def test_put_is_stored_once_if_later_ones_reach_the_next_host_first(
    broker, postgres_url, monkeypatch, committed
):
    queue, put_directly = broker.queue("q"), Host.put_directly

    def disconnect(store, commit):
        if store.epoch > 1:
            return commit()
        if committed:
            commit()
        with socket.socket(fileno=os.dup(store.connection._socket)) as copy:
            copy.shutdown(socket.SHUT_RDWR)
        return store.connection.wait()

    def resend_late(*args):
        try:
            return put_directly(*args)
        except HostGone:
            with ThreadPoolExecutor(1) as pool:
                list(pool.map(queue.put, [b"2", b"3"]))
            raise

    on_put(monkeypatch, disconnect)
    monkeypatch.setattr(Host, "put_directly", resend_late)
    receipt = queue.put(b"1")
    expected = [b"1", b"2", b"3"] if committed else [b"2", b"3", b"1"]
    assert (stored(postgres_url), receipt.seq == 2) == ([b"first", *expected], committed)
