"""A broker that starts beside a host of another release waits, and then takes over."""

import asyncio
import json
import logging
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

import embedq.web
from embedq import Broker, NotRunning, UsageError, WrongVersion
from tests import other_releases
from tests.app.postgres_cluster import client_location
from tests.other_releases import PATCH, RELEASED, shown_release
from tests.platforms import needs
from tests.polling import async_wait_until, wait_until
from tests.processes import TIMEOUT_S, kill
from tests.routes import every_store_and_route
from tests.web.harness import TOKEN, Client

application, other_host = other_releases.application, other_releases.other_host
location = other_releases.location


def consuming(location, **options):
    """Return a broker, and the list of what its start hook and its consumer have seen."""
    broker, seen = Broker(location, **options), []
    broker.on_worker_start(lambda: seen.append("hook"))
    broker.queue("orders").consumer(seen.append)
    return broker, seen


def problems(caplog):
    return [each for each in caplog.records if each.levelno >= logging.WARNING]


@every_store_and_route
@pytest.mark.parametrize("end", ["stop", "kill"])
def test_takeover_follows_wrong_version(other_host, location, route, end, caplog):
    host = other_host(RELEASED, location)
    broker, seen = consuming(client_location(location, route))
    with broker:
        [record] = problems(caplog)
        assert record.levelno == logging.ERROR
        assert shown_release(location) in record.getMessage()
        assert broker.running
        with pytest.raises(UsageError, match="already running"):
            broker.start()
        with pytest.raises(WrongVersion):
            broker.queue("orders").put("refused")
        host.execute("broker.queue('orders').put('overlap')")
        assert not seen
        getattr(host, end)()
        wait_until(lambda: len(seen) == 3)
        broker.queue("orders").put("after")
        wait_until(lambda: len(seen) == 4)
    assert seen == ["hook", "backlog", "overlap", "after"]
    assert [each for each in problems(caplog) if each.levelno == logging.ERROR] == [record]


def test_health_checks_pass_during_wrong_version(other_host, location):
    other_host(RELEASED, location)
    broker, _ = consuming(location)
    with broker:
        assert Client(embedq.web.app(broker, token=TOKEN), {}).get("/healthz").status_code == 200
        assert [queue.name for queue in broker.stats().queues] == ["orders"]
        assert broker.workers() == []


def test_async_takeover_after_wrong_version_uses_the_loop(other_host, location):
    host = other_host(RELEASED, location)
    broker, loops = Broker(location), []

    @broker.queue("orders").consumer
    async def handle(_body):
        loops.append(asyncio.get_running_loop())

    async def main():
        async with broker:
            assert broker.running
            await asyncio.to_thread(host.stop)
            await async_wait_until(lambda: loops)
        assert loops == [asyncio.get_running_loop()]

    asyncio.run(main())


def test_stop_ends_the_wait_after_wrong_version(other_host, path):
    host = other_host(RELEASED, path)
    broker, seen = consuming(path)
    with broker:
        pass
    assert not broker.running
    wait_until(lambda: "embedq-standby" not in {each.name for each in threading.enumerate()})
    host.stop()
    assert not seen
    with broker:
        wait_until(lambda: seen == ["hook", "backlog"])


@pytest.mark.parametrize("takes_over", [True, False])
def test_run_waits_during_wrong_version(other_host, path, takes_over):
    host = other_host(RELEASED, path)
    broker, seen = consuming(path)
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(broker.run)
        try:
            wait_until(lambda: broker.running)
            if takes_over:
                host.stop()
                wait_until(lambda: len(seen) == 2)
        finally:
            broker.stop()
        running.result(TIMEOUT_S)
    assert seen == (["hook", "backlog"] if takes_over else [])


def test_burst_raises_wrong_version(other_host, path):
    other_host(RELEASED, path)
    broker, seen = consuming(path)
    with pytest.raises(WrongVersion):
        broker.run(burst=True)
    assert not broker.running
    assert not seen


def test_client_waits_during_wrong_version_for_a_host_of_its_release(other_host, location):
    host = other_host(RELEASED, location)
    broker, seen = consuming(location, role="client")
    with broker:
        host.stop()
        other_host(PATCH, location)
        wait_until(lambda: seen == ["hook", "backlog", "backlog"])


def test_running_call_of_0_10_0_ends_once_despite_wrong_version(application, other_host, location):
    """The old worker outlives the old host, while a new process keeps trying to put."""
    host = other_host(RELEASED, location, role="host")
    worker = application(RELEASED, location)
    worker.execute(
        "import threading; started, finish = threading.Event(), threading.Event()\n"
        "broker.queue('orders').consumer(lambda body: (started.set(), finish.wait()) and None)\n"
        "broker.start(); assert started.wait(60)"
    )
    broker, seen = consuming(location)
    producer = Broker(location)

    def is_stored():
        with suppress(WrongVersion):
            return producer.queue("orders").put("after")

    with broker, ThreadPoolExecutor(1) as pool:
        putting = pool.submit(wait_until, is_stored, interval=0)
        host.stop()
        worker.execute("broker.queue('other').put('x'); finish.set()")
        worker.stop()
        putting.result()
        wait_until(lambda: "after" in seen)
    producer.stop()
    assert seen == ["hook", "after"]


def test_start_that_fails_after_wrong_version_fails_the_health_checks(other_host, path):
    host = other_host(RELEASED, path)
    broker, seen = consuming(path)
    broker.on_worker_start(lambda: 1 / 0)
    with broker:
        host.stop()
        wait_until(lambda: broker.holder.start_failure and broker.holder.current is None)
        assert Client(embedq.web.app(broker, token=TOKEN), {}).get("/healthz").status_code == 503
        for call in (broker.stats, broker.queue("orders").get):
            with pytest.raises(NotRunning, match="ZeroDivisionError"):
                call()
    assert seen == ["hook"]


WORKER = """
import pathlib
from embedq import Broker

broker = Broker({location!r})

@broker.queue("orders").consumer(pool={pool!r})
def handle(body):
    pathlib.Path(body).touch()
"""


@contextmanager
def started(*command, **options):
    with subprocess.Popen(
        [sys.executable, "-m", *command], start_new_session=True, **options
    ) as p:
        try:
            yield p
        finally:
            kill(p)


@needs("process groups")
@pytest.mark.parametrize("pool", ["process", "thread"])
def test_worker_command_has_a_heartbeat_during_wrong_version(other_host, location, pool, tmp_path):
    host = other_host(RELEASED, location)
    (tmp_path / "tasks.py").write_text(WORKER.format(location=str(location), pool=pool))
    command = ["embedq", "run", "tasks:broker", "--heartbeat-file", "alive"]
    with started(*command, cwd=tmp_path) as worker:
        wait_until((tmp_path / "alive").exists)
        assert not (tmp_path / "backlog").exists()
        host.stop()
        wait_until((tmp_path / "backlog").exists)
        worker.terminate()
        assert worker.wait(TIMEOUT_S) == 0


WSGI = """
import json, os, pathlib, sys

sys.path[:0] = json.loads(pathlib.Path("path.json").read_text())
import embedq

broker = embedq.Broker({location!r})
orders = broker.queue("orders")

def handle(body):
    with open("handled", "a") as handled:
        print(body, file=handled)

if embedq.__version__ == {released!r}:
    orders.put("backlog")
else:
    orders.consumer(handle)

def application(environ, start_response):
    raise AssertionError("the test sends no requests")
"""
HOOKS = """
import os, pathlib

def post_worker_init(worker):
    __import__("wsgi").broker.start()
    pathlib.Path(f"started-{os.getpid()}").touch()

def worker_exit(server, worker):
    __import__("wsgi").broker.stop()
"""


@pytest.mark.reliability
@needs("gunicorn")
def test_reload_of_gunicorn_completes_despite_wrong_version(release_envs, location, tmp_path):
    (tmp_path / "wsgi.py").write_text(WSGI.format(location=str(location), released=RELEASED))
    (tmp_path / "gunicorn.conf.py").write_text(HOOKS)
    path, handled = tmp_path / "path.json", tmp_path / "handled"
    path.write_text(json.dumps(release_envs[RELEASED]["PYTHONPATH"].split(os.pathsep)))
    handled.touch()
    with started("gunicorn", "-w", "2", "-b", "127.0.0.1:0", "wsgi", cwd=tmp_path) as server:
        wait_until(lambda: len(list(tmp_path.glob("started-*"))) == 2)
        path.write_text("[]")
        server.send_signal(signal.SIGHUP)
        wait_until(lambda: len(list(tmp_path.glob("started-*"))) == 4)
        wait_until(lambda: handled.read_text().split() == ["backlog"] * 2)
        server.terminate()
        assert server.wait(TIMEOUT_S) == 0
    assert len(list(tmp_path.glob("started-*"))) == 4
