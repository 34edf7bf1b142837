"""Workflows beside a process of release 0.2.0."""

import pytest

from embedq import Broker, JobFailed, RetryPolicy, UnsupportedOption, gather, sleep, wait_for
from tests.jobs.test_released_processes import released  # noqa: F401
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow

READER = """
assert broker.get_job({0!r}).status().state == "delayed"
assert [each.state for each in broker.jobs.list()] == ["delayed"]
assert broker.queue("parents").stats().group("default").delayed == 1
"""


def test_released_client_reads_a_suspended_job(released, path):  # noqa: F811
    with Broker(path) as broker:
        handle = broker.job(lambda: wait_for("ok"), name="parent", queue="parents").enqueue()
        wait_until(lambda: handle.status().state == "suspended")
        with released(READER.format(handle.id)):
            (status,) = broker.backend.admin.delivery_status(
                "parents", [broker.backend.ids.decode(handle.id)]
            )
            assert (status.state, status.attempts, status.retry_at_ms) == ("waiting", 0, None)


def test_released_worker_runs_the_children(released, path):  # noqa: F811
    broker = Broker(path)
    send = broker.job(lambda tenant: None, name="send", queue="q")
    parent = broker.job(lambda: gather("all", map(send.call, range(50))), name="parent")
    broker.consumers.keep(["parent"])
    with broker, released("broker.start()"):
        assert parent.enqueue().result(TIMEOUT_S) == list(range(50))


def test_released_host_refuses_waits_and_signals(released, path):  # noqa: F811
    with released("broker.queue('q').stats()"), Broker(path) as broker:
        job = broker.job(lambda: sleep("s", 1), name="job", retry=RetryPolicy(max_attempts=1))
        handle = job.enqueue()
        with pytest.raises(JobFailed, match="UnsupportedOption"):
            handle.result(TIMEOUT_S)
        with pytest.raises(UnsupportedOption):
            handle.signal("ok")
