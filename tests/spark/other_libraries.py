"""Run Spark jobs beside libraries that patch threads. Arguments: JSON settings, then steps."""

import sys

if "gevent" in sys.argv:
    from gevent import monkey

    monkey.patch_all()

import json
import threading
from concurrent.futures import ThreadPoolExecutor

import sentry_sdk
from opentelemetry import context
from opentelemetry.instrumentation.threading import ThreadingInstrumentor
from pyspark.sql import SparkSession

from embedq import Broker
from embedq.spark import session
from tests.spark.handlers import WAIT_S, declare


class NoTransport(sentry_sdk.transport.Transport):
    def capture_envelope(self, envelope):
        pass


def in_threads(function):
    """Return the results of a function in a thread, a timer, a subclass and a pool."""
    results = []

    def call():
        results.append(function())

    class Subclass(threading.Thread):
        def run(self):
            call()

    for thread in (threading.Thread(target=call), threading.Timer(0, call), Subclass()):
        thread.start()
        thread.join(WAIT_S)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(call).result(WAIT_S)
    assert len(results) == 4
    return results


def check_tracers():
    """Together, the two libraries trace only pools reliably, also without embedq."""
    positions = [3] if {"sentry", "otel"} <= finished else [0, 1, 3]
    sentry_sdk.set_tag("shop", "a")
    token = context.attach(context.set_value("shop", "a"))
    readers = {
        "sentry": lambda: sentry_sdk.get_isolation_scope()._tags.get("shop"),
        "otel": lambda: context.get_value("shop"),
    }
    for name in finished & readers.keys():
        found = in_threads(readers[name])
        assert {found[each] for each in positions} == {"a"}, (name, found)
    context.detach(token)


def check_call(spark):
    (tag,) = spark.sparkContext.getJobTags()
    assert in_threads(lambda: set(spark.sparkContext.getJobTags())) == [{tag}] * 4
    assert in_threads(SparkSession.builder.getOrCreate) == [spark] * 4
    check_tracers()


def methods():
    classes = (threading.Thread, threading.Timer, ThreadPoolExecutor)
    return [id(vars(each).get(name)) for each in classes for name in ("start", "submit")]


def start():
    return session(master="local[1]", **json.loads(sys.argv[1]))


finished = set()
with Broker("q.db") as broker:
    jobs = [declare(broker, start, mode) for mode in ("shared", "isolated")]
    for step in sys.argv[2:]:
        if step == "sentry":
            sentry_sdk.init(transport=NoTransport(), auto_enabling_integrations=False)
        elif step == "otel":
            ThreadingInstrumentor().instrument()
        elif step == "call":
            before = methods()
            for run in jobs:
                run(check_call)
            check_tracers()
            assert "call" not in finished or methods() == before
        finished.add(step)
