"""A job that is also declared under its old name runs the calls that have that name."""

import pytest

from embedq import InvalidOption, RetryPolicy
from tests.jobs.deploy import declare_in_worker, deploy
from tests.processes import TIMEOUT_S


def double(number: int) -> int:
    return 2 * number


def declare(broker, new, old):
    return broker.job(broker.job(double, name="new", **new), name="old", **old)


@pytest.mark.parametrize(
    ("new", "old", "queue"),
    [
        ({}, {}, "old"),
        ({}, {"queue": "old"}, "old"),
        ({"queue": "shop"}, {}, "shop"),
        ({"queue": "shop"}, {"queue": "mail"}, "mail"),
        pytest.param({"pool": "process"}, {}, "old", marks=pytest.mark.slow),
    ],
)
def test_stored_calls_run(job_folder, new, old, queue):
    broker, _ = deploy(declare, new, old)
    receipt = broker.queue(queue).put({"job": "old", "args": [4]})
    with broker:
        assert broker.get_job(receipt.id).result(TIMEOUT_S) == 8


def test_options_are_inherited_unless_they_are_given(idle):
    retry = RetryPolicy(max_attempts=1)
    old = declare(idle, {"retry": retry, "timeout": 5, "concurrency": 3}, {"timeout": 9})
    assert (old.options.retry, old.options.timeout) == (retry, 9)
    assert old.consumer_options == {"concurrency": 3}


def test_options_of_another_shared_queue_are_not_changed(idle):
    idle.job(lambda: None, name="other", queue="mail", concurrency=2)
    old = declare(idle, {"concurrency": 3, "retain": "1d"}, {"queue": "mail"})
    assert (old.consumer_options, old.queue_options) == ({}, {})


def test_second_declaration_needs_a_name(idle):
    with pytest.raises(InvalidOption, match="name="):
        idle.job(idle.job(double))


declared = declare_in_worker()
