"""Which calls have the timeout of `using`. `test_interruptible` tests its enforcement."""

import sqlite3
from contextlib import closing

import pytest

import embedq
from embedq import Broker, InvalidOption, RetryPolicy, current_job
from embedq.jobs.workflows.call_digest import digest_calls


def effective_timeout():
    return current_job().waits.delivery.invocation().route.timeout


@pytest.fixture
def broker(embedq_sandbox, path):
    return Broker(path)


@pytest.fixture
def job(broker):
    return broker.job(effective_timeout, name="job", timeout=60)


def test_chained_options(job):
    short = job.using(headers={"a": "1"}).using(timeout="5s").using(headers={"timeout": "1"})
    jobs = [short, short.using(timeout=90), short.using(timeout=None), job]
    jobs.append(job.using(headers={"timeout": "1", "call_timeout": "1"}))
    assert [each.enqueue().result() for each in jobs] == [5, 90, None, 60, 60]


def test_parameter_named_timeout(broker):
    job = broker.job(lambda timeout: [timeout, effective_timeout()], name="job")
    assert job.enqueue(timeout=1).result() == [1, None]
    assert job.using(timeout=2).enqueue(timeout=1).result() == [1, 2]


def test_gather_and_enqueued_jobs(broker, job):
    calls = [job.call(), job.using(timeout=5).call()]
    parent = broker.job(lambda: [*embedq.gather("all", calls), effective_timeout()], name="parent")
    assert parent.using(timeout=7).enqueue().result() == [60, 5, 7]
    assert digest_calls([calls[0].body]) == digest_calls([calls[1].body])
    sender = broker.job(lambda: job.enqueue().id, name="sender")
    assert broker.get_job(sender.using(timeout=7).enqueue().result()).result() == 60


@pytest.mark.usefixtures("sandbox_storage")
def test_retry_redrive_and_failure_handler(broker, embedq_sandbox):
    seen = []

    @broker.job(retry=RetryPolicy(2))
    def fail(number):
        seen.append(effective_timeout())
        raise OSError

    fail.on_failure(broker.job(lambda job: seen.append((job.args, effective_timeout())), name="h"))
    handle = fail.using(timeout=5).enqueue(1)
    embedq_sandbox.advance("1m")
    broker.jobs.redrive([handle.id])
    embedq_sandbox.advance("1m")
    assert seen == [5, 5, ([1], None)] * 2


def test_continuation_keeps_the_timeout(broker):
    @broker.job
    def count(remaining):
        if remaining:
            embedq.continue_as(count.call(remaining - 1))
        return effective_timeout()

    assert count.using(timeout=5).enqueue(2).result() == 5


@pytest.mark.usefixtures("sandbox_storage")
def test_debounced_call_has_the_newest_timeout(job):
    debounced = job.using(unique_key="key", debounce="1s")
    for newest, expected in [(debounced.using(timeout=7), 7), (debounced, 60)]:
        handle = debounced.using(timeout=5).enqueue()
        newest.enqueue()
        assert handle.result() == expected


def test_schedule(broker, job, embedq_sandbox):
    broker.schedule(every="1h")(job.using(timeout=5))
    assert broker.get_job(embedq_sandbox.advance("1h")[0].id).result() == 5


def test_outbox(broker, job, tmp_path):
    broker.outbox(lambda: sqlite3.connect(tmp_path / "shop.db")).create_table()
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db, db:
        handle = job.using(timeout=5, transaction=db).enqueue()
    assert handle.result() == 5


def test_malformed_stored_timeout_is_ignored(broker, job):
    assert job.enqueue().result() == 60
    for value in [b"0", b"-1", b'"5"', b"true", b"[]", b"{}", b"1e999", b"9" * 400]:
        receipt = broker.queue("job").put(b'{"job": "job", "call_timeout": %b}' % value)
        assert broker.get_job(receipt.id).result() == 60


def test_invalid_use(job):
    for value in [0, -1, "soon", float("nan")]:
        with pytest.raises(InvalidOption, match="timeout"):
            job.using(timeout=value)
    with pytest.raises(InvalidOption, match="got one with timeout"):
        job.on_failure(job.using(timeout=None))
    with pytest.raises(InvalidOption, match=r"job\.using\(timeout=60\)"):
        job.using(time_limit=5)
