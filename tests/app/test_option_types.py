"""`Queue.consumer` and `Broker.job` accept, validate and document each declared option."""

import re

import pytest

from embedq import Broker, InvalidOption, Queue
from embedq.jobs.declaring.job import JobOptions
from embedq.workers.consumer.options import ConsumerOptions, LimitOptions, PoolOptions

SHARED = [*PoolOptions.__annotations__, *LimitOptions.__annotations__, "spark"]


def handle(body): ...


def hint_for_unknown_option(declare):
    with pytest.raises(InvalidOption) as caught:
        declare(handle, unknown=1)
    return caught.value.hint.removeprefix("valid options: ").split(", ")


def described_options(method):
    """Return the names in Keyword Args, and those in the description of `**options`."""
    arguments, _, keywords = method.__doc__.partition("Keyword Args:")
    keywords = keywords.partition("Returns:")[0]
    inherited = arguments.partition("**options:")[2]
    return {*re.findall(r"^ +(\w+): ", keywords, re.MULTILINE), *re.findall(r"`(\w+)`", inherited)}


def test_consumers_and_jobs_declare_the_shared_options():
    assert set(SHARED) - set(ConsumerOptions.__annotations__) == set()
    assert set(SHARED) - set(JobOptions.__annotations__) == set()


def test_consumers_and_jobs_validate_the_shared_options(broker, queue):
    for declare in (queue.consumer, broker.job):
        for name in SHARED:
            with pytest.raises(InvalidOption) as caught:
                declare(handle, **{name: object()})
            assert caught.value.details["argument"] == name
            assert "has no option" not in caught.value.message


def test_docstrings_describe_exactly_the_declared_options():
    assert described_options(Queue.consumer) == set(ConsumerOptions.__annotations__)
    assert described_options(Broker.job) == set(JobOptions.__annotations__)


def test_hint_for_an_unknown_option_lists_the_declared_ones(broker, queue):
    assert hint_for_unknown_option(queue.consumer) == list(ConsumerOptions.__annotations__)
    assert hint_for_unknown_option(broker.job) == list(JobOptions.__annotations__)
