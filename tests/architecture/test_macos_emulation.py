"""`-p tests.macos` affects the test process and its subprocesses."""

import json
import sys

import pytest

from tests import processes

PROBE = """
import asyncio, fcntl, json, os, resource, select, socket, tempfile
from pathlib import Path
from embedq.platform import endpoint, files, name, processes

def is_refused(family, address):
    with socket.socket(family) as sock:
        try:
            sock.bind(address)
        except OSError:
            return True
    return False

with tempfile.TemporaryDirectory() as folder:
    paths = [f"{folder}/".ljust(length, "s") for length in (103, 104)]
    refused_paths = [is_refused(socket.AF_UNIX, each) for each in paths]
loop = asyncio.new_event_loop()
observed = {
    "platform": name(),
    "/proc": [Path("/proc/self").exists(), files.boot_id()],
    "pidfd": processes.watch_process(os.getpid()),
    "epoll": [hasattr(select, "epoll"), type(loop._selector).__name__],
    "os": [each for each in ("posix_fallocate", "sched_getaffinity", "waitid") if each in dir(os)],
    "F_FULLFSYNC": hasattr(fcntl, "F_FULLFSYNC"),
    "descriptors": resource.getrlimit(resource.RLIMIT_NOFILE)[0],
    "temporary path": len(tempfile.gettempdir()),
    "socket paths": [endpoint.MAX_SOCKET_PATH, *refused_paths],
    "127.0.0.2": is_refused(socket.AF_INET, ("127.0.0.2", 0)),
}
loop.close()
"""
EXPECTED = {
    "platform": "darwin",
    "/proc": [False, None],
    "pidfd": None,
    "epoll": [False, "PollSelector"],
    "os": [],
    "F_FULLFSYNC": True,
    "descriptors": 256,
    "temporary path": 48,
    "socket paths": [103, False, True],
    "127.0.0.2": True,
}


def test_the_emulation_is_in_effect(pytestconfig):
    if not pytestconfig.pluginmanager.has_plugin("tests.macos"):
        pytest.skip("only on the emulation of macOS, which `-p tests.macos` starts")
    namespace = {}
    exec(PROBE, namespace)
    assert namespace["observed"] == EXPECTED
    command = [sys.executable, "-c", f"{PROBE}print(json.dumps(observed))"]
    assert json.loads(processes.run(command, capture_output=True, check=True).stdout) == EXPECTED
