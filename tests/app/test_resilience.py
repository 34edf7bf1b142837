"""Background threads survive unexpected errors, and a removed working directory does no harm."""

import os
import signal
import sys
import threading
from queue import SimpleQueue

import pytest

from embedq import Broker, InvalidOption, StoreFailed, WatchedFile
from embedq.app import folder_watch
from embedq.ipc.host.server import Server
from embedq.node import failover, roles
from tests.ipc.tcp import free_port, make_keys
from tests.platforms import needs
from tests.processes import run


def fail_once(monkeypatch, owner, name):
    """Make the first call of `owner.name` raise MemoryError."""
    original = getattr(owner, name)

    def failing(*_args, **_kwargs):
        monkeypatch.setattr(owner, name, original)
        raise MemoryError

    monkeypatch.setattr(owner, name, failing)


def subscribe(broker, event):
    notices = SimpleQueue()
    broker.on(event, notices.put)
    return notices


@pytest.fixture
def remove_cwd(tmp_path, monkeypatch):
    """Change into a scratch directory and return a function that removes it."""
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    monkeypatch.chdir(scratch)
    return scratch.rmdir


def test_folder_watch_reports_an_unexpected_error_and_continues(path, monkeypatch):
    monkeypatch.setattr(folder_watch, "_RETRY_S", 0.01)
    fail_once(monkeypatch, folder_watch.FolderWatch, "_put")
    path.with_name("a.csv").write_text("x")
    broker = Broker(path)
    files = broker.queue("files", WatchedFile)
    files.watch_folder(path.parent, "*.csv", settle=0)
    notices = subscribe(broker, "folder_trouble")
    with broker:
        assert "MemoryError" in notices.get(timeout=30).fields["detail"]
        assert files.get(30).body.path.endswith("a.csv")


@pytest.mark.slow
def test_failover_reports_an_unexpected_error_and_retries(path, monkeypatch):
    monkeypatch.setattr(failover, "_RETRY_S", 0.2)
    with Broker(path) as host, Broker(path) as client:
        notices = subscribe(client, "not_hosted")
        fail_once(monkeypatch, roles, "Host")
        host.stop()
        assert "MemoryError" in notices.get(timeout=30).fields["detail"]
        assert client.queue("orders").put("x").seq


def test_failover_reports_a_thread_that_cannot_start(monkeypatch):
    errors = []
    takeover = failover.Failover(pytest.fail, lambda: 0.0, errors.append)
    fail_once(monkeypatch, threading.Thread, "start")
    takeover.trigger()
    takeover.close()
    assert [type(error) for error in errors] == [MemoryError]


@pytest.mark.slow
@needs("deletion of a working directory")
def test_sidecar_restarts_after_the_working_directory_is_removed(remove_cwd, monkeypatch):
    monkeypatch.syspath_prepend("")
    with Broker("../q.db", sidecar=True) as broker:
        orders = broker.queue("orders")
        orders.put("before")
        remove_cwd()
        os.kill(broker.backend.host_pid, signal.SIGKILL)
        orders.put("after")
        assert orders.stats().length == 2


@needs("deletion of a working directory")
def test_failover_finds_relative_keys_after_the_working_directory_is_removed(path, monkeypatch):
    scratch = path.parent / "a" / "b"
    scratch.mkdir(parents=True)
    make_keys(path.with_name("keys"), "ada")
    monkeypatch.chdir(path.parent)
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    with Broker(path) as host, Broker(path.name, endpoint=endpoint, keys="keys") as client:
        os.chdir(scratch)
        scratch.rmdir()
        host.stop()
        assert client.queue("orders").put("x").seq
        assert client.queue("orders").spark_options()["path"] == str(path)


@needs("deletion of a working directory")
def test_relative_path_is_refused_without_a_working_directory(remove_cwd):
    remove_cwd()
    with pytest.raises(InvalidOption) as raised:
        Broker("q.db").start()
    assert raised.value.details["argument"] == "path"


def test_run_raises_if_the_server_startup_thread_fails(path, monkeypatch):
    fail_once(monkeypatch, Server, "start")
    broker = Broker(path)
    broker.wait_until_served()
    assert "MemoryError" in broker.stats().trouble
    with pytest.raises(StoreFailed) as raised:
        broker.run()
    assert isinstance(raised.value.__cause__, MemoryError)


@pytest.mark.parametrize("sidecar", [False, True])
@pytest.mark.slow
def test_run_of_a_client_raises_if_an_internal_thread_fails(path, sidecar):
    with Broker(path) as host:
        host.wait_until_served()
        client = Broker(path, sidecar=sidecar)

        @client.queue("orders").consumer
        def abort(body):
            client.backend.abort("embedq-loop", MemoryError())

        host.queue("orders").put("x")
        with pytest.raises(StoreFailed, match="embedq-loop"):
            client.run()


WITHOUT_FCNTL = """
import sys
sys.modules["fcntl"] = None
from embedq import Broker
from embedq.cli.program import program
from embedq.errors import UnsupportedPlatform

for call in (
    lambda: Broker("q.db").queue("q").put(1),
    lambda: Broker("q.db").listen("sspq://127.0.0.1:0?queue=q"),
    Broker("q.db", sidecar=True).start,
    Broker("q.db", role="client").run,
):
    try:
        call()
    except UnsupportedPlatform:
        print("refused")
program(["dev", "shop", "--json"])
"""


@pytest.mark.slow
@needs("fcntl")
def test_first_use_without_fcntl_raises_unsupported_platform(tmp_path):
    done = run([sys.executable, "-c", WITHOUT_FCNTL], cwd=tmp_path, capture_output=True, text=True)
    assert done.stdout.split() == ["refused"] * 4, done.stderr
    assert '"unsupported_platform"' in done.stderr
