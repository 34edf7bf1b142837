"""A release and the current code share an outbox table, as during a rolling upgrade."""

import sys

import pytest

from embedq.support.database_url import parse_url
from tests import processes
from tests.app.postgres_cluster import execute
from tests.compat.stores import stores_since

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
def run(tmp_path, location, store, release_envs, version, released_role):
    """A function that runs a program in a role. The outbox is in the same kind of database."""
    database = ["sqlite3", "shop.db", ""]
    if store == "postgres":
        url = parse_url(location)
        execute(location, f"CREATE SCHEMA {url.schema}_shop")
        database = ["psycopg", url.address, f"-c search_path={url.schema}_shop"]

    def run_program(role, program, job_id=""):
        done = processes.run(
            [sys.executable, "-c", APPLICATION + program, location, *database],
            env=release_envs[version] if role == released_role else None,
            cwd=tmp_path,
            input=job_id,
            capture_output=True,
            text=True,
            timeout=180,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run_program


@pytest.mark.parametrize(("version", "store"), stores_since("0.3.0"))
@pytest.mark.parametrize("released_role", ["producer", "relay"])
def test_rows_and_job_ids_are_shared(run):
    job_id = run("producer", PRODUCER)
    assert run("relay", RELAY, job_id) == "{'placed': 1} v 3\n42 0\n"
    assert run("reader", READER, job_id) == "42 1 0\n"


@pytest.mark.parametrize(("version", "store"), stores_since("0.5.0"))
@pytest.mark.parametrize("released_role", ["producer", "relay"])
def test_debounced_rows_are_shared(run):
    job_id = run("producer", DEBOUNCING_PRODUCER)
    assert run("relay", READER, job_id) == "42 1 0\n"
