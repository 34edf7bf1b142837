"""The queue and message pages of a suspended job."""

from embedq import wait_for
from tests.polling import wait_until


def test_message_of_a_suspended_job_has_no_due_time(broker, client):
    handle = broker.job(lambda: wait_for("ok"), name="job").enqueue()
    wait_until(lambda: handle.status().state == "suspended")
    assert "suspended" in client.page("/message", id=handle.id).lower()
    assert "suspended" in client.page("/queue", name="job").lower()
    assert handle.id not in client.page("/queue", name="job", tab="retrying")
