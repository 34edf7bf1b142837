"""The log level of a process that SIGTERM ends with an open broker, as under uvicorn."""

import logging
import sys

import pytest

from embedq import Broker
from tests.polling import wait_until
from tests.processes import run

pytestmark = pytest.mark.slow

PROGRAM = """
import signal, sys, embedq
orders = embedq.Broker(sys.argv[1]).queue("orders")
orders.put(1)
deliveries = [orders.get(60) for _ in range(int(sys.argv[2]))]
signal.raise_signal(signal.SIGTERM)
"""
levels = pytest.mark.parametrize(("deliveries", "level"), [(0, "INFO"), (1, "WARNING")])


def record_of(caplog, event):
    def find():
        return [each for each in caplog.records if getattr(each, "event", "") == event]

    wait_until(find)
    return find()[0]


@levels
def test_exit_of_a_host(location, caplog, deliveries, level):
    caplog.set_level(logging.INFO, "embedq")
    run([sys.executable, "-c", PROGRAM, str(location), str(deliveries)])
    with Broker(location):
        record = record_of(caplog, "unclean_start")
    assert (record.levelname, record.embedq["interrupted"]) == (level, deliveries)


@levels
def test_exit_of_a_client(path, caplog, deliveries, level):
    caplog.set_level(logging.INFO, "embedq")
    with Broker(path):
        run([sys.executable, "-c", PROGRAM, str(path), str(deliveries)])
        assert record_of(caplog, "worker_died").levelname == level
