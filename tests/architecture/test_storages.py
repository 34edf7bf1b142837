"""The databases of the `storage` fixture."""

from unittest.mock import Mock

from embedq import Broker
from embedq.storage import vacancy


def test_reused_schema_is_empty_and_does_not_delay_its_host(postgres_storage, monkeypatch):
    wait = Mock(return_value=True)
    monkeypatch.setattr(vacancy, "stays_vacant", wait)
    for _ in range(2):
        with postgres_storage.database() as url, Broker(url) as broker:
            queue = broker.queue("q")
            queue.put(1)
            assert queue.stats().length == 1
    wait.assert_not_called()
