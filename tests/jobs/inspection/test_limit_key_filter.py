"""Finding jobs by their limit key."""

import pytest

import embedq.web
from embedq import Broker, RetryPolicy
from embedq.testing import Sandbox
from tests.cli.conftest import Command
from tests.processes import TIMEOUT_S
from tests.web.harness import TOKEN, Client


def declare(broker):
    @broker.job(
        name="invert",
        retry=RetryPolicy(1),
        concurrency_per_key=1,
        limit_key=lambda tenant, number: tenant,
    )
    def invert(tenant: str, number: int) -> float:
        return 1 / number

    return invert


@pytest.mark.parametrize("is_computed", [False, True])
def test_filter_finds_the_whole_key_in_every_state(sandbox_storage, path, is_computed):
    broker = Broker(path)
    invert = declare(broker)
    job = broker.jobs.named("invert", invert.queue) if is_computed else invert

    def states(key):
        return [each.state for each in broker.jobs.list(limit_key=key)]

    with Sandbox() as box:
        failed = job.enqueue("acme", 0)
        for tenant in ("acme", "acme2", "äcme"):
            job.enqueue(tenant, 1)
        box.run_until_idle()
        assert states("acme") == ["succeeded", "failed"]
        assert (states("äcme"), states("acm")) == (["succeeded"], [])
        assert failed.redrive()
        assert states("acme") == ["queued", "succeeded"]
        assert broker.jobs.counts(limit_key="acme")["succeeded"] == 1
        assert len(broker.jobs.search("invert", limit_key="acme2", timeout=None).jobs) == 1
        job.enqueue("7", 1)
        box.run_until_idle()
        assert states(7) == ["succeeded"]  # like the result of a `limit_key` function


@pytest.mark.slow
def test_command_and_dashboard(path):
    broker = Broker(path, durability="normal")
    invert = declare(broker)
    with broker:
        own = invert.enqueue("acme", 1)
        invert.enqueue("other", 1)
        broker.join(TIMEOUT_S)
        page = Client(embedq.web.app(broker, token=TOKEN)).page("/jobs?limit_key=acme")
    assert (page.count("<tr data-id="), own.id in page) == (1, True)
    listed = Command(path).json("jobs", "list", "--limit-key", "acme")["jobs"]
    assert [each["id"] for each in listed] == [own.id]
