"""Commands in real processes: pipes, signals, concurrent hosts and startup."""

import json
import select
import signal
import subprocess
import sys
import tomllib
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path

import pytest

from embedq.broker.host import open_engine
from embedq.storage.disk.lockfile import owner_of
from tests import processes
from tests.app.harness import ROOT, wait_until
from tests.cli.harness import EMBEDQ
from tests.platforms import LINUX, needs
from tests.processes import TIMEOUT_S, kill_after, line_of

pytestmark = pytest.mark.slow

HOST = """
import sys
from embedq.broker.host import open_engine
with open_engine(sys.argv[1]) as engine:
    queue = engine.queue("q")
    engine.put(queue, b"of the host")
    leases = engine.claim(engine.group(queue))
    print("ready", flush=True)
    sys.stdin.read()
    engine.release(leases)
"""


@pytest.fixture
def env(env, tmp_path):
    return {**env, "EMBEDQ_PATH": str(tmp_path / "q.db")}


@pytest.fixture
def run(env, tmp_path):
    def run(*args, **more):
        return processes.run(
            [*EMBEDQ, *args],
            env=env,
            cwd=tmp_path,
            capture_output=True,
            check=False,
            timeout=TIMEOUT_S,
            **more,
        )

    return run


@contextmanager
def started(env, *args, **more):
    process = subprocess.Popen(
        [*args], env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **more
    )
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


def owner(tmp_path):
    found = owner_of(tmp_path / "q.db")
    assert found is not None
    return found


def stored(tmp_path):
    with open_engine(tmp_path / "q.db", maintenance=False) as engine:
        leases = engine.claim(engine.group(engine.queue("q")), 10)
        return [(lease.message.body, lease.attempt) for lease in leases]


def test_console_script_entry_point_exists():
    scripts = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]
    module, _, name = scripts["embedq"].partition(":")
    assert callable(getattr(import_module(module), name))


def test_a_message_goes_through_pipes_unchanged(run):
    data = bytes(range(256)) * 300
    assert run("put", "q", "-", input=data).returncode == 0
    done = run("get", "q")
    assert (done.stdout, done.stderr, done.returncode) == (data, b"", 0)
    empty = run("get", "q", "--json")
    assert empty.returncode == 1
    assert json.loads(empty.stderr)["error"]["code"] == "empty"


@needs("arguments that are bytes")
def test_non_utf8_arguments_are_stored_unchanged(run):
    assert run("put", "q", b"\xff\xfe raw").returncode == 0
    assert run("get", "q").stdout == b"\xff\xfe raw"


def test_unencodable_output_is_escaped(run, env):
    env["PYTHONIOENCODING"] = "latin-1"
    assert run("put", "grün", "漢字").returncode == 0
    shown = run("peek", "grün")
    assert shown.returncode == 0
    assert b"\\u6f22\\u5b57" in shown.stdout


@pytest.mark.essential
def test_broken_pipe_exits_quietly_and_costs_no_attempt(run, env, tmp_path):
    lines = b"".join(b"%d %s\n" % (n, b"x" * 5000) for n in range(100))
    assert run("put", "q", "-", "--lines", input=lines).returncode == 0
    command = [*EMBEDQ, "get", "q", "--count", "100"]
    with started(env, *command, stderr=subprocess.PIPE) as process:
        with kill_after(process):
            assert process.stdout.read(10)
        process.stdout.close()
        assert process.wait(TIMEOUT_S) == 141
        assert process.stderr.read() == b""
        process.stdout = None
    assert [attempt for _, attempt in stored(tmp_path)] == [1] * 10


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="only on Linux")
def test_unwritable_output_exits_7_and_costs_no_attempt(run, env, tmp_path):
    run("put", "q", "x")
    with Path("/dev/full").open("wb") as full:
        done = processes.run(
            [*EMBEDQ, "get", "q"],
            env=env,
            stdout=full,
            stderr=subprocess.PIPE,
            check=False,
            timeout=TIMEOUT_S,
        )
    assert done.returncode == 7
    assert done.stderr.startswith(b"error: cannot write")
    assert done.stderr.count(b"\n") == 2
    assert stored(tmp_path) == [(b"x", 1)]


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)])
@needs("signals that interrupt a write")
def test_signal_releases_unprinted_messages(run, env, tmp_path, number, code):
    run("put", "q", "-", input=b"x" * 1_000_000)
    with started(env, *EMBEDQ, "get", "q", stderr=subprocess.PIPE) as process:
        # The body is larger than the pipe, so the command blocks in its write.
        assert select.select([process.stdout], [], [], TIMEOUT_S)[0]
        process.send_signal(number)
        assert process.wait(TIMEOUT_S) == code
        assert b"Traceback" not in process.stderr.read()
    assert owner(tmp_path).clean
    assert [attempt for _, attempt in stored(tmp_path)] == [1]


def test_lines_are_put_on_arrival_and_the_database_is_released_when_idle(env, tmp_path):
    with started(env, *EMBEDQ, "put", "q", "-", "--lines", "--json") as process:
        for number in (1, 2):
            process.stdin.write(b"line\n")
            process.stdin.flush()
            assert json.loads(line_of(process))["seq"] == number
            wait_until(lambda: not owner(tmp_path).alive)
        process.stdin.close()
        process.stdin = None
        assert process.wait(TIMEOUT_S) == 0


@pytest.mark.usefixtures("short_wait")
def test_commands_with_a_serverless_host_before_and_after_it_is_killed(embedq, env):
    with started(env, sys.executable, "-c", HOST, str(embedq.db)) as host:
        assert line_of(host) == b"ready\n"
        stats = embedq.json("stats")
        assert stats["host"]["pid"] == host.pid
        assert stats["queues"][0]["groups"][0]["leased"] == 1
        embedq.ok("doctor")
        assert embedq.json("backup", "copy.db")["messages"] == 1
        code, error = embedq.error("get", "q")
        assert (code, error["code"], error["details"]["pid"]) == (3, "store_in_use", host.pid)
        assert str(host.pid) in error["message"]
        assert host.poll() is None
    group = embedq.json("stats")["queues"][0]["groups"][0]
    assert (group["waiting"], group["leased"], group["interrupted"]) == (1, 0, 1)
    text = embedq.ok("doctor")
    # Only Linux has a boot id, which shows that the pid is from this boot.
    assert (f"(process {host.pid})" if LINUX else "may have rebooted") in text
    assert "1 delivery interrupted" in text
    assert embedq.ok("get", "q") == "of the host"


def test_concurrent_commands_wait_for_each_other(env, tmp_path):
    command = [*EMBEDQ, "put", "q", "x"]
    together = [
        subprocess.Popen(command, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
        for _ in range(5)
    ]
    try:
        refusals = [process.communicate(timeout=TIMEOUT_S)[1] for process in together]
        assert [process.returncode for process in together] == [0] * 5, refusals
    finally:
        for process in together:
            process.kill()
            process.wait()
    assert len(stored(tmp_path)) == 5


def test_help_imports_no_heavy_modules(env):
    code = (
        "import sys, runpy\n"
        "sys.argv = ['embedq', '--help']\n"
        "try: runpy.run_module('embedq', run_name='__main__')\n"
        "except SystemExit: pass\n"
        "heavy = {'sqlite3', 'asyncio', 'zmq', 'sqlite_utils', 'embedq.broker'}\n"
        "print(sorted(heavy & set(sys.modules)), file=sys.stderr)\n"
    )
    done = processes.run(
        [sys.executable, "-c", code],
        env=env,
        capture_output=True,
        text=True,
        check=True,
        timeout=TIMEOUT_S,
    )
    assert done.stderr.strip() == "[]"
