"""Every outbox call leaves the application's connections as it found them."""

import asyncio
import shutil
import sqlite3
import threading
import uuid
from contextlib import ExitStack, closing

import pytest

from embedq import Broker, InvalidOption, InvalidPayload, OutboxError
from embedq.outbox import lookups
from tests.outbox.databases import Database
from tests.outbox.marks import only_postgresql
from tests.outbox.relays import relay
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow

ATTRIBUTES = (
    *("autocommit", "isolation_level", "read_only", "readonly", "deferrable", "in_transaction"),
    *("prepare_threshold", "row_factory", "text_factory", "cursor_factory"),
)
#: PgBouncer itself sets client_encoding for each client.
SESSION = """
SELECT name || '=' || setting FROM pg_settings WHERE source='session' AND name<>'client_encoding'
UNION ALL SELECT statement FROM pg_prepared_statements WHERE statement ~ ('embedq' || '_outbox')
UNION ALL SELECT locktype FROM pg_locks WHERE pid=pg_backend_pid() AND locktype='advisory'
ORDER BY 1
"""
PRAGMAS = "SELECT * FROM pragma_busy_timeout, pragma_synchronous, pragma_query_only"


def client_state(raw):
    driver = getattr(raw, "driver_connection", raw)
    state = {name: [getattr(each, name, None) for each in (raw, driver)] for name in ATTRIBUTES}
    if hasattr(driver, "info"):
        state["transaction"] = driver.info.transaction_status
    elif hasattr(driver, "is_in_transaction"):
        state["transaction"] = driver.is_in_transaction()
    return state


def state_of(raw, database):
    """Return the settings of an idle DB-API connection, in the client and in the server."""
    state = client_state(raw)
    with closing(raw.cursor()) as cursor:
        cursor.execute(PRAGMAS if database.is_sqlite else SESSION)
        state["session"] = [tuple(row) for row in cursor.fetchall()]
    raw.commit()
    return state


class Loans:
    """Records the state of each connection when embedq takes it and when it returns it."""

    def __init__(self, database):
        self.database, self.open, self.returned = database, {}, []

    def take(self, raw, *_):
        self.open[id(raw)] = state_of(raw, self.database)
        return raw

    def give_back(self, raw, *_):
        after = state_of(raw, self.database)
        self.returned.append((self.open.pop(id(raw)), after))

    def watch(self, engine):
        from sqlalchemy import event

        event.listen(getattr(engine, "sync_engine", engine), "checkout", self.take)
        event.listen(getattr(engine, "sync_engine", engine), "invalidate", self.give_back)
        return engine

    def check(self):
        wait_until(lambda: not lookups._running)
        assert not self.open
        assert len(self.returned) > 10
        for before, after in self.returned:
            assert after == before


def make_every_call(source, database, path, monkeypatch):
    """Make calls that succeed, fail, time out and are cancelled."""
    if database.is_sqlite:
        database.execute("PRAGMA journal_mode=DELETE")
    broker = Broker(path, durability="normal")
    outbox, job = broker.outbox(source), broker.job(lambda: 1, name="job")
    with ExitStack() as stack:
        stack.callback(broker.stop)
        with pytest.raises(OutboxError, match="create_table"):
            outbox.status()
        outbox.create_table()
        outbox.create_table()
        outbox.attach()
        with database.transaction() as connection:
            bound = job.using(transaction=connection)
            first, second, third = [bound.enqueue() for _ in range(3)]
        assert (outbox.status().pending, first.status().state) == (3, "queued")
        with database.locked(), monkeypatch.context() as patch:
            patch.setattr(lookups, "MIN_WAIT_S", 0.05)
            with pytest.raises(TimeoutError, match="did not respond"):
                first.result(0)
            with pytest.raises(TimeoutError):
                asyncio.run(asyncio.wait_for(first.aresult(), 0.05))
        wait_until(lambda: not lookups._running)
        assert second.cancel()
        third.run_now()
        with broker:
            assert first.result(TIMEOUT_S) == 1
            broker.join(TIMEOUT_S)
        wait_until(lambda: all(each.name != "embedq-outbox" for each in threading.enumerate()))


def test_connection_of_a_function(database, path, monkeypatch):
    import psycopg

    loans = Loans(database)

    class Connection(sqlite3.Connection if database.is_sqlite else psycopg.Connection):
        def close(self):
            loans.give_back(self)
            super().close()

    def connect():
        if database.is_sqlite:
            file = database.url.removeprefix("sqlite:///")
            return loans.take(sqlite3.connect(file, timeout=60, factory=Connection))
        return loans.take(Connection.connect(database.url, prepare_threshold=1))

    make_every_call(connect, database, path, monkeypatch)
    loans.check()


def create_engine(database, driver, **options):
    import sqlalchemy
    from sqlalchemy.ext.asyncio import create_async_engine

    is_async = driver in ("aiosqlite", "asyncpg", "psycopg_async")
    create = create_async_engine if is_async else sqlalchemy.create_engine
    return create(database.sqlalchemy_url(driver, driver), **options)


def on_postgresql(*values):
    return pytest.param("postgresql", *values, marks=pytest.mark.system)


@pytest.mark.parametrize(
    ("database", "driver", "pool", "isolation"),
    [
        ("sqlite", "pysqlite", "QueuePool", None),
        ("sqlite", "pysqlite", "StaticPool", "AUTOCOMMIT"),
        ("sqlite", "pysqlite", "SingletonThreadPool", None),
        ("sqlite", "aiosqlite", "AsyncAdaptedQueuePool", None),
        on_postgresql("psycopg", "QueuePool", "SERIALIZABLE"),
        on_postgresql("psycopg", "NullPool", "AUTOCOMMIT"),
        on_postgresql("psycopg2", "QueuePool", None),
        on_postgresql("psycopg_async", "AsyncAdaptedQueuePool", None),
        on_postgresql("asyncpg", "AsyncAdaptedQueuePool", "SERIALIZABLE"),
        on_postgresql("asyncpg", "NullPool", "AUTOCOMMIT"),
    ],
    indirect=["database"],
)
def test_connection_of_an_engine(database, driver, pool, isolation, path, monkeypatch):
    import sqlalchemy

    loans, poolclass = Loans(database), getattr(sqlalchemy.pool, pool)
    engine = create_engine(database, driver, poolclass=poolclass, isolation_level=isolation)
    make_every_call(loans.watch(engine), database, path, monkeypatch)
    loans.check()


@only_postgresql
@pytest.mark.parametrize("through", ["function", "function with close_returns", "engine"])
def test_connections_of_a_psycopg_pool(database, path, monkeypatch, through):
    import sqlalchemy
    from psycopg_pool import ConnectionPool

    def states():
        with pool.connection(TIMEOUT_S) as first, pool.connection(TIMEOUT_S) as second:
            return {each.info.backend_pid: state_of(each, database) for each in (first, second)}

    with ConnectionPool(database.url, min_size=2, close_returns=through != "function") as pool:
        before, source = states(), pool.getconn
        if through == "engine":
            options = {"creator": pool.getconn, "poolclass": sqlalchemy.NullPool}
            source = sqlalchemy.create_engine("postgresql+psycopg://", **options)
        make_every_call(source, database, path, monkeypatch)
        assert states() == before


@only_postgresql
def test_connections_of_an_async_psycopg_pool(database, path, monkeypatch):
    from psycopg_pool import AsyncConnectionPool
    from sqlalchemy import NullPool
    from sqlalchemy.ext.asyncio import create_async_engine

    async def states(pool):
        async with pool.connection() as first, pool.connection() as second:
            return {each.info.backend_pid: client_state(each) for each in (first, second)}

    async def main():
        async with AsyncConnectionPool(database.url, min_size=2, close_returns=True) as pool:
            before = await states(pool)
            options = {"async_creator": pool.getconn, "poolclass": NullPool}
            engine = create_async_engine("postgresql+psycopg://", **options)
            await asyncio.to_thread(make_every_call, engine, database, path, monkeypatch)
            assert await states(pool) == before

    asyncio.run(main())


def test_engine_with_the_single_connection_of_the_application_is_refused(brokers, database):
    from sqlalchemy import StaticPool

    broker, driver = brokers(), "pysqlite" if database.is_sqlite else "psycopg"
    with closing(database.connect()) as raw:
        engine = create_engine(database, driver, creator=lambda: raw, poolclass=StaticPool)
        outbox = broker.outbox(engine)
        with engine.connect() as connection:
            broker.queue("q").put(b"x", transaction=connection)
            with pytest.raises(InvalidOption, match="same connection"):
                outbox.status()
            assert database.rows() == 0
            connection.commit()
    assert database.rows() == 1


def test_enqueue_changes_no_setting_of_the_transaction(brokers, database):
    queue = brokers().queue("q", int)
    with closing(database.connect()) as connection:
        before = state_of(connection, database)
        queue.put(1, transaction=connection)
        queue.put_many([2, 3], transaction=connection)
        with pytest.raises(InvalidPayload):
            queue.put("text", transaction=connection)
        connection.rollback()
        assert state_of(connection, database) == before
    assert database.rows() == 0


@only_postgresql
def test_cancelled_enqueue_leaves_a_usable_connection(brokers, database):
    import psycopg

    async def main(queue):
        async with await psycopg.AsyncConnection.connect(database.url) as connection:
            before = client_state(connection), connection.pgconn.pipeline_status
            with database.locked(), pytest.raises(TimeoutError):
                await asyncio.wait_for(queue.aput(b"cancelled", transaction=connection), 0.1)
            await connection.rollback()
            assert (client_state(connection), connection.pgconn.pipeline_status) == before
            await queue.aput(b"committed", transaction=connection)

    asyncio.run(main(brokers().queue("q")))
    assert database.rows() == 1


@only_postgresql
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_relay_takes_no_part_in_serializable_transactions(brokers, database, driver):
    broker = brokers()
    outbox = broker.outbox(create_engine(database, driver, isolation_level="SERIALIZABLE"))
    with closing(database.connect()) as overlapping:  # keeps the predicate locks of others
        overlapping.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        overlapping.execute("SELECT 1")
        outbox.status()
        assert database.execute("SELECT * FROM pg_locks WHERE mode='SIReadLock'") == []


@pytest.fixture(scope="module")
def pgbouncer(postgres):
    program = shutil.which("pgbouncer")
    if program is None:
        pytest.skip("pgbouncer is not installed")
    with postgres.pgbouncer(program) as convert:
        yield convert


@only_postgresql
@pytest.mark.parametrize("kind", ["psycopg", "async", "sqlalchemy"])
def test_insert_prepares_no_statement_on_the_callers_connection(database, path, kind):
    import psycopg

    broker = Broker(path)
    broker.outbox(database.connect).create_table()
    queue = broker.queue("q")

    def check(transaction, raw):
        before = state_of(raw, database)
        for _ in range(raw.prepare_threshold + 2):
            queue.put(1, transaction=transaction)
        queue.put_many([1, 2], transaction=transaction)
        transaction.commit()
        assert state_of(raw, database) == before

    async def check_async():
        async with await psycopg.AsyncConnection.connect(database.url) as raw:
            threshold = raw.prepare_threshold
            await asyncio.gather(*(queue.aput(1, transaction=raw) for _ in range(9)))
            await queue.aput_many([1, 2], transaction=raw)
            assert await (await raw.execute(SESSION)).fetchall() == []
            assert raw.prepare_threshold == threshold

    if kind == "async":
        asyncio.run(check_async())
    elif kind == "psycopg":
        with psycopg.connect(database.url) as raw:
            check(raw, raw)
    else:
        engine = create_engine(database, "psycopg")
        with engine.connect() as connection:
            check(connection, connection.connection.driver_connection)
        engine.dispose()


@only_postgresql
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg", "psycopg_async", "psycopg2"])
def test_pgbouncer_in_transaction_mode(database, pgbouncer, driver, path, monkeypatch):
    from sqlalchemy import NullPool

    def states():
        """Use three server connections, among which PgBouncer rotates afterwards."""
        with ExitStack() as stack:
            connections = [stack.enter_context(pooled.transaction()) for _ in range(3)]
            return [each.execute(SESSION).fetchall() for each in connections]

    pooled, arguments = Database(pgbouncer(database.url)), {}
    if driver == "asyncpg":
        arguments["prepared_statement_name_func"] = lambda: uuid.uuid4().hex
        arguments["statement_cache_size"] = 0
    before = states()
    engine = create_engine(pooled, driver, poolclass=NullPool, connect_args=arguments)
    make_every_call(engine, database, path, monkeypatch)
    assert states() == before


@pytest.mark.parametrize(
    ("database", "text"),
    [
        ("sqlite", bytes),
        ("sqlite", bytearray),
        on_postgresql("SQL_ASCII"),
        on_postgresql("LATIN1"),
    ],
    indirect=["database"],
)
def test_text_in_any_representation(request, database, text, tmp_path):
    if not database.is_sqlite:
        database = Database(request.getfixturevalue("postgres").create_database(text))

    def connect():
        connection = database.connect()
        if database.is_sqlite:
            connection.text_factory = text
        return connection

    broker = Broker(tmp_path / "очередь.db")
    request.addfinalizer(broker.stop)
    outbox, queue = broker.outbox(connect), broker.queue("café")
    outbox.create_table()
    with closing(connect()) as connection:
        queue.put_many([b"small", b"large" * 1000], transaction=connection)
        handle = broker.job(lambda: 1, name="job").using(transaction=connection).enqueue()
        connection.commit()
    assert [each.queue for each in outbox.status().queues] == ["café", "job"]
    assert handle.status().queue == "job"
    with pytest.MonkeyPatch.context() as patch:  # a key is not released while its row exists
        patch.setattr("embedq.outbox.table.Table.delete", lambda *_: None)
        outbox.transfer(lambda transfer: transfer.move_batches())
    outbox.transfer(lambda transfer: transfer.release_keys(0))
    relay(broker)
    assert [each.body for each in queue.peek()] == [b"small", b"large" * 1000]
    assert (database.rows(), outbox.status().error) == (0, None)
