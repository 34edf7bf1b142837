"""Commit and roll back orders while producers and relays are killed.

Usage: kill_program.py DATABASE_URL QUEUE_FILE ROUNDS SEED [forget]

Each round forks a producer and two relays, of which one becomes the host. The first relay kills
itself at a chosen point of the transfer. The other processes are then killed wherever they are.
Every round is 30 days after the previous one. "forget" plants a fault: the host stores no keys.
"""

import logging
import os
import random
import signal
import sys
import time
import traceback
from contextlib import closing, suppress

from embedq import Broker
from embedq.outbox import relay
from embedq.outbox.table import Table
from embedq.storage.ops.outbox import SaveOutboxKeys
from tests.outbox.databases import Database

URL, PATH, ROUNDS, SEED, *FAULTS = sys.argv[1:]
POINTS = ("before delete", "after select", "after delete")
database = Database(URL)
#: The errors of a server that is restarting.
UNAVAILABLE = () if database.is_sqlite else __import__("psycopg").OperationalError


class LaterClock:
    monotonic = staticmethod(time.monotonic)

    def __init__(self, days):
        self.offset = days * 86_400

    def time(self):
        return time.time() + self.offset


def make_broker(number):
    broker = Broker(PATH, clock=LaterClock(30 * number))
    broker.outbox(database.connect, remember=0)
    return broker


def produce(number):
    broker, rng = make_broker(number), random.Random(f"{SEED}/{number}")
    events, confirm = broker.queue("events"), broker.job(lambda order: None, name="confirm")

    def place(connection, order):
        handle = confirm.using(transaction=connection).enqueue(order)
        connection.execute(f"INSERT INTO orders VALUES ({order},'{handle.id}')")
        events.put(order, transaction=connection)

    orders = iter(range(number * 1_000_000, (number + 1) * 1_000_000))
    while True:
        with suppress(UNAVAILABLE), closing(database.connect()) as connection:
            while True:
                place(connection, next(orders))
                connection.execute("SAVEPOINT inner_block")
                place(connection, next(orders))
                if rng.random() < 0.3:
                    connection.execute("ROLLBACK TO inner_block")
                connection.rollback() if rng.random() < 0.2 else connection.commit()
                time.sleep(0.005)
        time.sleep(0.05)


def run_relay(number, point):
    batch, delete, deleted = Table.batch, Table.delete, []

    def reach(name):
        if name == point and len(deleted) >= 2:
            os.kill(os.getpid(), signal.SIGKILL)

    def slow_batch(*args):
        rows = batch(*args)
        reach("after select")
        if point is None:
            time.sleep(random.uniform(0.02, 0.2))  # the other relay overtakes this one
        return rows

    def interrupted_delete(*args):
        reach("before delete")
        delete(*args)
        deleted.append(None)
        reach("after delete")

    Table.batch, Table.delete = slow_batch, interrupted_delete
    relay._RELEASE_S = 0.02
    make_broker(number).start()
    while True:
        time.sleep(1)


def fork(function, *args):
    if pid := os.fork():
        return pid
    try:
        function(*args)
    except BaseException:  # noqa: BLE001
        traceback.print_exc()
    os._exit(1)


def wait_for_kill(pid):
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGKILL


def main():
    logging.disable(logging.WARNING)
    if "forget" in FAULTS:
        SaveOutboxKeys.execute = lambda *_: None
    rng = random.Random(SEED)
    for number in range(int(ROUNDS)):
        os.write(1, b"round %d\n" % number)
        others = [fork(produce, number), fork(run_relay, number, None)]
        wait_for_kill(fork(run_relay, number, POINTS[number % len(POINTS)]))
        rng.shuffle(others)
        for pid in others:
            time.sleep(rng.uniform(0, 0.15) * rng.randrange(2))
            os.kill(pid, signal.SIGKILL)
            wait_for_kill(pid)
    broker = make_broker(int(ROUNDS))
    broker.transactions.outboxes.relay_now()
    broker.stop()


if __name__ == "__main__":
    main()
