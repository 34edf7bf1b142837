"""Full disks, suspended or misconfigured hosts, other users and observers."""

import gc
import os
import signal
import sys
from contextlib import ExitStack, suppress

import pytest

from embedq import Broker, web
from embedq.errors import InsecurePermissions, NoHost, StoreInUse
from embedq.metrics import Collector
from embedq.storage.disk.lockfile import owner_of
from tests import processes
from tests.app.harness import spawn
from tests.ipc.tcp import free_port, make_keys
from tests.platforms import WINDOWS
from tests.polling import wait_until
from tests.storage.mounts import tmpfs
from tests.web.harness import TOKEN, Client

pytestmark = pytest.mark.reliability

HOST = """
import sys, embedq
with embedq.Broker(sys.argv[1]) as broker:
    broker.wait_until_served()
    print(flush=True)
    sys.stdin.read()
"""
REFUSED_PUT = """
import sys, embedq
try:
    embedq.Broker(sys.argv[1]).queue("orders").put("x")
except embedq.StoreFull:
    print("full")
"""
FAILING_SERVER = """
import sys, threading, embedq
broker = embedq.Broker(sys.argv[1], grace="1h")
orders = broker.queue("orders", str)

@orders.consumer(pool="process")
def ship(order: str) -> None:
    pass

def fail():
    orders.join()
    broker.holder.node._server._loop.call_soon_threadsafe(lambda: 1 / 0)

if __name__ == "__main__":
    orders.put("x")
    threading.Thread(target=fail).start()
    try:
        broker.run()
    except embedq.StoreFailed:
        print("failed")
"""


def python(*arguments):
    done = processes.run([sys.executable, *arguments], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_new_clients_can_purge_but_not_put_on_a_full_disk(tmp_path):
    with tmpfs(tmp_path / "disk", "100m") as disk, Broker(path := disk / "q.db") as broker:
        orders = broker.queue("orders")
        orders.put_many(["x"] * 50)
        broker.wait_until_served()
        space = broker.backend.store.space
        space.refresh()
        for command in (["-c", REFUSED_PUT], ["-m", "embedq", "purge", "orders", "--yes", "--db"]):
            with suppress(OSError), (disk / "log").open("ab") as log:
                log.write(bytes(100 << 20))
            space.refresh()
            assert space.free == 0
            assert (python(*command, path) == "full\n") == (REFUSED_PUT in command)
        assert orders.peek() == []


@pytest.mark.skipif(sys.platform != "linux", reason="only on Linux: /proc")
def test_suspended_host_is_named(path, monkeypatch):
    monkeypatch.setattr("embedq.node.roles.SUSPENDED_TIMEOUT_S", 0.2)
    monkeypatch.setattr("embedq.node.client._HOST_TIMEOUT_S", 1.0)
    monkeypatch.setattr("embedq.ipc.client.dealer.HEARTBEAT_MS", 200)
    monkeypatch.setattr("embedq.ipc.client.dealer.HEARTBEAT_TIMEOUT_MS", 1000)
    with ExitStack() as stack:
        host = spawn(stack, HOST, path, start_new_session=True)
        processes.line_of(host)
        orders = stack.enter_context(Broker(path)).queue("orders")
        processes.suspend(host)
        stack.callback(host.send_signal, signal.SIGCONT)
        advice = f"kill -CONT {host.pid}"
        with pytest.raises(StoreInUse, match=advice):
            Broker(path).start()
        assert advice in python("-m", "embedq", "--db", path, "doctor")
        with pytest.raises(NoHost, match=advice):
            orders.put("x")


def test_observers_never_remain_the_host(path):
    observer = Broker(path)
    collector, dashboard = Collector(observer), Client(web.app(observer, token=TOKEN))

    def up():
        dashboard.page("/")
        return collector.collect()[0].samples[0].value

    assert up() == 0
    for _ in range(2):
        with Broker(path, role="host") as service:
            service.wait_until_served()
            assert up() == 1
        assert up() == 0
        assert not owner_of(path).alive


def test_service_reports_an_unserved_endpoint_and_serves_it_after_failover(path, tmp_path):
    endpoint, keys = f"tcp://127.0.0.1:{free_port()}", make_keys(tmp_path / "keys", "worker")
    service, notices = Broker(path, endpoint=endpoint, keys=keys), []
    service.on("not_served", notices.append)
    with Broker(path) as script, service:
        assert endpoint in wait_until(lambda: notices)[0].text
        script.stop()
        wait_until(lambda: owner_of(path).tcp == endpoint)
        with Broker(endpoint, keys=keys) as remote:
            remote.queue("orders").put("x")
    assert len(notices) == 1


@pytest.mark.skipif(
    WINDOWS or os.geteuid() != 0, reason="only on a machine where the tests run as root"
)
@pytest.mark.parametrize("options", [{}, {"role": "client"}, {"sidecar": True}])
def test_second_user_is_told_to_run_as_the_owner(path, options):
    with Broker(path) as host:
        host.wait_until_served()
        for file in path.parent.iterdir():
            os.chown(file, 4321, -1)
        with pytest.raises(InsecurePermissions) as caught:
            Broker(path, **options).start()
    assert "run as user 4321" in caught.value.hint
    assert "remove" not in caught.value.hint
    del caught
    gc.collect()  # an unclosed socket fails the test with a ResourceWarning


def test_run_does_not_wait_for_idle_workers_after_the_ipc_thread_fails(path):
    (script := path.with_name("service.py")).write_text(FAILING_SERVER)
    assert python(script, path) == "failed\n"
