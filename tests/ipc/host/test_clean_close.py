"""A client that closes before it has reconnected is not reported as lost or dead."""

from contextlib import closing

import pytest

from embedq.storage.read.open_deliveries import resumable_sessions
from tests.ipc.hosts import Client, Hosts
from tests.polling import wait_until


@pytest.mark.parametrize("failover", [False, True])
@pytest.mark.parametrize("exits", [False, True])
@pytest.mark.parametrize("is_clean", [False, True])
def test_only_a_client_that_did_not_close_is_reported(path, failover, exits, is_clean):
    with closing(Hosts(path)) as hosts:
        hosts.open()
        client = Client(hosts)
        if failover:
            hosts.open()
        events = []
        for name in ("worker_died", "client_lost"):
            hosts.engine.events.on(name, events.append)
        manager = hosts.server._sessions
        (session,) = wait_until(lambda: list(manager.by_token.values()))
        client.table.close(remove=is_clean)
        if exits:
            manager._loop.call_soon_threadsafe(manager._on_client_exit, session)
        else:
            manager._loop.call_soon_threadsafe(manager._on_grace_expired, session, 1.0)
        if is_clean:
            wait_until(lambda: not hosts.engine.reader.read(resumable_sessions, [session.id]))
            hosts.engine.events.flush()
            assert events == []
        else:
            wait_until(lambda: events)
