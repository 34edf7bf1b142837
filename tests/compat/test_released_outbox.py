"""A release and the current code share an outbox table, as during a rolling upgrade."""

import sys

import pytest

from tests import processes
from tests.compat.stores import stores_since

pytestmark = pytest.mark.slow

APPLICATION = """
import sqlite3, sys, embedq
broker = embedq.Broker(sys.argv[1], durability="normal")
outbox = broker.outbox(lambda: sqlite3.connect("shop.db"))
events, double = broker.queue("events"), broker.job(lambda n: 2 * n, name="double")
db = sqlite3.connect("shop.db")
"""
PRODUCER = """
outbox.create_table()
with db:
    events.put({"placed": 1}, headers={"k": "v"}, priority=3, transaction=db)
    print(double.using(transaction=db).enqueue(21).id)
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


@pytest.mark.parametrize(("version", "store"), stores_since("0.3.0"))
@pytest.mark.parametrize("released_program", [PRODUCER, RELAY], ids=["producer", "relay"])
def test_rows_and_job_ids_are_shared(tmp_path, location, release_envs, version, released_program):
    def run(program, job_id=""):
        done = processes.run(
            [sys.executable, "-c", APPLICATION + program, location],
            env=release_envs[version] if program == released_program else None,
            cwd=tmp_path,
            input=job_id,
            capture_output=True,
            text=True,
            timeout=180,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    job_id = run(PRODUCER)
    assert run(RELAY, job_id) == "{'placed': 1} v 3\n42 0\n"
    assert run(READER, job_id) == "42 1 0\n"
