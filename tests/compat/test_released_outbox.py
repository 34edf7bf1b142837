"""The current code relays the outbox rows of a release, and resolves their job ids."""

import sys

import pytest

from embedq.support.database_url import parse_url
from tests import processes
from tests.app.postgres_cluster import execute
from tests.compat.stores import stores_of, stores_since

pytestmark = pytest.mark.slow

APPLICATION = """
import importlib, sys, embedq
location, driver, address, options = sys.argv[1:]

def connect():
    keywords = {"options": options} if options else {}
    return importlib.import_module(driver).connect(address, **keywords)

broker = embedq.Broker(location, durability="normal")
outbox = broker.outbox(connect)
events, double = broker.queue("events"), broker.job(lambda n: 2 * n, name="double")
db = connect()
"""
PRODUCER = """
outbox.create_table()
with db:
    events.put({"placed": 1}, headers={"k": "v"}, priority=3, transaction=db)
    print(double.using(transaction=db).enqueue(21).id)
"""
DEBOUNCING_PRODUCER = """
outbox.create_table()
with db:
    debounced = double.using(transaction=db, unique_key="k", debounce="1h")
    print(debounced.enqueue(1).id)
    debounced.using(debounce=0).enqueue(21)
"""
RELAY = """
outbox.create_table()
with broker:
    delivery = events.get(60)
    print(delivery.body, delivery.headers["k"], delivery.priority)
    delivery.ack()
    print(broker.get_job(input()).result(60), events.stats().stored)
"""
READER = """
with broker:
    print(broker.get_job(input()).result(60), len(broker.jobs.list()), events.stats().stored)
"""


@pytest.fixture
def run(tmp_path, location, store, release_envs, version):
    """A function that runs a program. The outbox is in the same kind of database as the store."""
    database = ["sqlite3", "shop.db", ""]
    if store == "postgres":
        url = parse_url(location)
        execute(location, f"CREATE SCHEMA {url.schema}_shop")
        database = ["psycopg", url.address, f"-c search_path={url.schema}_shop"]

    def run_program(program, job_id="", *, on_release=False):
        done = processes.run(
            [sys.executable, "-c", APPLICATION + program, location, *database],
            env=release_envs[version] if on_release else None,
            cwd=tmp_path,
            input=job_id,
            capture_output=True,
            text=True,
            timeout=180,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run_program


def assert_relayed(run, *, by_release):
    job_id = run(PRODUCER, on_release=True)
    assert run(RELAY, job_id, on_release=by_release) == "{'placed': 1} v 3\n42 0\n"
    assert run(READER, job_id) == "42 1 0\n"


@pytest.mark.parametrize(("version", "store"), stores_since("0.5.0"))
def test_stored_rows_are_relayed(run):
    assert_relayed(run, by_release=False)


@pytest.mark.parametrize(("version", "store"), stores_of(["0.3.0", "0.4.0"]))
def test_rows_of_the_first_releases_with_an_outbox_are_relayed(run):
    """This is a separate test, because CI runs only the first case on each store."""
    assert_relayed(run, by_release=False)


@pytest.mark.parametrize(("version", "store"), stores_since("0.3.0"))
def test_job_id_of_a_row_that_the_release_has_relayed_is_resolved(run):
    assert_relayed(run, by_release=True)


@pytest.mark.parametrize(("version", "store"), stores_since("0.5.0"))
def test_stored_debounced_rows_are_relayed(run):
    job_id = run(DEBOUNCING_PRODUCER, on_release=True)
    assert run(READER, job_id) == "42 1 0\n"
