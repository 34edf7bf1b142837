"""Limits, unique keys and schedules beside a process of release 0.2.0."""

import os

import pytest

from embedq import Broker, RetryPolicy, UnsupportedOption
from tests import processes
from tests.polling import wait_until

pytestmark = pytest.mark.slow


def declare(broker):
    broker.job(lambda: None, name="tidy", queue="q")
    limits = {"rate_per_key": "1/h", "limit_key": str}
    return broker.job(lambda tenant: tenant, name="send", queue="q", **limits)


def test_limit_applies_to_the_calls_of_a_released_producer(released_process, path):
    with Broker(path) as broker:
        declare(broker)
        with released_process("[send.enqueue(tenant) for tenant in 'aaab']"):
            wait_until(lambda: broker.jobs.list()[0].finished)
        states = [job.state for job in broker.jobs.list()]
        assert states == ["succeeded", "queued", "queued", "succeeded"]


def test_released_process_does_not_restore_a_removed_schedule(released_process, path):
    declarations = "for name in 'ab': broker.schedule(every=0.1, name=name, args=[name])(send)"
    with Broker(path) as broker, released_process(f"{declarations}\nbroker.start()"):
        wait_until(lambda: len(broker.jobs.schedules()) == 2)
        broker.jobs.remove_schedule("a")
        count = len(broker.jobs.list(limit=1000))
        wait_until(lambda: len(broker.jobs.list(limit=1000)) >= count + 3)
        assert {job.args[0] for job in broker.jobs.list(limit=3)} == {"b"}
        assert [each.name for each in broker.jobs.schedules()] == ["b"]


def test_released_host_refuses_only_the_features_that_it_lacks(released_process, path):
    with released_process("broker.queue('q').stats()"), Broker(path) as broker:
        job = declare(broker)
        with pytest.raises(UnsupportedOption):
            broker.jobs.set_schedule("s", job, "@daily", args=["a"])
        with pytest.raises(UnsupportedOption):
            job.using(unique_key="a", unique_until="start").enqueue("a")
        assert job.using(unique_key="a").enqueue("a").result(processes.TIMEOUT_S) == "a"
        for _ in range(2):
            broker.schedule("@daily", name="s", args=["a"])(job)
            assert broker.jobs.get_schedule("s").args == ["a"]
            broker.jobs.remove_schedule("s")
        assert broker.queue("q").dead.redrive(strict=True) == []


def test_worker_applies_a_lower_attempt_limit_beside_a_released_host(released_process, path):
    broker = Broker(path)
    broker.job(lambda: None, name="tidy", queue="q")
    broker.job(lambda: 1 / 0, name="divide", queue="q", retry=RetryPolicy(max_attempts=1))
    code = "broker = Broker('q.db'); broker.queue('q').put({'job': 'divide'}); broker.start()"
    with released_process(code), broker:
        assert broker.backend.host_pid != os.getpid()
        wait_until(lambda: broker.jobs.list(state="failed"))
        assert broker.jobs.list()[0].attempts == 1


def test_search_on_a_released_host_names_the_search_as_unsupported(released_process, path):
    with released_process("send.enqueue('a')"), Broker(path) as broker:
        for method in (broker.jobs.list, broker.jobs.counts):
            with pytest.raises(UnsupportedOption, match="searching"):
                method(search="a")
        with pytest.raises(UnsupportedOption, match="searching"):
            broker.jobs.search("a")
