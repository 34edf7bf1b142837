"""The client secret of a PostgreSQL store, and the encryption that uses it."""

import pytest

from embedq import Broker
from embedq.storage.postgres import election
from embedq.storage.postgres.client_secret import rotate_secret
from tests.app.postgres_cluster import on_another_machine
from tests.postgres import Server, find_programs

pytestmark = pytest.mark.slow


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
