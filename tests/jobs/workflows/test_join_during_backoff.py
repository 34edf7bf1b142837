"""`join` and a burst report the jobs that are suspended in the backoff of a step."""

import asyncio
import sqlite3

import pytest

from embedq import Broker, sleep, step
from tests.jobs.backoffs import DAILY
from tests.jobs.workflows.conftest import Service
from tests.processes import TIMEOUT_S


def upload():
    step.using(retry=DAILY)("send", Service(failures=1))


def reported(caplog):
    records = [each for each in caplog.records if "work is left" in each.getMessage()]
    assert all(each.levelname == "WARNING" for each in records)
    caplog.clear()
    return [each.args[0] for each in records]


@pytest.mark.parametrize("has_outbox", [False, True])
def test_join_counts_the_backoffs_in_its_queues(location, tmp_path, caplog, has_outbox):
    broker = Broker(location, durability="normal")
    if has_outbox:
        broker.outbox(lambda: sqlite3.connect(tmp_path / "shop.db")).create_table()
    job = broker.job(upload, name="upload")
    sleeper = broker.job(lambda: sleep("pause", "1h"), name="sleeper")
    with broker:
        handles = [job.enqueue(), job.enqueue(), sleeper.enqueue()]
        broker.join(TIMEOUT_S)
        assert reported(caplog) == [2]
        broker.queue("sleeper").join(TIMEOUT_S)
        assert reported(caplog) == []
        handles[0].cancel()
        asyncio.run(broker.ajoin(TIMEOUT_S))
        assert reported(caplog) == [1]


def test_burst_in_a_client_reports_a_backoff(path, caplog):
    with Broker(path, durability="normal"):
        client = Broker(path)
        client.job(upload).enqueue()
        client.run(burst=True)
    assert reported(caplog) == [1]
