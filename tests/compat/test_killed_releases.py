"""The current code continues the work of a release whose processes were all killed."""

import pytest

from embedq import Broker
from tests.compat.stores import stores_since
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("release", "store"), stores_since("0.1.0"))
def test_leased_messages_are_delivered_again(released_process, release, location):
    with (
        released_process(release, location, "host") as host,
        released_process(release, location, "client") as client,
    ):
        host("jobs.put_many(['acked', 'held by the host', 'held by the client', 'waiting'])")
        host("jobs.get(20).ack(), (held := jobs.get(20)).body")
        client("(held := jobs.get(20)).body")
        host.kill()  # before it can notice the death of its client
    with Broker(location) as broker:
        jobs = broker.queue("jobs")
        received = [jobs.get(TIMEOUT_S, auto_ack=True) for _ in range(3)]
        assert {each.body: each.attempt for each in received} == {
            "held by the host": 2,
            "held by the client": 2,
            "waiting": 1,
        }
        wait_until(lambda: jobs.stats().stored == 0)
