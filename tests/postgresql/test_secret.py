"""The client secret of a PostgreSQL store, and the encryption that uses it."""

import sys
from contextlib import ExitStack

import pytest

from embedq import Broker
from embedq.storage.postgres import election
from embedq.storage.postgres.client_secret import rotate_secret
from tests.app.harness import spawn
from tests.app.postgres_cluster import on_another_machine
from tests.postgres import Server, find_programs
from tests.processes import line_of, run

pytestmark = pytest.mark.slow

PROCESS = """
import sys
if sys.argv[3] == "False":
    sys.modules["cryptography"] = None
import embedq
with embedq.Broker(sys.argv[1], role=sys.argv[2], endpoint="off") as broker:
    broker.queue("q").put(bytes(20_000))
    print(len(broker.queue("q").peek()), flush=True)
    sys.stdin.read()
"""


@pytest.mark.usefixtures("postgres")
def test_server_never_receives_the_secret():
    with Server(find_programs(), ["log_statement=all"]) as server:
        url, secrets = server.new_schema(), set()
        for _ in range(2):
            with Broker(url, endpoint="off"), Broker(on_another_machine(url)) as client:
                client.queue("q").put(1)
                secrets.add(election.find_host(url).client_secret)
            rotate_secret(url)
        log = (server.folder / "log").read_text()
    assert "UPDATE host SET socket" in log
    assert [len(each) for each in secrets] == [32, 32]
    assert not [each for each in secrets if each.hex() in log]


@pytest.mark.parametrize(
    ("host_has_package", "client_has_package"), [(True, False), (True, True), (False, True)]
)
def test_doctor_reports_the_legacy_cipher(postgres_url, host_has_package, client_has_package):
    with ExitStack() as stack:
        assert line_of(spawn(stack, PROCESS, postgres_url, "host", host_has_package)) == "1\n"
        url = on_another_machine(postgres_url)
        client = spawn(stack, PROCESS, url, "client", client_has_package)
        assert line_of(client) == "2\n"
        command = [sys.executable, "-m", "embedq", "doctor", "--db", postgres_url]
        report = " ".join(run(command, capture_output=True, text=True).stdout.split())
    is_legacy = not (host_has_package and client_has_package)
    assert "host reachable" in report
    assert ("not AES-SIV" in report) == is_legacy
    assert (f"client-{client.pid}" in report) == is_legacy
