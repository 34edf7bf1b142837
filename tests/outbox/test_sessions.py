"""Sessions with several engines, and connections with raw cursors."""

import asyncio
from contextlib import closing

import pytest

from embedq import Broker, InvalidOption

sqlalchemy = pytest.importorskip("sqlalchemy")
orm = pytest.importorskip("sqlalchemy.orm")
pytestmark = pytest.mark.slow
only_sqlite = pytest.mark.parametrize("database", ["sqlite"], indirect=True)


class Base(orm.DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    number = orm.mapped_column(sqlalchemy.Integer, primary_key=True)


class Visit(Base):
    __tablename__ = "visits"
    number = orm.mapped_column(sqlalchemy.Integer, primary_key=True)


def routing(get_bind):
    class RoutingSession(orm.Session):
        def get_bind(self, mapper=None, clause=None):
            return get_bind(self, mapper, clause)

    return RoutingSession


def session_of(kind, shop, other):
    if kind == "binds":
        return orm.Session(binds={Visit: other, Order: shop})
    if kind == "default and binds":
        return orm.Session(other, binds={Order: shop})
    if kind == "scoped":
        return orm.scoped_session(orm.sessionmaker(binds={Order: shop}))
    routes = {
        "flush": lambda session, *_: shop if session._flushing else other,
        "clause": lambda _, mapper, clause: shop if mapper or clause is not None else other,
        "mapper": lambda _, mapper, __: {Order: shop, Visit: other}[mapper.class_],
        "mapper or default": lambda _, mapper, __: shop if mapper else other,
    }
    return routing(routes[kind])()


@pytest.fixture
def engines(database, tmp_path):
    """Two engines of the outbox's database, and one of another database."""
    urls = [database.sqlalchemy_url()] * 2 + [f"sqlite:///{tmp_path / 'other.db'}"]
    created = [sqlalchemy.create_engine(url) for url in urls]
    Base.metadata.create_all(created[0])
    yield created
    for engine in created:
        engine.dispose()


@pytest.mark.parametrize("declared", ["same engine", "another engine"])
@pytest.mark.parametrize(
    "kind",
    ["binds", "default and binds", "scoped", "flush", "clause", "mapper", "mapper or default"],
)
def test_row_is_part_of_the_transaction_of_the_orders(
    database, engines, path, caplog, kind, declared
):
    shop, second, other = engines
    broker = Broker(path)
    broker.outbox(shop if declared == "same engine" else second).create_table()
    with closing(session_of(kind, shop, other)) as session:
        for number, end in enumerate([session.rollback, session.commit]):
            session.add(Order(number=number))
            broker.queue("q").put(b"before the flush", transaction=session)
            assert session.new
            session.flush()
            broker.queue("q").put(b"after the flush", transaction=session)
            connection = session.connection(bind_arguments={"bind": shop})
            assert connection.scalar(sqlalchemy.text("SELECT count(*) FROM embedq_outbox")) == 2
            end()
            assert database.rows() == 2 * number
    assert not caplog.records


@only_sqlite
@pytest.mark.parametrize("kind", ["mapper", "binds"])
def test_empty_session_uses_the_only_possible_database(database, engines, path, kind):
    shop, _, other = engines
    broker = Broker(path)
    broker.outbox(shop if kind == "mapper" else database.connect).create_table()
    session = session_of("mapper" if kind == "mapper" else "scoped", shop, other)
    with closing(session):
        broker.queue("q").put(b"x", transaction=session)
        session.commit()
    assert database.rows() == 1


@only_sqlite
def test_session_with_two_outboxes_must_pass_its_connection(database, engines, path):
    shop, _, other = engines
    broker = Broker(path)
    broker.outbox(other, name="other").create_table()
    broker.outbox(shop).create_table()
    with session_of("binds", shop, other) as session, session.begin():
        with pytest.raises(InvalidOption) as caught:
            broker.queue("q").put(b"x", transaction=session)
        broker.queue("q").put(b"x", transaction=session.connection({"mapper": Order}))
    assert (caught.value.details["argument"], database.rows()) == ("transaction", 1)


@only_sqlite
@pytest.mark.parametrize("declared", ["same engine", "another engine", "function"])
def test_default_bind_is_preferred_if_it_has_an_outbox(database, engines, path, declared):
    shop, second, other = engines
    broker = Broker(path)
    broker.outbox(other).create_table()
    sources = {"same engine": shop, "another engine": second, "function": database.connect}
    broker.outbox(sources[declared]).create_table()
    with orm.Session(shop, binds={Visit: other}) as session, session.begin():
        broker.queue("q").put(b"x", transaction=session)
    assert database.rows() == 1


def test_async_session_with_binds(database, path):
    pytest.importorskip("aiosqlite")
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    async def main():
        engine = create_async_engine(database.sqlalchemy_url(sqlite="aiosqlite"))
        await broker.outbox(engine).acreate_table()
        async with AsyncSession(binds={Order: engine}) as session:
            for end in (session.rollback, session.commit):
                await broker.queue("q").aput(b"x", transaction=session)
                await end()
        await engine.dispose()

    broker = Broker(path)
    run_async(main())
    assert database.rows() == 1


def run_async(coroutine):
    """Use a selector loop, which psycopg requires on Windows."""
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        runner.run(coroutine)


@pytest.mark.system
@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
def test_raw_cursors(brokers, database):
    import psycopg

    async def put():
        connect = psycopg.AsyncConnection.connect
        async with await connect(database.url, cursor_factory=psycopg.AsyncRawCursor) as raw:
            await queue.aput(b"x", transaction=raw)
            await queue.aput_many([b"x", b"x"], transaction=raw)
            assert raw.cursor_factory is psycopg.AsyncRawCursor

    queue = brokers().queue("q")
    with psycopg.connect(database.url, cursor_factory=psycopg.RawCursor) as connection:
        queue.put(b"x", transaction=connection)
        queue.put_many([b"x", b"x"], transaction=connection)
        assert connection.execute("SELECT $1::int", [1]).fetchall() == [(1,)]
        assert database.rows() == 0
    run_async(put())
    assert database.rows() == 6
