"""Creation of the outbox tables: again, with Alembic, and with one schema for each tenant."""

import sqlite3
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from embedq import Broker, Outbox
from tests.outbox.databases import Database
from tests.outbox.marks import only_postgresql, only_sqlite
from tests.outbox.relays import bodies, relay
from tests.outbox.transactions import commit
from tests.processes import run

GUIDE = Path(__file__).parents[2] / "docs/outbox.md"


def with_options(database, **settings):
    options = "%20".join(f"-c{name}%3D{value}" for name, value in settings.items())
    return Database(f"{database.url}&options={options}")


def schemas_with_an_outbox(database):
    query = "SELECT schemaname FROM pg_tables WHERE tablename='embedq_outbox' ORDER BY 1"
    return [name for (name,) in database.execute(query)]


def test_existing_tables_are_not_locked(brokers, database):
    def connect():
        if database.is_sqlite:
            return sqlite3.connect(database.url.removeprefix("sqlite:///"), timeout=0)
        return with_options(database, lock_timeout=1).connect()

    broker = brokers()
    with database.locked():
        broker.outbox(connect).create_table()


@only_postgresql
@pytest.mark.parametrize("restriction", ["role", "read-only"])
def test_existing_tables_need_no_permission(brokers, database, restriction):
    broker, role = brokers(), f"role{uuid.uuid4().hex}"
    database.execute(f"CREATE ROLE {role}; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    settings = {"role": role} if restriction == "role" else {"default_transaction_read_only": "on"}
    broker.outbox(with_options(database, **settings).connect).create_table()


@only_postgresql
@pytest.mark.parametrize("has_owner_table", [True, False])
def test_table_in_a_later_schema_is_not_hidden(brokers, database, has_owner_table):
    broker = brokers()
    commit(database, broker.queue("q"), b"x")
    database.execute("CREATE SCHEMA shop")
    if not has_owner_table:
        database.execute("DROP TABLE embedq_outbox_owner")
    connect = with_options(database, search_path="shop,public").connect
    broker.outbox(connect, name="default").create_table()
    relay(broker)
    assert (schemas_with_an_outbox(database), bodies(broker.queue("q"))) == (["public"], [b"x"])


@only_sqlite
def test_table_in_an_attached_database_is_not_hidden(brokers, database, tmp_path):
    def connect():
        connection = sqlite3.connect(tmp_path / "main.db")
        connection.execute("ATTACH ? AS shop", [str(tmp_path / "shop.db")])
        return connection

    broker = brokers()
    commit(database, broker.queue("q"), b"x")
    outbox = broker.outbox(connect)
    outbox.create_table()
    assert outbox.status().pending == 1


def test_processes_can_create_the_tables_at_the_same_time(database, path):
    outbox = Broker(path).outbox(database.connect)
    with ThreadPoolExecutor(4) as executor:
        list(executor.map(lambda _: outbox.create_table(), range(4)))
    assert outbox.status().pending == 0


@only_postgresql
def test_tenants_share_a_table_in_their_search_path(brokers, database):
    broker = brokers()
    for name in ("a", "b"):
        database.execute(f"CREATE SCHEMA {name}")
        commit(with_options(database, search_path=f"{name},public"), broker.queue("q"), name)
    with pytest.raises(Exception, match="create_table"):
        commit(with_options(database, search_path="a"), broker.queue("q"), "lost")
    relay(broker)
    assert bodies(broker.queue("q")) == [b"a", b"b"]


@only_postgresql
def test_table_of_a_tenant_needs_its_own_outbox(brokers, database):
    broker, tenant = brokers(), with_options(database, search_path="a,public")
    database.execute("CREATE SCHEMA a")
    for statement in Outbox.ddl("postgresql"):
        tenant.execute(statement)
    commit(tenant, broker.queue("q"), "a")
    relay(broker)
    assert (bodies(broker.queue("q")), tenant.rows()) == ([], 1)
    broker.outbox(tenant.connect, name="a")
    relay(broker)
    assert bodies(broker.queue("q")) == [b"a"]


@only_postgresql
def test_schema_translate_map_does_not_move_the_outbox(brokers, database):
    import sqlalchemy

    broker, engine = brokers(), sqlalchemy.create_engine(database.sqlalchemy_url())
    database.execute("CREATE SCHEMA a")
    with engine.execution_options(schema_translate_map={None: "a"}).begin() as connection:
        broker.queue("q").put("a", transaction=connection)
    engine.dispose()
    assert database.rows() == 1


def example(first_line):
    text = GUIDE.read_text()
    return text[text.index(first_line) :].partition("```")[0]


@pytest.mark.slow
def test_alembic_recipe_of_the_guide(database, path, tmp_path):
    versions = tmp_path / "migrations/versions"
    versions.mkdir(parents=True)
    (tmp_path / "alembic.ini").write_text("[alembic]\nscript_location = migrations\n")
    revision = example("# migrations/versions/")
    (versions / "outbox.py").write_text(f"revision, down_revision = 'a', None\n{revision}")
    (versions.parent / "env.py").write_text(f"""
import sqlalchemy
from alembic import context
target_metadata = sqlalchemy.MetaData()
connection = sqlalchemy.create_engine({database.sqlalchemy_url()!r}).connect()
{example("# migrations/env.py")}
with context.begin_transaction():
    context.run_migrations()
connection.commit()
""")

    def alembic(*commands):
        code = f"from alembic.config import main\nfor each in {commands}: main(each.split())"
        done = run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr

    alembic("upgrade head", "downgrade base", "upgrade head", "check")
    with Broker(path) as broker, closing(database.connect()) as connection:
        broker.outbox(database.connect)
        broker.queue("q").put(b"x", transaction=connection)
        connection.commit()
        relay(broker)
        assert bodies(broker.queue("q")) == [b"x"]
