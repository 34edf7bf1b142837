"""The TCP endpoint works in a process that may not open netlink sockets."""

import json
import platform
import sys

import pytest

from tests.checkout import ROOT
from tests.ipc.host.without_netlink import SOCKET_CALLS
from tests.platforms import needs
from tests.processes import run

pytestmark = [
    pytest.mark.slow,
    needs("seccomp"),
    pytest.mark.skipif(platform.machine() not in SOCKET_CALLS, reason="only on x86-64 and ARM64"),
]

PROGRAM = [sys.executable, "-m", "tests.ipc.host.without_netlink"]
#: The program listens on port 5000 itself.
ENDPOINTS = [
    "tcp://127.0.0.1:0",
    "tcp://127.0.0.1:5000",
    "tcp://127.0.0.1:5001",
    "tcp://127.1:0",
    "tcp://192.0.2.1:0",
    "tcp://0.0.0.0:0",
    "tcp://*:0",
    "tcp://*:5000",
    "tcp://*:5001",
    "tcp://lo:0",
    "tcp://eth0:0",
    "tcp://localhost:0",
    "tcp://name..that-is-too-long-for-an-interface:0",
    "tcp://[::1]:0",
    "tcp://[::]:0",
    "tcp://[::]:5000",
    "tcp://[::1%lo]:0",
    "tcp://[::1%1]:0",
    "tcp://[::1%eth0]:0",
    "tcp://[127.0.0.1]:0",
    "tcp://[::ffff:127.0.0.1]:0",
]


def output_of(command):
    ended = run(command, cwd=ROOT, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


def test_host_serves_tcp_clients_and_releases_its_port(location, tmp_path):
    output = output_of([*PROGRAM, "serve", location, tmp_path / "keys"])
    assert output.splitlines() == ["first host", "second host"]


@pytest.mark.system("unshare", "ip")
def test_every_address_has_the_same_outcome_as_with_netlink():
    isolated = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    if run([*isolated, "true"], capture_output=True).returncode != 0:
        pytest.skip("only on a machine that permits network namespaces")
    unrestricted, restricted = json.loads(output_of([*isolated, *PROGRAM, "compare", *ENDPOINTS]))
    assert restricted == unrestricted
    assert restricted["tcp://lo:0"] == ["tcp://127.0.0.1", True]
    assert restricted["tcp://127.0.0.1:5000"] == "EADDRINUSE"
