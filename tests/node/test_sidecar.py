"""Startup, lifetime and failure of the sidecar host process."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from queue import SimpleQueue

import msgspec
import pytest

from embedq import Broker, EmbedqError, InvalidOption, Limits, StoreFailed, StoreFull
from embedq.clock import SystemClock, VirtualClock
from embedq.node.settings import check_arguments, resolve
from embedq.node.sidecar import Sidecar, SidecarConfig, Wakeup
from embedq.node.sidecar_launcher import SidecarClient, make_config
from embedq.platform.processes import has_ended, watch_process
from embedq.platform.signals import HANGUP
from embedq.storage.disk.lockfile import owner_of
from tests import processes
from tests.app.harness import LONG, wait_until
from tests.platforms import needs
from tests.processes import line_of

ROOT = Path(__file__).parents[2]

# Prints the host's pid, then runs until it is signalled.
APPLICATION = """
import sys, threading
from embedq import Broker

broker = Broker(sys.argv[1], sidecar=True, grace="20s")
orders = broker.queue("orders", int)

@orders.consumer
def handle(number):
    print("handling", number, flush=True)
    pause.wait(0.5)
    done.append(number)

pause, done = threading.Event(), []
orders.put(1)
print(broker.backend.host_pid, flush=True)
broker.run()
print("done", done, flush=True)
"""


@pytest.fixture
def application(path: Path) -> Iterator[subprocess.Popen[str]]:
    """An application in its own process group, like a terminal's foreground job."""
    process = subprocess.Popen(
        [sys.executable, "-c", APPLICATION, str(path)],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        cwd=ROOT,
        start_new_session=True,
    )
    with process:
        yield process
        process.kill()


def host_of(broker: Broker) -> int:
    pid = broker.backend.host_pid
    assert isinstance(pid, int)
    return pid


def is_closed(path: Path) -> bool:
    """Whether the database has been closed cleanly."""
    owner = owner_of(path)
    return owner is not None and not owner.alive and owner.clean


@pytest.mark.system
@pytest.mark.skipif(shutil.which("ps") is None, reason="ps is not installed")
@pytest.mark.slow
def test_sidecar_shows_its_path_in_ps_and_exits_with_the_last_client(
    path: Path,
) -> None:
    broker = Broker(path, sidecar=True)
    broker.queue("orders").put("x")
    pid = host_of(broker)
    assert pid != os.getpid()
    command = processes.run(
        ["ps", "-ww", "-o", "args=", "-p", str(pid)], capture_output=True, text=True, check=True
    )
    assert f"-m embedq.node.sidecar {path}" in command.stdout
    broker.stop()
    assert is_closed(path)
    with Broker(path, role="host") as alone:  # the lock is already free
        assert alone.queue("orders").get(0).body == "x"


@pytest.mark.slow
def test_sidecar_ignores_signals_while_a_client_is_connected(path: Path) -> None:
    first, second, plain = (
        Broker(path, sidecar=True),
        Broker(path, sidecar=True),
        Broker(path),
    )
    first.queue("orders").put("x")
    pid = host_of(first)
    assert host_of(second) == host_of(plain) == pid
    for number in filter(None, (signal.SIGINT, signal.SIGTERM, HANGUP)):
        os.kill(pid, number)
    first.stop()
    assert second.queue("orders").get(60).body == "x"
    second.stop()
    assert not is_closed(path)
    assert plain.queue("orders").stats().stored == 1
    assert host_of(plain) == pid
    plain.stop()
    wait_until(lambda: is_closed(path))


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "pidfd_open"), reason="only on builds with pidfd_open")
def test_ctrl_c_drains_the_application_before_the_sidecar_exits(
    application: subprocess.Popen[str], path: Path
) -> None:
    host = int(line_of(application))
    watch = watch_process(host)
    assert line_of(application) == "handling 1\n"
    os.killpg(application.pid, signal.SIGINT)
    out, errors = application.communicate(timeout=60)
    assert (out, errors, application.returncode) == ("done [1]\n", "", 0)
    assert watch is not None
    wait_until(lambda: has_ended(watch))
    os.close(watch)
    with Broker(path) as broker:
        assert broker.queue("orders").stats().length == 0


@pytest.mark.slow
def test_sidecar_exits_cleanly_after_the_application_is_killed(
    application: subprocess.Popen[str], path: Path
) -> None:
    assert int(line_of(application)) != application.pid
    application.kill()
    application.wait()
    wait_until(lambda: is_closed(path), 30)


@pytest.mark.slow
def test_sidecar_exits_if_its_parent_never_connects(path: Path) -> None:
    starter = """
import os, sys
from embedq.node.sidecar_launcher import start_sidecar, make_config
from embedq.node.settings import resolve
from embedq import LIMITS
start_sidecar(make_config(resolve({"path": sys.argv[1]}), LIMITS))
os._exit(0)
"""
    processes.run([sys.executable, "-c", starter, str(path)], check=True, cwd=ROOT)
    wait_until(lambda: is_closed(path), 30)


@pytest.mark.slow
def test_existing_host_is_used_instead_of_a_sidecar(
    path: Path,
) -> None:
    with Broker(path) as plain, Broker(path, sidecar=True) as other:
        other.queue("orders").put("x")
        assert host_of(other) == os.getpid()
        assert plain.queue("orders").get(60).body == "x"


@pytest.mark.parametrize("file_kind", ["foreign", "folder", "open to others"])
@pytest.mark.slow
def test_open_errors_are_the_same_with_and_without_a_sidecar(path: Path, file_kind: str) -> None:
    if file_kind == "folder":
        path.mkdir()
    else:
        path.write_bytes(b"not a database, and longer than the header of one" * 100)
        path.chmod(0o666 if file_kind == "open to others" else 0o600)
    errors = []
    for sidecar in (False, True):
        with pytest.raises(EmbedqError) as caught:
            Broker(path, sidecar=sidecar).queue("orders").put("x")
        errors.append((type(caught.value), str(caught.value), caught.value.retryable))
    assert errors[0] == errors[1]


@pytest.mark.slow
@needs("executable scripts")
def test_sidecar_launch_failure_raises_store_failed(
    path: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken = tmp_path / "python"
    monkeypatch.setattr("embedq.node.sidecar_launcher.python_executable", lambda: str(broken))
    with pytest.raises(StoreFailed, match="No such file"):
        Broker(path, sidecar=True).queue("orders").put("x")
    broken.write_text("#!/bin/sh\nexit 3\n")
    broken.chmod(0o700)
    with pytest.raises(StoreFailed, match="exit code 3"):
        Broker(path, sidecar=True).queue("orders").put("x")


@pytest.mark.slow
def test_sidecar_uses_the_limits_of_its_parent(path: Path) -> None:
    limits = Limits(disk_watermark_bytes=1 << 60)
    with (
        Broker(path, sidecar=True, limits=limits) as broker,
        pytest.raises(StoreFull),
    ):
        broker.queue("orders").put("x")


@pytest.mark.slow
def test_config_round_trips_and_is_applied(
    path: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    given = check_arguments({"path": "q.db", "durability": "normal", "redact": ["secret"]})
    orders = make_config(resolve(given).with_absolute_paths(), Limits(body_bytes=9))
    assert msgspec.json.decode(msgspec.json.encode(orders), type=SidecarConfig) == orders
    assert orders.path == str(path)
    wakeups: SimpleQueue[Wakeup] = SimpleQueue()
    wakeups.put("sigterm")
    sidecar = Sidecar(orders, wakeups)
    engine = sidecar._engine
    synchronous = engine.store.connection.execute("PRAGMA synchronous")
    assert (engine.limits.body_bytes, synchronous.fetchone()[0]) == (9, 1)  # normal; full is 2
    assert engine.redact is not None
    assert engine.redact("a secret") == "a [hidden]"
    assert sidecar.serve() == 0
    assert is_closed(path)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"role": "client"}, "role='client'"),
        ({"role": "host"}, "role='host'"),
        ({"path": ":memory:"}, ":memory:"),
        ({"redact": str}, "redact"),
        ({"clock": VirtualClock()}, "clock"),
    ],
)
def test_settings_incompatible_with_a_sidecar_are_refused(
    path: Path, given: dict[str, object], expected: str
) -> None:
    broker = Broker(**{"path": path, "sidecar": True, **given})
    with pytest.raises(InvalidOption, match=expected):
        broker.queue("orders").put("x")
    assert not path.exists()


@pytest.mark.slow
def test_explicit_system_clock_is_accepted(path: Path) -> None:
    with Broker(path, sidecar=True, clock=SystemClock()) as broker:
        assert isinstance(broker.holder.node, SidecarClient)


@pytest.mark.slow
@needs("deletion of open files")
def test_run_raises_when_the_sidecar_store_fails(path: Path) -> None:
    broker = Broker(path, sidecar=True)
    orders = broker.queue("orders")

    @orders.consumer
    def handle(_order: object) -> None:
        """Do nothing."""

    def move_database() -> None:
        wait_until(lambda: broker.running)
        orders.put("x")
        path.rename(path.with_name("moved"))

    breaker = threading.Thread(target=move_database)
    breaker.start()
    with pytest.raises(StoreFailed, match=r"q\.db"):
        broker.run()
    breaker.join()
    assert not broker.running


@pytest.mark.slow
def test_simultaneous_starts_launch_one_sidecar(tmp_path: Path) -> None:
    program = """
import sys
from embedq import Broker
for line in sys.stdin:
    with Broker(line.strip(), sidecar=True) as broker:
        broker.queue("orders").put("x")
        print(broker.backend.host_pid, flush=True)
        sys.stdin.readline()
    print("left", flush=True)
"""
    clients = [
        subprocess.Popen(
            [sys.executable, "-c", program],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            bufsize=1,
            cwd=ROOT,
        )
        for _ in range(2)
    ]
    try:
        for number in range(10 if LONG else 2):
            path = tmp_path / f"{number}.db"
            send_line(clients, str(path))
            hosts = {read_line(process) for process in clients}
            assert len(hosts) == 1
            send_line(clients, "go on")
            assert {read_line(process) for process in clients} == {"left"}
            assert is_closed(path)
            with Broker(path) as broker:
                assert broker.queue("orders").stats().stored == 2
            shutil.rmtree(path.with_name(f"{path.name}.ipc"), ignore_errors=True)
    finally:
        for process in clients:
            process.kill()
            with process:
                pass


def send_line(clients: list[subprocess.Popen[str]], line: str) -> None:
    for process in clients:
        assert process.stdin is not None
        process.stdin.write(f"{line}\n")
        process.stdin.flush()


def read_line(process: subprocess.Popen[str]) -> str:
    return line_of(process).strip()
