"""A batch omits the messages that were removed or have expired while it waited to fill."""

import pytest

from embedq import Broker
from tests.polling import wait_until


@pytest.fixture(params=["host", pytest.param("client", marks=pytest.mark.slow)])
def brokers(request, path, monkeypatch):
    """The host, and the broker that runs the consumer."""
    monkeypatch.setattr("embedq.ipc.host.session_manager._LEASE_CHECK_S", 60.0)
    with Broker(path) as host:
        if request.param == "host":
            yield host, host
        else:
            with Broker(path, role="client") as client:
                yield host, client


def linger(brokers, kind, **options):
    """Return the host's queue and the handled batches, while "old" waits in a batch."""
    (host, worker), batches = brokers, []

    def thread(rows: list[str]):
        batches.append(rows)

    async def task(rows: list[str]):
        batches.append(rows)

    queue = host.queue("rows", str)
    worker.queue("rows", str).consumer(batch=2, linger="1m")(thread if kind == "thread" else task)
    queue.put("old", **options)
    wait_until(lambda: any(group.leases and group.waiters for group in host.backend.groups()))
    return queue, batches


@pytest.mark.parametrize("kind", ["thread", "task"])
def test_purged_message_is_not_handled(brokers, kind):
    queue, batches = linger(brokers, kind)
    assert queue.purge() == 1
    queue.put("new")
    assert wait_until(lambda: batches) == [["new"]]


def test_expired_message_is_dead_lettered_without_an_attempt(brokers, monkeypatch):
    queue, batches = linger(brokers, "thread", ttl="1h", max_attempts=1)
    for backend in {each.backend for each in brokers}:
        monkeypatch.setattr(backend, "now_ms", lambda now=backend.now_ms: now() + 7_200_000)
    queue.put("new")
    assert wait_until(lambda: batches) == [["new"]]
    (letter,) = wait_until(queue.dead.list)
    assert letter.reason == "expired"
