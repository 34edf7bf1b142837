"""A job waits while its store is unavailable, and neither sees that nor times out for it."""

import asyncio
import sqlite3
import time
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial

import pytest

from embedq import (
    LIMITS,
    Broker,
    RetryPolicy,
    agather,
    astep,
    current_job,
    gather,
    sleep,
    step,
    wait_for,
)
from embedq.broker.admin import Admin
from embedq.broker.dispositions import RELEASED
from embedq.broker.waiting.store_waits import StoreWaits
from embedq.errors import HostGone, NoHost, StaleLease, StoreBusy, StoreFull
from embedq.ipc.client.engine import RemoteEngine
from embedq.jobs.running import attempt
from embedq.testing import Sandbox
from tests.jobs.deploy import declare_in_worker, deploy, folder
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

JOB_TIMEOUT_S = 3
ONCE = RetryPolicy(max_attempts=1)


def charge():
    with (folder() / "charges").open("a") as file:
        file.write("x")
    wait_until((folder() / "locked").exists)
    return "card"


def order():
    try:
        return step("card", charge)
    except Exception:  # noqa: BLE001
        return "invoice"


async def aorder():
    try:
        return await astep("card", asyncio.to_thread, charge)
    except Exception:  # noqa: BLE001
        return "invoice"


def declare(broker, pool):
    options = {"pool": "process"} if pool == "process" else {}
    function = aorder if pool == "async" else order
    return broker.job(function, timeout=JOB_TIMEOUT_S, retry=ONCE, **options)


@contextmanager
def locked(storage, location):
    if storage.is_postgres:
        import psycopg

        url, _, schema = location.rpartition("&schema=")
        with psycopg.connect(url) as connection:
            connection.execute(f"LOCK TABLE {schema}.job_step, {schema}.queue")
            yield
    else:
        with closing(sqlite3.connect(location, timeout=TIMEOUT_S)) as connection:
            connection.execute("BEGIN IMMEDIATE")
            yield


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["thread", "async", "process"])
def test_step_is_stored_after_a_lock_that_outlasts_the_timeout(job_location, storage, pool):
    broker, job = deploy(declare, pool, limits=replace(LIMITS, busy_timeout_s=0.3))
    with broker:
        handle = job.enqueue()
        wait_until((folder() / "charges").exists)
        with locked(storage, job_location):
            (folder() / "locked").touch()
            after_the_timeout = time.monotonic() + JOB_TIMEOUT_S + 1.5
            wait_until(lambda: time.monotonic() > after_the_timeout)
        assert (handle.result(TIMEOUT_S), (folder() / "charges").read_text()) == ("card", "x")


#: The requests of a running job, which are all refused once.
METHODS = [
    *("job_journal", "job_start_step", "job_save_step", "job_save_step_errors"),
    *("job_save_progress", "job_save_observations", "job_enter_wait", "job_open_waits"),
    "job_child_results",
]


@pytest.mark.parametrize("error", [NoHost, HostGone, StoreBusy, StoreFull])
def test_job_sees_no_temporary_error_of_any_request(path, monkeypatch, error):
    app, refused, effects = Broker(path), set(), []
    child = app.job(lambda: "x" * 100_000, name="child")

    def refuse_once(name, method, *args, **kwargs):
        if name not in refused:
            refused.add(name)
            raise error("refused")
        return method(*args, **kwargs)

    @app.job(retry=ONCE)
    def job():
        current_job().progress(current_job().attempt)
        step("charge", effects.append, "charge")
        try:
            step("fail", int, "x")
        except ValueError:
            sleep("pause", 1)
        return len(gather("children", [child.call()])[0])

    monkeypatch.setattr(attempt, "_RETRY_S", 0)
    for name in METHODS:
        refusing = partial(refuse_once, name, getattr(Admin, name))
        monkeypatch.setattr(Admin, name, lambda *a, f=refusing, **k: f(*a, **k))
    with Sandbox():
        assert (job.enqueue().result(), effects) == (100_000, ["charge"])
    assert refused == set(METHODS)


@pytest.mark.parametrize("is_async", [False, True])
def test_gather_waits_until_it_can_look_up_the_queue_of_its_children(path, monkeypatch, is_async):
    app, errors, info = Broker(path), [], Admin.info
    child = app.job(lambda: 1, name="child")

    def refuse_once(*args):
        if current_job().id and not errors:
            errors.append(StoreBusy("refused"))
            raise errors[0]
        return info(*args)

    def parent():
        return gather("children", [child.call()])

    async def async_parent():
        return await agather("children", [child.call()])

    job = app.job(async_parent if is_async else parent, name="parent", retry=ONCE)
    monkeypatch.setattr(attempt, "_RETRY_S", 0)
    monkeypatch.setattr(Admin, "info", refuse_once)
    with Sandbox():
        assert (job.enqueue().result(), len(errors)) == ([1], 1)


@pytest.mark.slow
def test_suspension_in_a_client_is_no_failure_if_its_release_is_refused(path, monkeypatch):
    client, failures, releases = Broker(path, role="client"), [], []
    job = client.job(lambda: wait_for("go"), name="job")
    client.on("handler_failed", failures.append)

    def refuse_one_release(self, pairs, settle=RemoteEngine.settle):
        if [disposition for _, disposition in pairs] == [RELEASED]:
            releases.append(pairs)
            if len(releases) == 1:
                raise StoreBusy("refused")
        return settle(self, pairs)

    monkeypatch.setattr(attempt, "_RETRY_S", 0)
    monkeypatch.setattr(RemoteEngine, "settle", refuse_one_release)
    with Broker(path, role="host") as host:
        host.stats()
        with client:
            handle = job.enqueue()
            wait_until(lambda: releases[1:] or failures)
            handle.signal("go")
            handle.result(TIMEOUT_S)
    assert (failures, releases[1:2]) == ([], releases[:1])


def test_wait_ends_with_the_attempt(path, monkeypatch):
    app, errors = Broker(path), []

    def cancel_and_refuse(*_):
        handle.cancel(force=True)
        raise StoreBusy("refused")

    @app.job
    def job():
        with pytest.raises(StaleLease) as caught:
            step("charge", int)
        errors.append(caught.value.__cause__)

    monkeypatch.setattr(Admin, "job_save_step", cancel_and_refuse)
    with Sandbox() as box:
        handle = job.enqueue()
        box.run_until_idle()
    assert list(map(type, errors)) == [StoreBusy]


def test_only_long_calls_move_the_timeout_and_overlapping_ones_count_once():
    waits = StoreWaits()
    waits.start(0)
    waits.finish(0, 0.5)
    assert waits.take(1) == 0
    waits.start(10)
    waits.start(11)
    assert waits.take(14) == 4
    waits.finish(10, 15)
    waits.finish(11, 16)
    assert (waits.take(20), waits.take(30)) == (2, 0)


worker_broker = declare_in_worker()
