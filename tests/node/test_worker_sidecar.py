"""A worker hosts a PostgreSQL store through a sidecar that stops with it."""

import logging
import os
import signal
import sys
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest

from embedq import Broker, RetryPolicy
from embedq.app.running import process_reporter
from embedq.errors import JobFailed
from embedq.ipc.client.host_wait import HostWait
from embedq.node import host_preference, sidecar_launcher
from embedq.platform.processes import has_exited
from embedq.platform.signals import KILL
from embedq.storage.postgres import election
from embedq.storage.postgres.election import find_host
from embedq.support.database_url import hide_password
from tests.app.blocking_worker import RUN, command
from tests.app.postgres_cluster import end_host_session, on_another_machine
from tests.app.reporting_workers import wait_for_reports, worker_of
from tests.polling import wait_until
from tests.postgres_passwords import SECRET, command_lines, protected_url
from tests.processes import TIMEOUT_S, lines_until

pytestmark = pytest.mark.slow
only_linux = pytest.mark.skipif(sys.platform != "linux", reason="only on Linux: /proc")

RUNCONSUMERS = """
import django
from django.conf import settings
from django.core.management import call_command
settings.configure(INSTALLED_APPS=["embedq.contrib.django"], EMBEDQ={"BROKER": "shop.broker"})
django.setup()
from shop import broker
broker.on_worker_start(lambda: print("running", flush=True))
call_command("runconsumers")
"""


def enqueue_block(broker, action=""):
    def block(action): ...

    return broker.job(block, name="block", retry=RetryPolicy(max_attempts=1)).enqueue(action)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def producer_of(url, stack):
    broker = Broker(on_another_machine(url), role="client")
    stack.callback(broker.stop)
    return broker


def start_in_sidecar(worker, stack):
    stack.enter_context(host_preference.prefer_sidecar(worker.settings.path, worker.consumers))
    return stack.enter_context(worker)


@only_linux
@pytest.mark.parametrize("arguments", [RUN, ["-c", RUNCONSUMERS]], ids=["run", "runconsumers"])
def test_handler_that_holds_the_gil_does_not_stall_the_host(postgres, tmp_path, stack, arguments):
    url = protected_url(postgres)
    worker = stack.enter_context(command(url, tmp_path, arguments))
    web = producer_of(url, stack)
    handle = enqueue_block(web)
    lines_until(worker, "blocked")
    web.queue("q").put(b"while the GIL is held")
    sidecar = web.backend.host_pid
    assert sidecar != worker.pid
    assert SECRET not in str(command_lines(worker.pid))
    for pid in (sidecar, worker.pid):  # as a platform stops a container
        os.kill(pid, signal.SIGTERM)
    web.queue("q").put(b"during the drain")
    assert (handle.status().state, web.backend.host_pid) == ("running", sidecar)
    output = worker.communicate("x", timeout=TIMEOUT_S)[0]
    assert (worker.returncode, has_exited(sidecar)) == (0, True), output
    assert find_host(hide_password(url)) is None
    with Broker(url) as reader:
        status = reader.get_job(handle.id).status()
    assert (status.state, status.attempts) == ("succeeded", 1)


@only_linux
@pytest.mark.parametrize("action", ["fork", ""])
def test_sidecar_ends_with_a_killed_worker(postgres_url, tmp_path, stack, action):
    worker = stack.enter_context(command(postgres_url, tmp_path))
    assert worker.banner[0].endswith("(host)")
    stack.callback(os.killpg, worker.pid, signal.SIGKILL)  # the forked child
    web = Broker(on_another_machine(postgres_url))
    stack.callback(web.stop)
    handle, sidecar = enqueue_block(web, action), web.backend.host_pid
    lines_until(worker, "blocked")
    os.kill(worker.pid, signal.SIGKILL)
    wait_until(lambda: has_exited(sidecar))
    with pytest.raises(JobFailed):  # the crash has used the only attempt
        handle.result(TIMEOUT_S)
    assert web.backend.host_pid == os.getpid()
    if not action:  # a forked child keeps the sidecar's pipe open
        lines_until(worker, f"{handle.id} of job block")


@pytest.mark.parametrize(
    "case",
    [{"pool": "process"}, {"options": "sidecar=False"}, {"options": "role='host'"}, {}],
    ids=["processes", "sidecar", "role", "file"],
)
def test_command_hosts_in_its_own_process(postgres_url, path, tmp_path, stack, case):
    location = postgres_url if case else path
    worker = stack.enter_context(command(location, tmp_path, **case))
    with Broker(location, role="client") as client:
        assert client.backend.host_pid == worker.pid


def test_database_that_was_opened_at_import_moves_to_the_sidecar(postgres_url, stack, monkeypatch):
    monkeypatch.setattr(process_reporter, "REPORT_INTERVAL_S", 0.05)
    monkeypatch.setattr(host_preference, "STABLE_S", 0.0)
    worker = worker_of(postgres_url)
    assert worker.backend.host_pid == os.getpid()
    start_in_sidecar(worker, stack)
    wait_until(lambda: worker.backend.host_pid not in {None, os.getpid()})


def test_worker_replaces_a_killed_sidecar_and_keeps_its_job(postgres_url, stack, caplog):
    caplog.set_level(logging.INFO, "embedq")
    worker, events, runs, finish = Broker(postgres_url), [], [], threading.Event()
    for name in ("started", "unclean_start", "stopped"):
        worker.on(name, lambda notice: events.append(notice.name))

    @worker.job(retry=RetryPolicy(max_attempts=1))
    def work():
        runs.append(1)
        return finish.wait(TIMEOUT_S)

    start_in_sidecar(worker, stack)
    stack.callback(finish.set)
    handle, first = work.enqueue(), worker.backend.host_pid
    wait_until(lambda: runs and events)
    assert first != os.getpid()
    os.kill(first, KILL)
    wait_until(lambda: worker.backend.host_pid not in {None, first})
    second = worker.backend.host_pid
    finish.set()
    assert (handle.result(TIMEOUT_S), runs) == (True, [1])
    wait_until(lambda: "unclean_start" in events)
    worker.stop()
    assert second != os.getpid()
    assert has_exited(first)
    assert has_exited(second)
    assert events == ["started", "started", "unclean_start", "stopped"]
    assert [each.event for each in caplog.records if each.event in events] == events


def test_worker_logs_and_counts_as_if_it_were_the_host(postgres_url, stack, caplog):
    worker, dead = Broker(postgres_url, redact=[r"card=\d+"]), []
    worker.on("dead", dead.append)

    @worker.job(retry=RetryPolicy(max_attempts=1))
    def fail():
        raise ValueError("card=1234")

    start_in_sidecar(worker, stack)
    assert worker.backend.host_pid != os.getpid()
    fail.enqueue()
    wait_until(lambda: worker.stats().events.get("handler_failed") == 1)
    assert [each.route for each in wait_until(worker.workers)] == ["host"]
    wait_until(lambda: dead)
    worker.stop()
    (record,) = [each for each in caplog.records if each.event == "dead"]
    assert (record.embedq["job"], len(dead)) == (fail.name, 1)
    assert "1234" not in record.getMessage()


@pytest.mark.skipif(sys.platform == "win32", reason="only on POSIX: a Unix socket's file")
def test_other_records_of_the_sidecar_reach_the_loggers(postgres_url, stack, caplog):
    start_in_sidecar(worker_of(postgres_url), stack)
    Path(find_host(postgres_url).socket.partition("://")[2]).unlink()
    wait_until(lambda: "recreating socket" in caplog.text)


def test_started_broker_takes_over_through_a_sidecar(postgres_url, stack):
    worker = stack.enter_context(worker_of(postgres_url))
    assert worker.backend.host_pid == os.getpid()
    for _ in range(2):
        previous = worker.backend.host_pid
        end_host_session(postgres_url)
        wait_until(lambda: worker.backend.host_pid not in {None, previous})  # noqa: B023
        assert worker.backend.host_pid != os.getpid()


def test_other_processes_wait_for_a_sidecar_that_is_starting(postgres_url, stack, monkeypatch):
    spawn, poll, polls = sidecar_launcher._spawn, HostWait._poll, []
    is_spawning = threading.Event()

    def count_polls(wait):
        is_waiting = poll(wait)
        if wait is web.backend._connection._host_wait:
            polls.append(is_waiting)
        return is_waiting

    def spawn_late(config):
        polls.clear()
        is_spawning.set()
        wait_until(lambda: len(polls) >= 3 or find_host(postgres_url))
        return spawn(config)

    worker = stack.enter_context(worker_of(postgres_url))
    web = stack.enter_context(Broker(on_another_machine(postgres_url)))
    may_take_over = web.holder.node._candidate.may_take_over
    monkeypatch.setattr(host_preference, "PRODUCER_DELAY_S", 0)
    monkeypatch.setattr(
        web.holder.node._candidate,
        "may_take_over",
        lambda *args, **kwargs: is_spawning.is_set() and polls and may_take_over(*args, **kwargs),
    )
    monkeypatch.setattr(election, "_RESERVATION_S", TIMEOUT_S)
    monkeypatch.setattr(HostWait, "_poll", count_polls)
    monkeypatch.setattr(sidecar_launcher, "_spawn", spawn_late)
    end_host_session(postgres_url)
    wait_until(lambda: web.backend.epoch > 1)
    assert web.holder.node.route != "host"
    wait_until(lambda: worker.holder.node.route == "host")
    assert worker.backend.epoch == 2


def test_sidecar_hands_over_only_when_its_worker_drains(postgres_url, stack, monkeypatch):
    monkeypatch.setattr(process_reporter, "REPORT_INTERVAL_S", 0.05)
    first = start_in_sidecar(worker_of(postgres_url), stack)
    second = stack.enter_context(worker_of(postgres_url))
    for _ in range(12):  # these reports span the sidecar's `STABLE_S`
        wait_for_reports(monkeypatch)
    assert (first.holder.node.route, first.backend.epoch) == ("host", 1)
    first._lifecycle.manager.halt()
    wait_until(lambda: second.holder.node.route == "host")
    assert first.holder.node.route == "socket"


@pytest.mark.parametrize("fault", ["missing", "slow"])
def test_worker_hosts_itself_if_its_sidecar_fails(postgres_url, stack, monkeypatch, caplog, fault):
    if fault == "missing":
        monkeypatch.setattr(sidecar_launcher, "python_executable", lambda: "/missing/python")
    else:
        monkeypatch.setattr(sidecar_launcher, "_START_TIMEOUT_S", 0.01)
    worker = start_in_sidecar(worker_of(postgres_url), stack)
    assert (worker.backend.host_pid, worker.holder.node.wants_lock) == (os.getpid(), False)
    assert "because its sidecar failed" in caplog.text
