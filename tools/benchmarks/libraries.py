"""Adapters for embedq and the libraries it is compared with.

Each adapter uses the library's fastest public call and syncs every commit.
"""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from importlib import import_module
from itertools import count
from types import SimpleNamespace
from typing import Any, NamedTuple

from benchmarks.measure import BODY, Run
from benchmarks.postgres_processes import remote_host
from embedq import Broker

SYNCHRONOUS_FULL = 2
NO_SERIALIZER = SimpleNamespace(dumps=bytes, loads=bytes)


class Operations(NamedTuple):
    """Put one message, put a number of messages, and get and acknowledge one."""

    put: Callable[[], object]
    put_many: Callable[[int], object]
    get_and_ack: Callable[[], object]


Library = Callable[[Run], AbstractContextManager[Operations]]


def require_synced(library: str, synchronous: int) -> None:
    """Fail unless `PRAGMA synchronous` shows that the library syncs every commit."""
    if synchronous < SYNCHRONOUS_FULL:
        raise RuntimeError(f"{library}: PRAGMA synchronous must be FULL, got {synchronous}")


@contextmanager
def embedq(run: Run, **options: Any) -> Iterator[Operations]:  # noqa: ANN401
    """The public `Queue` API with default settings."""
    with Broker(run.path, **options) as broker:
        queue = broker.queue("bench")
        yield Operations(
            lambda: queue.put(BODY),
            lambda size: queue.put_many([BODY] * size),
            lambda: queue.get(timeout=0).ack(),
        )


@contextmanager
def client_of_idle_host(run: Run) -> Iterator[Broker]:
    """Yield a client that is not started. Its host is another process, which runs no jobs."""
    with remote_host(str(run.path), "socket"):
        broker = Broker(run.path, role="client")
        try:
            yield broker
        finally:
            broker.stop()


@contextmanager
def raw_sqlite(run: Run) -> Iterator[Operations]:
    """A two-column table in WAL mode, without any queue semantics."""
    with closing(sqlite3.connect(run.path, isolation_level=None)) as db:
        db.executescript(
            "PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL; PRAGMA fullfsync=ON;"
            "PRAGMA secure_delete=OFF; CREATE TABLE message (id INTEGER PRIMARY KEY, body BLOB)"
        )
        insert = "INSERT INTO message (body) VALUES (?)"
        yield Operations(
            lambda: db.execute(insert, (BODY,)),
            lambda size: db.execute(insert + ",(?)" * (size - 1), [BODY] * size),
            lambda: db.execute("DELETE FROM message WHERE id = (SELECT min(id) FROM message)"),
        )


@contextmanager
def localqueue(run: Run) -> Iterator[Operations]:
    """`SimpleQueue` in durable mode, without serialization."""
    library = import_module("localqueue")
    queue = library.SimpleQueue(
        str(run.folder),
        durability=library.DurabilityMode.DURABLE,
        serializer=NO_SERIALIZER,
    )
    with closing(queue):
        require_synced("localqueue", int(queue.diagnostics().synchronous))
        yield Operations(
            lambda: queue.put(BODY),
            lambda size: queue.put_many([BODY] * size),
            lambda: queue.ack(queue.get_nowait()),
        )


@contextmanager
def persist_queue(run: Run) -> Iterator[Operations]:
    """`SQLiteAckQueue` without serialization. It has no bulk put.

    A plain `get()` scans all acknowledged rows and slows down as they accumulate, so this adapter
    continues from the previous id.
    """
    library = import_module("persistqueue")
    with closing(library.SQLiteAckQueue(str(run.folder), serializer=NO_SERIALIZER)) as queue:
        connection = queue._putter  # noqa: SLF001
        require_synced("persist-queue", connection.execute("PRAGMA synchronous").fetchone()[0])
        last = None

        def get_and_ack() -> None:
            nonlocal last
            last = queue.get(block=False, id=last, next_in_order=bool(last), raw=True)["pqid"]
            queue.ack(id=last)

        yield Operations(
            lambda: queue.put(BODY),
            lambda size: [queue.put(BODY) for _ in range(size)],
            get_and_ack,
        )


@contextmanager
def simplebroker(run: Run) -> Iterator[Operations]:
    """A persistent `Queue`. It acknowledges a message by moving and then deleting it.

    Its at-least-once generator is not comparable: that commits once per batch and keeps a
    transaction open while messages are processed.
    """
    library = import_module("simplebroker")
    # The automatic vacuum check scans the backlog after every 100 messages.
    config = library.resolve_config(override={"BROKER_AUTO_VACUUM": 0})
    queue, in_progress = (
        library.Queue(name, db_path=str(run.path), persistent=True, config=config)
        for name in ("bench", "in_progress")
    )
    text, ids = BODY.decode(), count(queue.generate_timestamp())
    with closing(queue), closing(in_progress):
        with queue.get_connection() as connection:
            [(mode,)] = connection._runner.run("PRAGMA synchronous", fetch=True)  # noqa: SLF001
        require_synced("simplebroker", mode)
        yield Operations(
            lambda: queue.write(text),
            lambda size: queue.insert_messages([(text, next(ids)) for _ in range(size)]),
            lambda: in_progress.delete(
                message_id=queue.move_one("in_progress", with_timestamps=True)[1]
            ),
        )
