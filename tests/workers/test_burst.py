"""A burst ends with an error if its remaining messages need a process pool that cannot start."""

import threading

import pytest

from embedq import Broker
from embedq.cli.exits import Exit, exit_code
from embedq.errors import QueueError
from embedq.workers.pools.worker_handle import WorkerHandle
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


def classify(_number: int) -> None:
    """Never runs."""


@pytest.fixture
def app(tmp_path, monkeypatch):
    """A broker whose pool cannot start, and whose other consumer finishes only after that."""

    def spawn(*_):
        raise OSError("no GPU")

    def wait_for_failed_starts(count):
        seen = len(refusals)
        wait_until(lambda: len(refusals) >= seen + count)

    broker, refusals = Broker(tmp_path / "q.db", durability="normal"), []
    monkeypatch.setattr(WorkerHandle, "start", spawn)
    monkeypatch.setattr("embedq.workers.pools.process_pool._RESTART_BACKOFF_S", (0.001, 0.005))
    monkeypatch.setattr("embedq.app.running.burst._POLL_S", 0.005)
    broker.on("worker_refused", refusals.append)
    broker.queue("images").consumer(pool="process", concurrency=2)(classify)

    @broker.queue("mail").consumer(concurrency=1)
    def send(number: int) -> None:
        wait_for_failed_starts(20 if number == 0 else 0)

    broker.queue("mail").put_many([0, 1])
    timer = threading.Timer(TIMEOUT_S, broker.stop)
    timer.start()
    yield broker
    timer.cancel()
    timer.join()
    broker.stop()


@pytest.mark.slow
def test_burst_finishes_the_other_queues_and_raises_the_error_of_the_pool(app, caplog):
    app.queue("images").put(1)
    with pytest.raises(QueueError, match=r"cannot start: .*OSError: no GPU") as caught:
        app.run(burst=True)
    assert exit_code(caught.value) is Exit.STORE
    assert "stopped with 1 message still queued; its worker processes" in caplog.text
    assert "--burst" not in caplog.text
    with Broker(app.settings.path) as reader:
        assert [reader.queue(name).stats().length for name in ("images", "mail")] == [1, 0]


def test_burst_succeeds_if_the_pool_has_no_messages(app):
    assert app.run(burst=True).is_clean
