"""The events for clients that ended before the current host started."""

import pytest

from embedq.ipc.host.progress_recovery import recover_progress
from tests.ipc.hosts import Client, Hosts, put
from tests.polling import wait_until


@pytest.fixture
def hosts(tmp_path):
    created = Hosts(tmp_path / "q.db")
    created.open()
    yield created
    created.close()


@pytest.mark.parametrize("name", ["worker_died", "client_lost"])
def test_event_counts_deliveries_that_are_not_loaded_yet(hosts, name):
    seqs = put(hosts, 3)
    client = Client(hosts)
    client.claim(3, started=1)
    hosts.open(serve=False, grace_s=0.01)
    if name == "worker_died":
        client.table.close(remove=False)
        recover_progress(hosts.engine)
    events = []
    hosts.engine.events.on(name, events.append)
    hosts.server.start()
    (event,) = wait_until(lambda: events)
    assert (event.fields["started"], event.fields["released"]) == (1, 2)
    if name == "worker_died":
        assert event.fields["messages"] == [hosts.engine.ids.encode(seqs[0])]
        assert "process 0" not in event.fields["cause"]
        assert "process 0" not in event.text
        assert "died" not in event.text  # the exit status is unknown
