"""A PostgreSQL store of an earlier format is migrated by its host, and read as it is by others."""

from contextlib import closing

import pytest

from embedq import Broker, Limits, StoreBusy, StoreFailed, step, wait_for
from embedq.storage import schema
from embedq.storage.postgres.connection import PostgresConnection
from embedq.storage.postgres.legacy import emulate_current_format
from embedq.storage.postgres.readers import BEGIN_SNAPSHOT
from tests.app.postgres_cluster import execute
from tests.cli.conftest import Command
from tests.processes import TIMEOUT_S
from tests.storage.postgres_layout import host, layout, removal


def remove(url, additions, version):
    """Turn a store into one that an earlier version could have created."""
    execute(url, ";".join([*removal(additions), f"UPDATE host SET format={version}"]))


@pytest.fixture
def current(postgres_url):
    """The layout of a new store at `postgres_url`."""
    host(postgres_url)
    return layout(postgres_url)


@pytest.fixture
def url(postgres_url, current):
    """An empty store of format 4."""
    assert ("format", str(schema.VERSION)) in current
    remove(postgres_url, schema.ADDED_AFTER_VERSION_4, 4)
    return postgres_url


def application(url):
    broker = Broker(url, durability="normal")
    return broker, broker.job(lambda: [step("one", int, 1), wait_for("two")], name="job")


def test_store_of_the_current_version_gains_tables_indexes_and_columns(
    postgres_url, current, monkeypatch, tmp_path
):
    broker, job = application(postgres_url)
    with broker:
        id_ = job.enqueue().id
        broker.join(TIMEOUT_S)
    # These objects of earlier formats stand for those that are added to the current one.
    names = {"job_failure", "job_step_error", "job_wait_due"}
    earlier = [each for each in schema._ADDITIONS if names & {each.name, each.table}]
    additions = tuple(dict.fromkeys([*earlier, *schema.ADDED_AFTER_VERSION_4]))
    monkeypatch.setattr(schema, "ADDED_AFTER_VERSION_4", additions)
    remove(postgres_url, additions[:-1], schema.VERSION)

    before, run, copy = layout(postgres_url), Command(postgres_url), tmp_path / "copy.db"
    assert run.json("jobs", "show", id_)["waiting_for"]["name"] == "two"
    run.ok("copy", postgres_url, str(copy))
    assert layout(postgres_url) == before != current
    for location in (postgres_url, copy):
        with application(location)[0] as broker:
            broker.get_job(id_).signal("two", 2)
            assert broker.get_job(id_).result(TIMEOUT_S) == [1, 2]
    assert layout(postgres_url) == current


def test_migration_that_fails_changes_nothing(url, current):
    before = layout(url)
    with closing(PostgresConnection(url)) as other:
        other.execute("BEGIN")
        other.execute("SELECT count(*) FROM job_state").fetchone()  # as pg_dump would
        with pytest.raises(StoreBusy):
            host(url, limits=Limits(busy_timeout_s=0.05))
        assert layout(url) == before
    host(url)
    assert layout(url) == current


def test_only_the_owner_of_the_tables_can_migrate(url, current):
    name = url.rpartition("=")[2]
    owner, guest = f"owner_of_{name}", f"guest_of_{name}"
    execute(url, f"CREATE ROLE {owner}; CREATE ROLE {guest} LOGIN")
    execute(url, f"ALTER SCHEMA {name} OWNER TO {owner}")
    for table in schema.TABLES:
        execute(url, f"ALTER TABLE IF EXISTS {table} OWNER TO {owner}")
    for objects in ("SCHEMA", "ALL TABLES IN SCHEMA", "ALL SEQUENCES IN SCHEMA"):
        execute(url, f"GRANT ALL ON {objects} {name} TO {guest}")
    before, guest_url = layout(url), url.replace("test@", f"{guest}@")
    with pytest.raises(StoreFailed, match=owner) as caught, Broker(guest_url):
        pass
    assert layout(url) == before
    Command(guest_url).ok("jobs", "list")

    grant = f'GRANT "{owner}" TO "{guest}"'
    assert grant in caught.value.hint
    execute(url, grant)
    host(guest_url)
    assert layout(url) == current
    execute(url, f"REVOKE {owner} FROM {guest}")
    access = "SELECT relowner,CAST(relacl AS TEXT) FROM pg_class WHERE oid=to_regclass('{}')"
    assert len({execute(url, access.format(table))[0] for table in schema.TABLES}) == 1
    host(guest_url)


def test_read_continues_if_a_host_migrates_the_store(url):
    with closing(PostgresConnection(url)) as db:
        db.execute(BEGIN_SNAPSHOT)
        reader = emulate_current_format(db)
        host(url)
        assert reader.execute("SELECT count(abandoned) FROM job_wait").fetchall() == [(0,)]


def test_copy_migrates_an_empty_target(url, current, path):
    broker, job = application(path)
    with broker:
        id_ = job.enqueue().id
        broker.join(TIMEOUT_S)
    run = Command(url)
    run.ok("copy", str(path), url)
    assert layout(url) == current
    assert run.json("jobs", "show", id_)["waiting_for"]["name"] == "two"
