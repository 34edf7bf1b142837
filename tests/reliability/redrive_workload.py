"""Setup, child process and checks for the redrive kill test."""

from __future__ import annotations

import sys
import threading
from collections import Counter
from pathlib import Path

import msgspec

from embedq import Broker
from embedq.broker.claims.refill import rebuild_index
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.storage.rows import REDRIVEN_FROM
from embedq.storage.sqlite import SqliteStore

QUEUE = "orders"
_BATCH = 10_000


_INSERT_DEAD = (
    "INSERT INTO dead(seq,grp,queue,died,reason,detail,moved_by,put_at,kind,crc,priority,body) "
    "SELECT seq,?,queue,put_at,iif(seq%10=8,'age','rejected'),'','',put_at,kind,crc,priority,body "
    "FROM msg"
)


def create_dead_letters(path: Path, count: int) -> None:
    """Create `count` dead letters whose bodies are their numbers, using SQL for speed.

    Every tenth has a different reason and must not be redriven.
    """
    with open_engine(path, durability="normal", maintenance=False) as engine:
        queue = engine.queue(QUEUE)
        group = engine.group(queue)
        for first in range(0, count, _BATCH):
            numbers = range(first, min(first + _BATCH, count))
            engine.put_many(queue, [b"%d" % number for number in numbers])
        assert isinstance(engine.store, SqliteStore)
        with engine.writer.lock:
            engine.store.connection.execute("BEGIN")
            engine.store.connection.execute(_INSERT_DEAD, (group.id,))
            engine.store.connection.execute("DELETE FROM msg")
            engine.store.connection.execute("COMMIT")
            rebuild_index(engine, group)
        engine.counts_exact = False
        engine.maintenance.recount()


def problems(engine: Engine, count: int) -> list[str]:
    """Describe the dead letters that were lost, duplicated or wrongly redriven."""
    queue = engine.queues[QUEUE]
    found: Counter[int] = Counter()
    errors: list[str] = []
    after = 0
    while rows := engine.store.range(queue.id, after, _BATCH):
        after = rows[-1].seq
        for row in rows:
            number = int(row.body)
            found[number] += 1
            headers = {} if row.headers is None else msgspec.msgpack.decode(row.headers)
            if headers != {REDRIVEN_FROM: engine.ids.encode(number + 1)}:
                errors.append(f"{number} has the wrong origin header")
            if row.body.endswith(b"7"):
                errors.append(f"{number} was moved but does not match")
    after = 0
    while letters := engine.store.dead(queue.id, after, _BATCH):
        after = letters[-1].id
        found.update(int(letter.body) for letter in letters)
    errors += [f"{number} is lost" for number in range(count) if not found[number]]
    errors += [f"{number} exists {times} times" for number, times in found.items() if times > 1]
    return errors


def redrive(path: str) -> None:
    """Redrive the rejected messages and print the progress."""
    broker = Broker(path)
    dead = broker.queue(QUEUE).dead
    stop_at = len(dead) // 2

    def report(done: int, _total: int) -> None:
        sys.stdout.write(f"{done}\n")
        sys.stdout.flush()
        if done >= stop_at:
            threading.Event().wait()  # never finish before the kill arrives

    dead.redrive(reason="rejected", progress=report)
    broker.stop()


if __name__ == "__main__":
    redrive(sys.argv[1])
