"""A store of format 5 with a waiting workflow is read as it is, and migrated by its next host."""

import sqlite3
from contextlib import closing, suppress

import pytest

from embedq import Broker, step, wait_for
from embedq.storage import schema
from embedq.storage.inspect import check
from embedq.storage.salvage import salvage
from tests.app.postgres_cluster import execute
from tests.cli.conftest import Command
from tests.processes import TIMEOUT_S
from tests.storage.postgres_layout import layout, removal
from tests.storage.sample_store import version_of

with schema.empty_database(5) as fifth:
    ADDITIONS = schema.missing_additions(fifth)


def application(location, calls):
    broker = Broker(location, durability="normal")

    def decline():
        calls.append("card")
        raise ConnectionError

    @broker.job(name="order")
    def order():
        with suppress(ConnectionError):
            step("card", decline)
        step("invoice", calls.append, "invoice")
        return wait_for("paid")

    return broker, order


def suspend(location):
    broker, order = application(location, [])
    with broker:
        handle = order.enqueue()
        broker.join(TIMEOUT_S)
    return handle.id


def assert_resumes(location, job_id):
    calls = []
    with application(location, calls)[0] as broker:
        broker.get_job(job_id).signal("paid", 7)
        assert (broker.get_job(job_id).result(TIMEOUT_S), calls) == (7, [])


@pytest.fixture
def job_id(path):
    """The job that waits in a file of format 5 at `path`."""
    job_id = suspend(path)
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        for each in ADDITIONS:
            if each.column:
                connection.execute(f"ALTER TABLE {each.table} DROP COLUMN {each.column_name}")
            elif each.is_table:
                connection.execute(f"DROP TABLE {each.table}")
            else:
                connection.execute(f"DROP INDEX IF EXISTS {each.name}")
        connection.execute("PRAGMA user_version=5")
    return job_id


def test_file_is_migrated_by_its_host(path, job_id):
    assert_resumes(path, job_id)
    assert version_of(path) == schema.VERSION > 5
    assert check(path).findings == []


def test_commands_read_and_copy_a_file_without_migrating_it(path, job_id, tmp_path):
    run, backup, salvaged = Command(path), tmp_path / "backup.db", tmp_path / "salvaged.db"
    assert run.json("jobs", "show", job_id)["waiting_for"]["name"] == "paid"
    assert check(path).findings == []
    run.ok("doctor")
    assert run.json("quotas")["quotas"] == []
    run.ok("backup", str(backup))
    assert salvage(path, salvaged).whole
    assert [*map(version_of, (path, backup, salvaged))] == [5, 5, schema.VERSION]
    for copy in (backup, salvaged):
        assert_resumes(copy, job_id)


def test_postgres_store_is_migrated_by_its_host(postgres_url):
    job_id = suspend(postgres_url)
    current = layout(postgres_url)
    execute(postgres_url, ";".join([*removal(ADDITIONS), "UPDATE host SET format=5"]))
    before = layout(postgres_url)
    assert Command(postgres_url).json("jobs", "show", job_id)["waiting_for"]["name"] == "paid"
    assert layout(postgres_url) == before != current
    assert_resumes(postgres_url, job_id)
    assert layout(postgres_url) == current
