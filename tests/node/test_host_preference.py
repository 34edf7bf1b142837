"""A process with consumers is preferred as the host of a PostgreSQL store."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from types import SimpleNamespace

import pytest

from embedq import Broker, RetryPolicy
from embedq.app.running import process_reporter
from embedq.clock import VirtualClock
from embedq.errors import StoreFailed, StoreInUse
from embedq.ipc.client import connection
from embedq.ipc.host import server as ipc_server
from embedq.node import host_preference, roles
from embedq.node.settings import resolve
from tests.app.postgres_cluster import epoch_of, on_another_machine
from tests.app.reporting_workers import wait_for_reports, worker_of
from tests.ipc.tcp import make_keys
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


@pytest.fixture
def stack(monkeypatch):
    monkeypatch.setattr(process_reporter, "REPORT_INTERVAL_S", 0.05)
    monkeypatch.setattr(host_preference, "STABLE_S", 0.0)
    monkeypatch.setattr(host_preference, "PRODUCER_DELAY_S", 0.0)
    monkeypatch.setattr(connection, "_DISCOVERY_INTERVAL_S", 0.02)
    with ExitStack() as stack:
        yield stack


def is_host(broker):
    return broker.holder.node.route == "host"


@pytest.mark.parametrize("route", ["socket", "tcp", "database", "sidecar"])
def test_handover_fails_no_call_and_repeats_no_job(postgres_url, stack, route, caplog):
    options = {"database": {"endpoint": "off"}, "sidecar": {"sidecar": True}}.get(route, {})
    place = str if route == "socket" else on_another_machine
    monkeypatch = stack.enter_context(pytest.MonkeyPatch.context())
    monkeypatch.setattr(host_preference, "HANDOVER_DELAY_S", TIMEOUT_S)
    web = stack.enter_context(Broker(postgres_url, **options))
    client, runs, finish = Broker(place(postgres_url), role="client"), [], threading.Event()

    @client.job(retry=RetryPolicy(max_attempts=1))
    def work():
        runs.append(1)
        return finish.wait(TIMEOUT_S)

    def put_and_cancel(broker):
        """A reconnect would fail `cancel`, and a repetition would make it return False."""
        queue = broker.queue("q")
        while not finish.is_set():
            assert queue.cancel(queue.put(b"x").id)

    stack.enter_context(client)
    handle = work.enqueue()
    wait_until(lambda: runs)
    web.queue("held").put(b"1")
    held = web.queue("held").get(TIMEOUT_S)
    with ThreadPoolExecutor(4) as threads:
        try:
            calls = [threads.submit(put_and_cancel, each) for each in (web, client) * 2]
            worker = stack.enter_context(worker_of(place(postgres_url), **options))
            wait_until(lambda: web.backend.epoch == client.backend.epoch == 2)
        finally:
            finish.set()
    for each in calls:
        each.result()
    held.ack()
    assert (handle.result(TIMEOUT_S), runs, web.queue("q").stats().length) == (True, [1], 0)
    # The other processes can reach the worker's sidecar before the worker itself does.
    wait_until(lambda: route == "sidecar" or is_host(worker))
    assert (is_host(web), is_host(worker)) == (False, route != "sidecar")
    assert not caplog.records
    assert worker.holder.node.host is None
    assert worker.holder.node.wants_lock  # which makes its sidecar keep the lock
    worker.stop()
    web.queue("q").put(b"without a worker")


@pytest.mark.parametrize("reason", ["role of host", "role of worker", "consumers", "keys", "file"])
def test_host_keeps_its_lock(postgres_url, path, stack, reason, monkeypatch):
    url = str(path) if reason == "file" else postgres_url
    create = worker_of if reason == "consumers" else Broker
    options = {"role": "host"} if reason == "role of host" else {}
    if reason == "keys":
        options = {"endpoint": "tcp://127.0.0.1:0", "keys": make_keys(path.parent / "keys")}
    host = stack.enter_context(create(url, **options))
    role = "client" if reason == "role of worker" else "auto"
    worker = stack.enter_context(worker_of(url, role=role))
    assert wait_for_reports(monkeypatch).wants_lock == (reason not in {"role of worker", "file"})
    assert (host.stats().epoch, is_host(worker)) == (1, False)


def test_worker_that_cannot_host_stops_asking(postgres_url, stack, monkeypatch):
    start_host = roles._start_host

    def fail_in_worker(settings, *arguments, **options):
        if settings.path != postgres_url and worker.holder.current is not None:
            raise StoreFailed("the role lacks a privilege")
        return start_host(settings, *arguments, **options)

    monkeypatch.setattr(roles, "_start_host", fail_in_worker)
    monkeypatch.setattr(host_preference, "HANDOVER_DELAY_S", 0.3)
    web, worker = Broker(postgres_url), worker_of(on_another_machine(postgres_url))
    postgres_url = web.settings.path
    stack.enter_context(web)
    stack.enter_context(worker)
    wait_until(lambda: not worker.holder.node.wants_lock and worker.backend.epoch > 1)
    assert not wait_for_reports(monkeypatch).wants_lock
    assert is_host(web)
    assert epoch_of(postgres_url) == worker.backend.epoch


def test_handover_that_misses_its_deadline_is_tried_again(postgres_url, stack, monkeypatch):
    monkeypatch.setattr(ipc_server, "_HANDOVER_DEADLINE_S", 0.3)
    monkeypatch.setattr(host_preference, "RETRY_S", 0.5)
    monkeypatch.setattr(host_preference, "HANDOVER_DELAY_S", TIMEOUT_S)
    web = stack.enter_context(Broker(postgres_url))
    queue, server = web.queue("q"), web.holder.node.host._server
    started, finish, cancel = threading.Event(), threading.Event(), server._handlers["cancel"]

    def slow_once(*arguments):
        if not started.is_set():
            started.set()
            finish.wait(TIMEOUT_S)
        return cancel(*arguments)

    monkeypatch.setitem(server._handlers, "cancel", slow_once)
    first, second = queue.put(b"1").id, queue.put(b"2").id
    with ThreadPoolExecutor(2) as threads:
        try:
            slow = threads.submit(queue.cancel, first)
            assert started.wait(TIMEOUT_S)
            worker = stack.enter_context(worker_of(on_another_machine(postgres_url)))
            wait_until(lambda: server._postponed is not None)
            assert threads.submit(queue.cancel, second).result(TIMEOUT_S)
            assert is_host(web)
        finally:
            finish.set()
    assert slow.result()
    wait_until(lambda: is_host(worker))


@pytest.fixture
def clock(monkeypatch):
    monkeypatch.setattr("embedq.storage.postgres.election.reserve", nullcontext)
    clock = SimpleNamespace(now=100.0)
    monkeypatch.setattr(host_preference, "_monotonic", lambda: clock.now)
    return clock


def candidate_of(start_host=None, *, has_consumers=False, clock=None, **settings):
    candidate = host_preference.Candidate(
        resolve({"path": "postgresql://db/shop", **settings}), start_host, clock
    )
    candidate.has_consumers = lambda: has_consumers
    return candidate


@pytest.mark.parametrize(
    ("options", "handshakes", "is_handover", "delay"),
    [
        ({"has_consumers": True}, 1, True, 0),
        ({"has_consumers": True, "sidecar": False}, 1, True, 5),
        ({"has_consumers": True, "sidecar": False}, 1, False, 0),
        ({"role": "host"}, 1, False, 0),
        ({}, 0, False, 0),
        ({}, 1, False, 1),
        ({}, 1, True, 5),
    ],
)
def test_workers_compete_first(clock, options, handshakes, is_handover, delay):
    candidate = candidate_of(**options)
    while not candidate.may_take_over(handshakes, is_handover=is_handover):
        clock.now += 0.5
    assert clock.now == 100 + delay


@pytest.mark.parametrize(
    ("error", "is_handover", "asks"),
    [(StoreFailed, True, False), (StoreFailed, False, True), (StoreInUse, True, True)],
)
def test_only_a_failed_handover_suspends_the_request(clock, error, is_handover, asks):
    def fail(**_):
        raise error("no")

    candidate = candidate_of(fail, has_consumers=True)
    candidate.may_take_over(1, is_handover=is_handover)
    with pytest.raises(error):
        candidate.take_over()
    assert candidate.wants_lock == asks
    clock.now += 300
    assert candidate.wants_lock


def report_of(session, *, wants_lock=False, consumers=("consumer",)):
    fields = {"wants_lock": wants_lock, "consumers": consumers}
    return SimpleNamespace(id=session, session=session, pid=1, hostname="", **fields)


def test_worker_that_restarts_often_causes_no_handover(clock):
    workers, closed = [], []
    registry = SimpleNamespace(client_sessions=lambda: workers)
    server = SimpleNamespace(prepare_handover=lambda close: close())
    engine = SimpleNamespace(process_registry=registry)
    host_preference.Handover(engine, server, lambda: False, lambda: closed.append(clock.now))
    for session in (1, 1, 2, 2, 3, 3, 3, 3):
        workers[:] = [report_of(session, wants_lock=True)]
        registry.on_report(workers[0])
        clock.now += 2
    assert closed == [112]


@pytest.mark.parametrize(("stalled", "handover_at"), [(1, 125), (2, 127), (3, 105)])
def test_handover_waits_for_a_worker_that_holds_the_gil(clock, stalled, handover_at):
    # The third process stops reporting when it closes its listener.
    workers = [report_of(1, wants_lock=True), report_of(2), report_of(3, consumers=())]
    registry, closed = SimpleNamespace(client_sessions=lambda: workers), []
    server = SimpleNamespace(prepare_handover=lambda close: close())
    engine = SimpleNamespace(process_registry=registry)
    host_preference.Handover(engine, server, lambda: False, lambda: closed.append(clock.now))
    for clock.now in (100, 102, *range(105, 131, 2)):
        for each in workers:
            if each.session != stalled or not 100 < clock.now < 121:
                registry.on_report(each)
    assert closed == [handover_at]


def test_host_keeps_the_lock_that_no_worker_has_taken_in_a_handover(clock):
    candidate = candidate_of(object)
    candidate.may_take_over(1, is_handover=True)
    candidate.take_over()
    assert candidate.keeps_lock()
    clock.now += host_preference.RETRY_S
    assert not candidate.keeps_lock()


def start_options(*, processes=False, is_handover=False, **options):
    """Return whether a worker asks for the lock, and the arguments with which it starts a host."""
    candidate = candidate_of(dict, has_consumers=True, **options)
    candidate.consumers = [SimpleNamespace(uses_processes=processes)]
    candidate.may_take_over(1, is_handover=is_handover)
    return candidate.wants_lock, candidate.take_over()


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize(
    "options",
    [{"sidecar": False}, {"role": "host"}, {"redact": str.lower}, {"clock": VirtualClock()}, {}],
    ids=["sidecar", "role", "redact", "clock", "frozen"],
)
def test_worker_without_a_sidecar_hosts_but_asks_for_no_handover(options, monkeypatch):
    monkeypatch.setattr(sys, "frozen", not options, raising=False)
    assert start_options(**options) == (False, {})


@pytest.mark.usefixtures("clock")
def test_sidecar_is_used_for_local_handlers_and_for_a_handover():
    assert start_options(redact=["secret"]) == (True, {"in_sidecar": True})
    assert start_options(processes=True, is_handover=True) == (True, {"in_sidecar": True})
    assert start_options(processes=True) == (True, {})
