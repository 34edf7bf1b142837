"""A host that cannot serve, or whose client secret has been rotated, gives up the lock."""

import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from unittest.mock import Mock

import pytest

from embedq import Broker, RetryPolicy, step
from embedq.cli.exits import Exit
from embedq.errors import KeyRefused, StoreBusy, UnsupportedOption
from embedq.ipc import published_host
from embedq.ipc.client import connection
from embedq.ipc.client.engine import RemoteEngine
from embedq.ipc.host import router
from embedq.ipc.runtime_dir import find_host
from embedq.node import host_preference
from embedq.storage.postgres import connection_errors, driver, store
from embedq.storage.postgres.client_secret import rotate_secret
from embedq.support.database_url import parse_url
from tests.app.harness import spawn
from tests.app.postgres_cluster import epoch_of, execute, on_another_machine
from tests.ipc.tcp import free_port, make_keys
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, line_of, run

pytestmark = pytest.mark.slow

HOST = """
import logging, os, sys, embedq
os.dup2(1, 2)  # a sidecar logs to standard error
logging.basicConfig(stream=sys.stdout, format="%(message)r")
with embedq.Broker(sys.argv[1], sidecar=sys.argv[2] == "True") as broker:
    broker.queue("q").put(b"1")
    print("serving", flush=True)
    sys.stdin.read()
"""


@pytest.fixture(autouse=True)
def short_delays(monkeypatch):
    monkeypatch.setattr(host_preference, "PRODUCER_DELAY_S", 0.0)
    monkeypatch.setattr(router, "_BIND_RETRY_S", 0.3)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def role(postgres, postgres_url):
    """A role with the password `one` that owns the store."""
    name = f"role_{parse_url(postgres_url).schema}"
    execute(postgres_url, f"CREATE ROLE {name} LOGIN PASSWORD 'one'")
    execute(postgres_url, f"CREATE SCHEMA {parse_url(postgres_url).schema} AUTHORIZATION {name}")
    rules = postgres.folder / "data" / "pg_hba.conf"
    rules.write_text(f"local all {name} scram-sha-256\n{rules.read_text()}")
    execute(postgres_url, "SELECT pg_reload_conf()")
    return name


def end_readers(url, role):
    """End the host's idle connections, so that its next read needs a new one."""
    others = f"pg_stat_activity WHERE usename='{role}' AND pid<>(SELECT backend FROM host)"
    execute(url, f"SELECT pg_terminate_backend(pid,30000) FROM {others}")


def bodies(broker):
    return [each.body for each in broker.queue("q").peek()]


def embedq(*arguments):
    return run([sys.executable, "-m", "embedq", *arguments], capture_output=True, text=True)


@pytest.mark.parametrize(
    ("change", "sidecar"),
    [("PASSWORD 'two'", False), ("VALID UNTIL '2001-01-01'", False), ("PASSWORD 'two'", True)],
)
def test_host_whose_login_is_refused_steps_down(postgres_url, stack, role, change, sidecar):
    old = spawn(stack, HOST, postgres_url.replace("test@", f"{role}:one@"), str(sidecar))
    assert line_of(old) == "serving\n"
    new = stack.enter_context(Broker(postgres_url))
    execute(postgres_url, f"ALTER ROLE {role} {change}")
    end_readers(postgres_url, role)
    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(lambda _: bodies(new), range(40))) == [[b"1"]] * 40
    assert epoch_of(postgres_url) == 2
    said = line_of(old)
    assert "gives up the host's lock" in said.replace("\\", "")
    assert "password authentication failed" in said


def test_stop_does_not_wait_for_the_steps_of_a_process_whose_login_is_refused(
    postgres_url, stack, role, monkeypatch
):
    monkeypatch.setattr(connection, "_STOPPING_TIMEOUT_S", 0.0)
    url = postgres_url.replace("test@", f"{role}:one@")
    host, worker = Broker(url), Broker(url, role="client")
    started, is_refused = threading.Event(), threading.Event()

    @worker.job
    def work():
        step("charge", lambda: (started.set(), is_refused.wait(TIMEOUT_S)))

    with host, worker:
        work.enqueue()
        assert started.wait(TIMEOUT_S)
        execute(postgres_url, f"ALTER ROLE {role} PASSWORD 'two'")
        host.stop()
        is_refused.set()
        assert worker.stop(TIMEOUT_S).stuck == 0


def test_password_in_the_pgpass_file_is_rotated_without_a_change_of_host(
    postgres_url, role, tmp_path, monkeypatch
):
    file = tmp_path / "pgpass"
    file.touch(0o600)
    file.write_text("*:*:*:*:one\n")
    monkeypatch.setenv("PGPASSFILE", str(file))
    with Broker(postgres_url.replace("test@", f"{role}@")) as broker:
        broker.queue("q").put(b"1")
        execute(postgres_url, f"ALTER ROLE {role} PASSWORD 'two'")
        file.write_text("*:*:*:*:two\n")
        end_readers(postgres_url, role)
        assert bodies(broker) == [b"1"]


@pytest.mark.parametrize(
    ("message", "steps_down"),
    [("FATAL:  sorry, too many clients already", False), ("SCHWERWIEGEND:  fehlgeschlagen", True)],
)
def test_other_refusals_end_the_host_only_if_they_last(
    postgres_url, monkeypatch, message, steps_down
):
    def refuse(url):
        raise connection_errors.cause_of(message).error(url, message)

    host = store.open_postgres_store(postgres_url)
    monkeypatch.setattr(store, "PostgresConnection", refuse)
    try:
        with pytest.raises(StoreBusy):
            host.read(lambda _: None)
        assert host.stopped is None
        monkeypatch.setattr(store, "_REFUSED_S", 0)
        with pytest.raises(Exception, match=message.split()[-1]):
            host.read(lambda _: None)
        assert host.is_lost == steps_down
    finally:
        host.close(clean=False)


@pytest.fixture
def taken_endpoint(stack):
    occupant = stack.enter_context(socket.create_server(("127.0.0.1", free_port())))
    return f"tcp://127.0.0.1:{occupant.getsockname()[1]}"


def test_processes_that_cannot_bind_leave_the_lock_to_another_machine(
    postgres_url, stack, taken_endpoint, monkeypatch, caplog, tmp_path
):
    monkeypatch.setattr(router, "_MAX_BINDS", 2)
    options = {"endpoint": taken_endpoint, "keys": make_keys(tmp_path / "keys")}
    local = [stack.enter_context(Broker(postgres_url, **options)) for _ in range(3)]
    remote = stack.enter_context(Broker(on_another_machine(postgres_url)))
    remote.queue("q").put(b"1")
    assert [bodies(each) for each in local] == [[b"1"]] * 3
    wait_until(lambda: execute(postgres_url, "SELECT endpoint FROM host")[0][0], interval=0.1)
    assert remote.holder.node.host is not None
    assert f"gives up the host's lock, because it cannot listen on {taken_endpoint}" in caplog.text


def test_only_process_keeps_working_although_it_cannot_bind(
    postgres_url, taken_endpoint, monkeypatch, tmp_path
):
    monkeypatch.setattr(router, "_MAX_BINDS", 2)
    monkeypatch.setattr(host_preference, "UNBOUND_DELAY_S", 0.1)
    keys, runs = make_keys(tmp_path / "keys"), []
    broker = Broker(postgres_url, endpoint=taken_endpoint, keys=keys)

    @broker.job(retry=RetryPolicy(max_attempts=1))
    def work():
        runs.append(1)
        return wait_until(lambda: epoch_of(postgres_url) >= 3, interval=0.1)

    with broker:
        assert (work.enqueue().result(TIMEOUT_S), runs) == (True, [1])


def test_host_without_keys_keeps_the_lock_although_it_cannot_bind(
    postgres_url, taken_endpoint, monkeypatch, caplog
):
    monkeypatch.setattr(router, "_MAX_BINDS", 1)
    with Broker(postgres_url, endpoint=taken_endpoint):
        with Broker(on_another_machine(postgres_url)) as client:
            assert (client.backend.route, client.backend.epoch) == ("database", 1)
        done = embedq("doctor", "--db", postgres_url)
        assert "public_endpoint=" in caplog.text
        assert published_host.BIND_HINT in published_host.why_no_host(postgres_url).hint
    assert done.returncode == Exit.STORE
    assert "cannot listen on its TCP endpoint" in done.stderr


def test_explanation_for_a_missing_host_needs_one_connection(postgres_url, monkeypatch):
    connect = Mock(wraps=driver.connect)
    monkeypatch.setattr(driver, "connect", connect)
    assert "no process is hosting" in published_host.why_no_host(postgres_url).message
    assert [each.args[0].schema for each in connect.call_args_list].count(
        parse_url(postgres_url).schema
    ) == 1


def test_rotation_refuses_the_old_secret_and_keeps_running_jobs(
    postgres_url, stack, tmp_path, caplog
):
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    keys = make_keys(tmp_path / "keys")  # so that only the client's secret changes
    stack.enter_context(Broker(postgres_url, endpoint=endpoint, keys=keys))
    worker, runs = Broker(on_another_machine(postgres_url), role="client"), []

    @worker.job(retry=RetryPolicy(max_attempts=1))
    def work():
        runs.append(1)
        return wait_until(lambda: epoch_of(postgres_url) == 2, interval=0.1)

    stack.enter_context(worker)
    leaked = find_host(on_another_machine(postgres_url)).keys
    connected = stack.enter_context(
        closing(RemoteEngine(endpoint, keys=leaked, host_timeout=None))
    )
    connected.open(TIMEOUT_S)
    handle = work.enqueue()
    wait_until(lambda: runs)
    caplog.set_level("INFO", "embedq")
    rotate_secret(postgres_url)
    with pytest.raises(KeyRefused):
        connected.admin.queues()
    assert (handle.result(TIMEOUT_S), runs) == (True, [1])
    assert "not closed cleanly" not in caplog.text
    stops = [each for each in caplog.records if getattr(each, "event", "") == "store_failed"]
    assert [each.levelname for each in stops] == ["INFO"]
    assert "reconnected to the host" in caplog.text


def test_rotation_needs_the_current_format(postgres_url):
    with Broker(postgres_url):
        pass
    execute(postgres_url, "UPDATE host SET format=4")
    with pytest.raises(UnsupportedOption, match=r"0\.4\.0"):
        rotate_secret(postgres_url)


def test_file_has_no_secret_to_rotate(path):
    done = embedq("keys", "rotate", "--db", str(path))
    assert (done.returncode, "embedq keys new" in done.stderr) == (Exit.USAGE, True)
