"""The `embedq_listener_*` metrics."""

import socket
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from embedq import Broker
from embedq.app.running import process_reporter
from embedq.broker.monitoring.processes import (
    REPORT_TTL_S,
    ListenerInfo,
    ProcessInfo,
    ProcessRegistry,
)
from embedq.metrics import Collector, render
from embedq.net import Identity, NetLimits
from tests.conformance.transport_suite import is_disconnected
from tests.net.client import Client
from tests.net.lines import LINES
from tests.platforms import WINDOWS
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, kill, line_of

SERVER = """
import sys, embedq
from embedq.app.running import process_reporter

process_reporter.REPORT_INTERVAL_S = 0.02
with embedq.Broker(sys.argv[1], role=sys.argv[2]) as broker:
    print(broker.listen("sspq://127.0.0.1:0?queue=q").address[1], flush=True)
    sys.stdin.read()
"""


@pytest.fixture(autouse=True)
def frequent_reports(monkeypatch):
    monkeypatch.setattr(process_reporter, "REPORT_INTERVAL_S", 0.02)


def parse(exposition):
    """Return the listener series, each named by its metric and its protocol and cause."""
    return {
        " ".join([name, *(each.labels[x] for x in sorted(each.labels, reverse=True))]): each.value
        for family in text_string_to_metric_families(exposition.decode())
        for each in family.samples
        if (name := each.name.removeprefix("embedq_listener_")) != each.name
    }


def scrape(broker):
    registry = CollectorRegistry()
    registry.register(Collector(broker))
    return parse(generate_latest(registry))


def wait_for(broker, expected):
    wait_until(lambda: expected.items() <= scrape(broker).items())


def listen(broker, url="lines://127.0.0.1:0", **options):
    return broker.listen(url, transport=LINES, **options)


def authenticate(credentials):
    return Identity("ann") if credentials.secret == b"right" else None


def fail_login(listener):
    with closing(Client(listener)) as client:
        assert client.request("LOGIN wrong").startswith("ERROR")


@contextmanager
def server(path, role):
    """Run a process with a listener, and yield it with an open connection."""
    command, pipe = [sys.executable, "-c", SERVER, path, role], subprocess.PIPE
    with subprocess.Popen(command, cwd=path.parent, stdin=pipe, stdout=pipe) as process:
        address = "127.0.0.1", int(line_of(process))
        with socket.create_connection(address, TIMEOUT_S):
            yield process


def test_broker_without_listeners_has_no_series(path):
    with Broker(path) as broker:
        assert scrape(broker) == {}


@pytest.mark.parametrize("role", ["host", "client"])
def test_connections_traffic_logins_and_close_causes(location, role):
    with Broker(location) as host, Broker(location) as other:
        host.queue("q")
        limits = NetLimits(connections=1)
        listener = listen(host if role == "host" else other, auth=authenticate, limits=limits)
        wait_for(host, {"connections lines": 0})
        before = scrape(host)
        assert set(before.values()) == {0}  # so that increase() sees the first event
        with closing(Client(listener)) as client:
            sent = len(client.request("LOGIN right")) + 1
            with closing(Client(listener)) as refused:
                assert is_disconnected(refused.socket)
            wait_for(
                host,
                {
                    "connections lines": 1,
                    "received_bytes_total lines": len("LOGIN right\n"),
                    "sent_bytes_total lines": sent,
                },
            )
            client.request("NONSENSE")
        wait_for(host, {"connections lines": 0, "closed_total lines protocol": 1})
        fail_login(listener)
        expected = {"accepted_total": 2, "refused_total": 1, "failed_logins_total": 1}
        wait_for(host, {f"{name} lines": n for name, n in expected.items()})
        assert scrape(Broker(location)).keys() == before.keys()  # a process that only scrapes
        assert parse(render(host.backend, host.holder.path)[0]).keys() == before.keys()


def test_restarted_clients_add_to_the_same_series(path):
    with Broker(path) as host:
        listen(host)
        series = scrape(host).keys()
        for run in (1, 2):
            with Broker(path) as first, Broker(path) as second:
                for each in (first, second):
                    fail_login(listen(each, auth=authenticate))
                wait_for(host, {"failed_logins_total lines": 2 * run})
            after = scrape(host)
            assert after["failed_logins_total lines"] == 2 * run
            assert after.keys() == series


@pytest.mark.skipif(WINDOWS, reason="only on POSIX, which has Unix sockets")
def test_unix_socket_and_custom_close_cause_add_no_label_values(path):
    with Broker(path) as broker:
        listen(broker)
        series = scrape(broker).keys()
        listener = listen(broker, f"lines+unix://{path.parent}/s")
        with closing(Client(listener)):
            site = listener.inner._site
            (connection,) = wait_until(lambda: list(site.connections))
            site.network.post(lambda: connection.abort("client 17 misbehaved"))
            wait_for(broker, {"closed_total lines other": 1})
        assert scrape(broker).keys() == series


@pytest.mark.slow
def test_killed_client_keeps_its_counts_but_not_its_connections(path):
    with Broker(path) as host, server(path, "client") as process:
        wait_for(host, {"connections sspq": 1, "accepted_total sspq": 1})
        kill(process)
        wait_for(host, {"connections sspq": 0, "accepted_total sspq": 1})


@pytest.mark.slow
def test_counters_restart_at_zero_after_a_failover(path):
    with server(path, "host") as process, Broker(path) as survivor:
        listener = listen(survivor, auth=authenticate)
        for _ in range(3):
            fail_login(listener)
        wait_for(survivor, {"failed_logins_total lines": 3})
        kill(process)
        wait_for(survivor, {"failed_logins_total lines": 0})
        fail_login(listener)
        wait_for(survivor, {"failed_logins_total lines": 1})


def test_repeated_lower_and_expired_reports_are_not_counted_again(clock):
    def report(key, received, started_ms):
        counts = {"connections": 0, "accepted": 0, "refused": 0, "bytes_out": 0}
        listeners = (ListenerInfo(url="p://127.0.0.1:1", bytes_in=received, **counts),)
        names = {"pid": 1, "hostname": "", "program": "", "version": ""}
        registry.report(key, ProcessInfo(started_ms=started_ms, listeners=listeners, **names))
        return dict(registry.listener_totals())["received_bytes", "p"]

    registry = ProcessRegistry(clock.monotonic, 100)
    assert [report("a", n, 100) for n in (5, 5, 3, 6)] == [5, 5, 5, 6]
    clock.advance(REPORT_TTL_S + 1)
    assert [report("a", n, 100) for n in (6, 8)] == [6, 8]
    assert report("b", 2, 101) == 10
