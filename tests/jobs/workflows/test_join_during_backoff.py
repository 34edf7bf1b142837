"""`join` and a burst wait for the retry of a step, as they do for the retry of a job."""

import pytest

from embedq import Broker, RetryPolicy, sleep, step
from tests.jobs.backoffs import DAILY
from tests.jobs.workflows.conftest import Service
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


def declare_upload(broker, policy):
    service = Service(failures=1)
    return broker.job(lambda: step.using(retry=policy)("send", service), name="upload")


@pytest.mark.parametrize("action", ["run_now", "cancel", "pause"])
def test_join_waits_for_the_backoffs_in_its_queues(location, action):
    broker = Broker(location, durability="normal")
    upload = declare_upload(broker, DAILY)
    sleeper = broker.job(lambda: sleep("pause", "1h"), name="sleeper")
    with broker:
        handle = upload.enqueue()
        sleeper.enqueue()
        wait_until(lambda: handle.status().state == "suspended")
        broker.queue("sleeper").join(TIMEOUT_S)
        with pytest.raises(TimeoutError, match="queue 'upload' still has 1 waiting"):
            broker.join(0)
        getattr(broker.queue("upload") if action == "pause" else handle, action)()
        broker.join(TIMEOUT_S)
        assert handle.status().finished == (action != "pause")


def test_burst_in_a_client_finishes_the_retry_of_a_step(path):
    with Broker(path, durability="normal") as host:
        client = Broker(path)
        job_id = declare_upload(client, RetryPolicy(2, base="100ms", jitter="none")).enqueue().id
        client.run(burst=True)
        assert host.get_job(job_id).status().state == "succeeded"
