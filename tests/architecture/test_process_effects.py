"""A stopped broker leaves only the effects that docs/reference/processes.md lists."""

import json
import os
import sys
from collections import Counter

import pytest

from tests.platforms import needs
from tests.processes import PYTHONPATH, TIMEOUT_S, run

#: Runs `application.main`, and prints the changes once they match the expected ones or time is up.
MEASURE = """
import asyncio, concurrent.futures.thread, json, sys, time
import msgspec  # imports typing_extensions, which replaces functions of typing
from tests.architecture.process_state import Baseline

{setup}
baseline = Baseline()
import application
application.main()

# A broker imports these modules after a delay, so only a slow run would have their effects.
if "embedq.app.broker" in sys.modules:
    from embedq.support.preloading import load_runtime_modules
    load_runtime_modules()

# Some threads and the sidecar end shortly after stop() returns.
deadline = time.monotonic() + {timeout}
while (changes := baseline.changes()) != {expected} and time.monotonic() < deadline:
    time.sleep(0.05)
print(json.dumps(changes))
"""

IMPORT = """
def main():
    pass
"""

RUN = """
broker = embedq.Broker("app.db")

@broker.job(at_most_once=True, interruptible=True)
async def once(): ...

@broker.job
async def workflow():
    await embedq.asleep("pause", 0)

@broker.job(timeout=600)
def work(): ...

def main():
    broker.listen("zbus://127.0.0.1:0")
    handles = [once.enqueue(), workflow.enqueue(), work.enqueue()]
    broker.run(burst=True)
    assert all(handle.status().state == "succeeded" for handle in handles)
    broker.stop()
"""

JOB = """
broker = embedq.Broker("app.db", {broker})

@broker.job({job})
def work(): ...

def main():
    with broker:
        work.enqueue().result(timeout=60)
"""

#: Every spawned process needs this call, which sets the start method in some versions of Python.
SPAWN_SETUP = """
import multiprocessing.spawn
multiprocessing.spawn.get_preparation_data("worker")
"""

FOLDER_WATCH = """
from pathlib import Path

def main():
    Path("incoming").mkdir()
    Path("incoming/order").write_text("1")
    broker = embedq.Broker("app.db")
    broker.queue("files").watch_folder("incoming")
    with broker:
        broker.queue("files").get(timeout=60).ack()
"""

OUTBOX = """
import sqlite3

def main():
    broker = embedq.Broker("app.db")
    broker.outbox(lambda: sqlite3.connect("shop.db"))
    broker.start()
    broker.stop()
"""

SANDBOX = """
from embedq.testing import Sandbox

broker = embedq.Broker("app.db")

@broker.job
async def work(): ...

def main():
    with Sandbox():
        work.enqueue().result(timeout=60)
"""

#: Runs before the baseline, so that the effects of these libraries are not attributed to embedq.
DJANGO_AND_SENTRY_SETUP = """
import django, django.conf, django.db, sentry_sdk
django.conf.settings.configure()
django.setup()
sentry_sdk.init(dsn="", default_integrations=False)
"""

DJANGO = """
from embedq.contrib.django import start

broker = embedq.Broker("app.db")

@broker.job
def work(): ...

def main():
    start(broker)
    work.enqueue().result(timeout=60)
    broker.stop()
"""

ANY_BROKER = {
    "exit handler of embedq.app.broker": 1,
    "fork hook of embedq.support.fork": 1,
    "fork hook of embedq.support.preloading": 1,
    "fork hook of embedq.support.spawning": 1,
    "fork hook of embedq.workers.signal_handlers": 1,
}
STARTED = ANY_BROKER | {"exit handler of embedq.app.running.process_exit": 1}
HOST = STARTED | {"fork hook of embedq.support.fork": 2}
ZEROMQ_CONTEXT = {"thread ZMQbg/IO/0": 1, "thread ZMQbg/Reaper": 1, "file descriptor": 5}
LOGGER_METHODS = {
    "replaced logging.Logger.callHandlers": 1,
    "replaced logging.Logger.isEnabledFor": 1,
}
PROCESS_POOL = {
    "exit handler of embedq.workers.pools.process_pool": 1,
    "child process": 1,  # the resource tracker
    "file descriptor": 3,  # its pipe, and two for the shared memory of multiprocessing
}
WATCHDOG_FILTER = {"filters of logger watchdog.observers.inotify": 1}
OUTBOX_HOOKS = {
    "fork hook of embedq.outbox.lookups": 1,
    "fork hook of embedq.outbox.relay": 1,
}


def case(name, program, expected, setup=""):
    return pytest.param(setup, program, expected, id=name)


def job_program(broker="", job=""):
    return JOB.format(broker=broker, job=job)


@needs("/proc")
@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.parametrize(
    ("setup", "program", "expected"),
    [
        case("import", IMPORT, {"fork hook of embedq.support.fork": 1}),
        case("run", RUN, HOST),
        case("client", job_program(broker="sidecar=True"), STARTED | ZEROMQ_CONTEXT),
        case("job_logs", job_program(broker="job_logs='info'"), HOST | LOGGER_METHODS),
        case("process_pool", job_program(job="pool='process'"), HOST | PROCESS_POOL, SPAWN_SETUP),
        case("folder_watch", FOLDER_WATCH, HOST | WATCHDOG_FILTER),
        case("outbox", OUTBOX, HOST | OUTBOX_HOOKS),
        case("sandbox", SANDBOX, ANY_BROKER),
        case("django_and_sentry", DJANGO, HOST, DJANGO_AND_SENTRY_SETUP),
    ],
)
def test_only_the_documented_effects_remain_after_stop(setup, program, expected, tmp_path):
    (tmp_path / "application.py").write_text(f"import embedq\n{program}")
    script = MEASURE.format(setup=setup, expected=expected, timeout=TIMEOUT_S / 2)
    path = os.pathsep.join([PYTHONPATH, os.environ["PYTHONPATH"]])
    done = run(
        [sys.executable, "-c", script],
        timeout=2 * TIMEOUT_S,
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": path},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert found == expected, (
        f"the process has the unexpected effects {dict(Counter(found) - Counter(expected))}, and "
        f"lacks the expected effects {dict(Counter(expected) - Counter(found))}. If the change is "
        "intended, update this test and docs/reference/processes.md."
    )
