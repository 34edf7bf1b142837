"""Enqueueing in a transaction of each supported library."""

import asyncio
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

import embedq
from embedq import Broker, InvalidOption, InvalidPayload, LimitExceeded, Limits, Outbox
from embedq.testing import Sandbox
from tests.outbox.databases import Database
from tests.processes import TIMEOUT_S

only_sqlite = pytest.mark.parametrize("database", ["sqlite"], indirect=True)


def bodies(queue):
    return [each.body for each in queue.peek(100)]


def relay(broker):
    broker.transactions.outboxes.relay_now()


def test_only_committed_messages_are_stored_and_no_host_is_needed(brokers, database, path):
    broker = brokers()
    queue = broker.queue("events")
    with closing(database.connect()) as connection:
        queue.put(b"rolled back", transaction=connection)
        connection.rollback()
        queue.put(b"first", transaction=connection)
        connection.execute("SAVEPOINT inner_block")
        queue.put(b"savepoint", transaction=connection)
        connection.execute("ROLLBACK TO inner_block")
        receipts = queue.put_many([b"second", b"third"], transaction=connection)
        assert queue.put_many([], transaction=connection) == []
        assert database.rows() == 0
        connection.commit()
    assert len({receipt.id for receipt in receipts}) == 2
    assert not path.exists()
    with broker:
        received = [queue.get(TIMEOUT_S, auto_ack=True).body for _ in range(3)]
        queue.join(TIMEOUT_S)
        assert (received, queue.stats().put) == ([b"first", b"second", b"third"], 3)
    assert database.rows() == 0


@only_sqlite
def test_enqueue_runs_one_insert(brokers, database):
    job = brokers().job(lambda: None, name="job")
    statements = []
    with database.transaction() as connection:
        connection.execute("BEGIN")
        connection.set_trace_callback(statements.append)
        job.using(transaction=connection, unique_key="k", delay=5).enqueue()
        assert [each.split()[0] for each in statements] == ["INSERT"]


@only_sqlite
def test_invalid_calls_insert_nothing(brokers, database):
    broker = brokers(limits=Limits(body_bytes=100))
    queue = broker.queue("numbers", int)

    @broker.job
    def double(number: int): ...

    with database.transaction() as connection:
        with pytest.raises(InvalidPayload):
            queue.put_many([1, "two"], transaction=connection)
        with pytest.raises(InvalidOption):
            queue.put(1, priority=10, transaction=connection)
        with pytest.raises(TypeError):
            double.using(transaction=connection).enqueue()
        with pytest.raises(LimitExceeded):
            broker.queue("large").put(b"x" * 101, transaction=connection)
        with pytest.raises(InvalidOption, match="same transaction"):
            broker.jobs.enqueue_many(
                [double.call(1), double.using(transaction=connection).call(2)]
            )
        with pytest.raises(InvalidOption, match="schedule"):
            broker.schedule(every="1h", args=[1])(double.using(transaction=connection))
    for value in (3, database.connect, True):
        with pytest.raises(InvalidOption, match="transaction must be"):
            queue.put(1, transaction=value)
    assert database.rows() == 0


def test_transaction_without_an_outbox_is_refused(queue):
    with closing(sqlite3.connect(":memory:")) as connection:
        with pytest.raises(InvalidOption, match=r"broker\.outbox"):
            queue.put(b"x", transaction=connection)
        with pytest.raises(InvalidOption, match="function"):
            queue.broker.outbox(connection)


def test_missing_table_is_explained(database, path):
    broker = Broker(path)
    outbox = broker.outbox(database.connect)
    with pytest.raises(embedq.OutboxError, match="create_table"):
        outbox.status()
    with closing(database.connect()) as connection, pytest.raises(Exception, match="create_table"):
        broker.queue("q").put(b"x", transaction=connection)
    for statement in Outbox.ddl("sqlite" if database.is_sqlite else "postgresql"):
        database.execute(statement)
    assert outbox.status().pending == 0


def test_enqueue_many_keeps_the_order_of_calls(brokers, database):
    broker = brokers()
    double = broker.job(lambda n: 2 * n, name="double")
    negate = broker.job(lambda n: -n, name="negate")
    with database.transaction() as connection:
        calls = [double.call(1), negate.call(2), double.using(priority=3).call(3)]
        handles = broker.jobs.enqueue_many(calls, transaction=connection)
        bound = double.using(transaction=connection)
        handles += broker.jobs.enqueue_many([bound.call(4), bound.using(priority=1).call(5)])
        handles.append(bound.call(6).enqueue())
        handles.append(asyncio.run(bound.aenqueue(7)))
        assert broker.jobs.list() == []
    with broker:
        assert [each.result(TIMEOUT_S) for each in handles] == [2, -2, 6, 8, 10, 12, 14]


def test_row_factory_of_the_connection_is_ignored(database, path):
    def connect():
        connection = database.connect()
        if database.is_sqlite:
            connection.row_factory = lambda cursor, row: {"row": row}
        else:
            from psycopg.rows import dict_row

            connection.row_factory = dict_row
        return connection

    with closing_broker(path) as broker:
        broker.outbox(connect).create_table()
        with closing(connect()) as connection:
            broker.queue("q").put(b"x", transaction=connection)
            connection.commit()
        relay(broker)
        assert bodies(broker.queue("q")) == [b"x"]


class closing_broker(closing):  # noqa: N801
    def __init__(self, path):
        super().__init__(Broker(path))

    def __exit__(self, *_):
        self.thing.stop()


@pytest.fixture
def sqlalchemy():
    return pytest.importorskip("sqlalchemy")


def begin_explicitly(sqlalchemy, engine):
    """Apply the remedy in docs/outbox.md."""

    @sqlalchemy.event.listens_for(engine, "begin")
    def begin(connection):
        connection.exec_driver_sql("BEGIN IMMEDIATE")


@pytest.mark.slow
def test_sqlalchemy(sqlalchemy, database, path):
    from sqlalchemy.orm import Session, scoped_session, sessionmaker

    engine = sqlalchemy.create_engine(database.sqlalchemy_url(), pool_size=1, max_overflow=0)
    if database.is_sqlite:
        begin_explicitly(sqlalchemy, engine)
    broker = Broker(path)
    broker.outbox(engine).create_table()
    queue, double = broker.queue("q"), broker.job(lambda n: 2 * n, name="double")
    with broker:
        with Session(engine) as session:
            with session.begin_nested():
                queue.put(b"leading savepoint", transaction=session)
            session.rollback()
            with session.begin():
                handle = double.using(transaction=session).enqueue(21)
                queue.put_many([b"a", b"b"], transaction=session)
                savepoint = session.begin_nested()
                queue.put(b"savepoint", transaction=session)
                savepoint.rollback()
        with engine.begin() as connection:
            queue.put(b"c", transaction=connection)
        scoped = scoped_session(sessionmaker(engine))
        queue.put(b"d", transaction=scoped)
        scoped.commit()
        scoped.remove()
        assert handle.result(TIMEOUT_S) == 42
        received = [queue.get(TIMEOUT_S, auto_ack=True).body for _ in range(4)]
        queue.join(TIMEOUT_S)
        assert (received, queue.stats().put) == ([b"a", b"b", b"c", b"d"], 4)
    engine.dispose()


@only_sqlite
@pytest.mark.slow
def test_leading_savepoint_commits_with_the_sqlite_defaults_of_sqlalchemy(
    sqlalchemy, brokers, database
):
    """Shows that the documented remedy is needed."""
    from sqlalchemy.orm import Session

    engine = sqlalchemy.create_engine(database.url)
    with Session(engine) as session:
        queue = brokers().queue("q")
        with session.begin_nested():
            queue.put(b"x", transaction=session)
        session.rollback()
    engine.dispose()
    assert database.rows() == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("database", "driver"),
    [
        ("sqlite", "aiosqlite"),
        pytest.param("postgresql", "psycopg", marks=pytest.mark.system),
        pytest.param("postgresql", "asyncpg", marks=pytest.mark.system),
    ],
    indirect=["database"],
)
def test_async_sqlalchemy(sqlalchemy, database, driver, path):
    pytest.importorskip(driver)
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    engine = create_async_engine(database.sqlalchemy_url(driver, driver))
    broker = Broker(path)
    outbox = broker.outbox(engine)
    queue, double = broker.queue("q"), broker.job(lambda n: 2 * n, name="double")

    async def main():
        await outbox.acreate_table()
        async with AsyncSession(engine) as session:
            await queue.aput(b"rolled back", transaction=session)
            await session.rollback()
            with pytest.raises(InvalidOption, match="aenqueue"):
                queue.put(b"blocking", transaction=session)
            handles = [await double.using(transaction=session).aenqueue(1)]
            handles += await broker.jobs.aenqueue_many([double.call(2)], transaction=session)
            await session.commit()
        async with engine.begin() as connection:
            await queue.aput_many([b"a", b"b" * 5000], transaction=connection)
        assert outbox.status().pending == (await outbox.astatus()).pending == 4
        assert (await handles[0].astatus()).state == "queued"
        async with broker:
            assert [await each.aresult(TIMEOUT_S) for each in handles] == [2, 4]
            received = [(await queue.aget(TIMEOUT_S, auto_ack=True)).body for _ in range(2)]
            await queue.ajoin(TIMEOUT_S)
            assert (received, queue.stats().put) == ([b"a", b"b" * 5000], 2)
        await engine.dispose()

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.system
def test_async_psycopg(postgres, path):
    import psycopg

    database = Database(postgres.create_database())

    async def main(queue):
        async with await psycopg.AsyncConnection.connect(database.url) as connection:
            await queue.aput(b"rolled back", transaction=connection)
            await connection.rollback()
            await queue.aput(b"committed", transaction=connection)

    with closing_broker(path) as broker:
        broker.outbox(database.connect).create_table()
        asyncio.run(main(broker.queue("q")))
        relay(broker)
        assert bodies(broker.queue("q")) == [b"committed"]


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["StaticPool", "SingletonThreadPool"])
def test_sandbox_shares_an_in_memory_engine(sqlalchemy, pool):
    engine = sqlalchemy.create_engine("sqlite://", poolclass=getattr(sqlalchemy.pool, pool))
    broker = Broker("unused.db")
    outbox, queue = broker.outbox(engine), broker.queue("q")
    with pytest.raises(InvalidOption, match="in-memory"):
        outbox.create_table()
    with Sandbox() as sandbox:
        outbox.create_table()
        with engine.begin() as connection:
            queue.put(b"x", transaction=connection)
            assert sandbox.bodies(queue) == []
        assert sandbox.bodies(queue) == [b"x"]
    engine.dispose()


@only_sqlite
@pytest.mark.slow
def test_trace_context_is_that_of_the_enqueue(brokers, database):
    sdk = pytest.importorskip("opentelemetry.sdk.trace")
    from embedq import tracing

    broker, provider = brokers(), sdk.TracerProvider(shutdown_on_exit=False)
    tracing.enable(provider)
    try:
        with (
            provider.get_tracer("shop").start_as_current_span("request") as span,
            database.transaction() as connection,
        ):
            broker.queue("q").put(b"x", transaction=connection)
        relay(broker)
    finally:
        tracing.disable()
    [message] = broker.queue("q").peek()
    assert f"{span.get_span_context().trace_id:032x}" in message.headers["traceparent"]


@pytest.mark.slow
def test_outbox_and_drivers_are_imported_only_when_used():
    code = """
import sys, embedq
def loaded(*names):
    return [name for name in sys.modules if name.startswith(names)]
drivers = ("sqlalchemy", "psycopg", "django")
assert not [name for name in sys.modules if "outbox" in name]
broker = embedq.Broker(":memory:")
broker.queue("q").put(b"x")
assert not loaded("embedq.outbox", "embedq.broker.puts.outbox", *drivers)
broker.outbox(print)
assert not loaded(*drivers)
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=TIMEOUT_S)


def test_function_that_returns_the_connection_of_the_application_is_refused(brokers, database):
    broker = brokers()
    with closing(database.connect()) as connection:
        outbox = broker.outbox(lambda: connection)
        broker.queue("q").put(b"rolled back", transaction=connection)
        for _ in range(2):
            with pytest.raises(InvalidOption, match="same connection"):
                outbox.status()
        connection.rollback()
    assert database.rows() == 0


@only_sqlite
@pytest.mark.slow
def test_session_of_another_database_logs_a_warning(sqlalchemy, database, path, tmp_path, caplog):
    from sqlalchemy.orm import Session

    def put(url):
        engine = sqlalchemy.create_engine(url)
        with Session(engine) as session, session.begin():
            broker.queue("q").put(b"x", transaction=session)
        engine.dispose()
        return caplog.text.count("no outbox is declared for that database")

    broker, other = Broker(path), Database(f"sqlite:///{tmp_path / 'other.db'}")
    broker.outbox(sqlalchemy.create_engine(database.url)).create_table()
    for statement in Outbox.ddl("sqlite"):
        other.execute(statement)
    assert put(f"sqlite+pysqlite:///{tmp_path}/./shop.db") == 0
    assert [put(other.url), put(other.url)] == [1, 1]


@only_sqlite
def test_misplaced_transaction_argument_and_id_of_a_row_are_explained(brokers, database):
    broker = brokers()
    with database.transaction() as connection:
        with pytest.raises(TypeError, match=r"using\(transaction="):
            broker.job(lambda: None, name="job").enqueue(transaction=connection)
        receipt = broker.queue("q").put(b"x", transaction=connection)
    with pytest.raises(embedq.UnknownMessage, match="outbox row"):
        broker.queue("q").cancel(receipt.id)
