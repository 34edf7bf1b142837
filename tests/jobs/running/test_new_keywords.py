"""A worker that is older than its producer retries a call with a new keyword argument."""

import pytest

import embedq
from embedq import Broker, JobFailed, RetryPolicy
from tests.jobs.deploy import declare_in_worker
from tests.polling import wait_until


def old(to: str):
    return to


async def old_async(to: str):
    return to


def old_variadic(to: str, *urgent: str):
    return to, urgent


def old_positional(to: str, urgent: int = 0, /):
    return to, urgent


def new(to: str, *, urgent: bool = False):
    return to, urgent


def deploy(function, **options):
    broker = Broker("app.db")
    broker.job(function, name="send", **options)
    return broker


def enqueue(broker, **kwargs):
    return broker.jobs.named("send", queue="send").enqueue("ann", **kwargs)


@pytest.mark.parametrize("function", [old, old_async, old_variadic, old_positional])
@pytest.mark.parametrize("options", [{}, {"at_most_once": True}])
def test_call_runs_after_the_deploy(embedq_sandbox, function, options):
    broker = deploy(function, **options)
    handle = enqueue(broker, urgent=True)
    embedq_sandbox.advance(59)
    status = handle.status()
    assert (status.state, status.attempts) == ("retrying", 1)
    assert status.error.type.endswith("UnknownJob")
    assert "no parameter 'urgent'" in status.error.message
    broker.stop()
    assert deploy(new, **options).get_job(handle.id).result() == ("ann", True)


def test_call_is_dead_lettered_after_its_attempts(embedq_sandbox):
    handle = enqueue(deploy(old, retry=RetryPolicy(max_attempts=3)), urgent=True)
    with pytest.raises(JobFailed, match="no parameter 'urgent'"):
        handle.result()
    assert handle.status().attempts == 3


@pytest.mark.parametrize("name", ["send", "unknown"])
def test_attempt_limit_applies_as_it_does_to_an_unknown_name(embedq_sandbox, name):
    broker = deploy(old, retry=RetryPolicy(max_attempts=1))
    handle = broker.jobs.named(name, queue="send").enqueue("ann", urgent=True)
    embedq_sandbox.run_until_idle()
    status = handle.status()
    assert (status.state, status.attempts) == ("failed", 1)
    assert status.error.type.endswith("UnknownJob")


def test_known_keyword_that_does_not_fit_is_dead_lettered_at_once(embedq_sandbox):
    handle = enqueue(deploy(old), to="bob")
    with pytest.raises(JobFailed, match="multiple values"):
        handle.result()
    assert handle.status().attempts == 1


def test_workflow_that_resumes_on_an_old_worker_continues_on_a_new_one(embedq_sandbox):
    charges = []

    def workflow(to: str, *, urgent: bool = False):
        embedq.step("charge", charges.append, to)
        return embedq.wait_for("approval"), urgent

    broker = deploy(workflow)
    job_id = enqueue(broker, urgent=True).id
    embedq_sandbox.run_until_idle()
    broker.stop()
    broker = deploy(old)
    broker.get_job(job_id).signal("approval", 7)
    embedq_sandbox.run_until_idle()
    assert broker.get_job(job_id).status().state == "retrying"
    broker.stop()
    assert (deploy(workflow).get_job(job_id).result(), charges) == ((7, True), ["ann"])


def declare_old(broker, pool):
    return broker.job(old, name="send", pool=pool)


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["process", "thread"])
def test_call_is_retried_on_each_pool(deploy_pool, pool):
    broker, _ = deploy_pool(declare_old, pool)
    handle = enqueue(broker, urgent=True)
    broker.start()
    wait_until(lambda: handle.status().state == "retrying")
    assert handle.status().error.type.endswith("UnknownJob")


declare_in_worker()
