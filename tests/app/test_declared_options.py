"""`Queue.consumer` and `Broker.job` accept, validate and document each declared option."""

import pickle
import re
from pathlib import Path

import pytest

from embedq import InvalidOption
from embedq.jobs.context import JobContext
from embedq.jobs.declaring.options import JobOptions, ParsedJobOptions, QueueWideOptions
from embedq.workers.consumer.options import (
    ConsumerOptions,
    LimitOptions,
    ParsedConsumerOptions,
    ParsedPoolOptions,
    PoolOptions,
    declared_options,
)
from embedq.workers.consumer.spec_factory import make_spec

REFERENCE = Path(__file__).parents[2] / "docs" / "reference" / "api.md"
SHARED = [*PoolOptions.__annotations__, *LimitOptions.__annotations__, "spark"]
REQUIREMENTS = {
    name: declared.validation.needs
    for name, declared in declared_options(ConsumerOptions).items()
    if declared.validation and declared.validation.needs
}


def handle(body): ...


def required_by(name):
    """Return the keyword arguments without which an option is refused."""
    needs = REQUIREMENTS.get(name)
    return {} if needs is None else {needs.option: needs.value or 1}


def hint_for_unknown_option(declare):
    with pytest.raises(InvalidOption) as caught:
        declare(handle, unknown=1)
    return caught.value.hint.removeprefix("valid options: ").split(", ")


def described_options(method):
    section = REFERENCE.read_text(encoding="utf-8").partition(f"\n### {method}\n")[2]
    after_signature = section.partition("\n### ")[0].rpartition("```")[2]
    return re.findall(r"^\* `(\w+)`: \S", after_signature, re.MULTILINE)


def test_consumers_and_jobs_declare_the_shared_options():
    assert set(SHARED) - set(ConsumerOptions.__annotations__) == set()
    assert set(SHARED) - set(JobOptions.__annotations__) == set()


def test_each_option_has_one_field_for_its_parsed_value():
    pool = ParsedPoolOptions.__struct_encode_fields__
    consumer = pool + ParsedConsumerOptions.__struct_encode_fields__
    job = (*QueueWideOptions.__annotations__, *ParsedJobOptions.__struct_encode_fields__)
    assert sorted(pool) == sorted(PoolOptions.__annotations__)
    assert sorted(consumer) == sorted(ConsumerOptions.__annotations__)
    assert sorted(job) == sorted(JobOptions.__annotations__)


def test_consumers_and_jobs_validate_the_shared_options(broker, queue):
    for declare in (queue.consumer, broker.job):
        for name in SHARED:
            with pytest.raises(InvalidOption) as caught:
                declare(handle, **{name: object()}, **required_by(name))
            assert caught.value.details["argument"] == name
            assert "has no option" not in caught.value.message
            assert "used with" not in caught.value.message


def test_option_is_refused_without_the_option_that_it_needs():
    assert REQUIREMENTS.keys() >= {"max_messages", "max_rss", "max_age", "linger"}
    for name, needs in REQUIREMENTS.items():
        with pytest.raises(InvalidOption, match=f"{name} must be used with {needs},"):
            make_spec(handle, queue="orders", **{name: 1})


def test_requirement_names_the_value_that_it_needs():
    with pytest.raises(InvalidOption, match='max_age must be used with pool="process"'):
        make_spec(handle, queue="orders", pool="thread", max_age="1h")


def test_none_selects_the_default_if_the_type_includes_it():
    default = make_spec(handle, queue="orders")
    for name, declared in declared_options(ConsumerOptions).items():
        if declared.accepts_none:
            spec = make_spec(handle, queue="orders", **{name: None})
            assert (spec.options, spec.pool_options) == (default.options, default.pool_options)


def test_pool_options_can_be_sent_to_a_worker_process():
    options = make_spec(handle, queue="orders", pool="process", max_rss="1GB").pool_options
    assert pickle.loads(pickle.dumps(options)) == options


def test_context_has_the_timeout_of_its_job(broker):
    assert JobContext(None, broker.job(handle, timeout="1m")).job_timeout == 60
    assert JobContext(None).job_timeout is None


def test_reference_describes_exactly_the_declared_options():
    assert described_options("Queue.consumer") == list(ConsumerOptions.__annotations__)
    assert described_options("Broker.job") == list(JobOptions.__annotations__)


def test_hint_for_an_unknown_option_lists_the_declared_ones(broker, queue):
    assert hint_for_unknown_option(queue.consumer) == list(ConsumerOptions.__annotations__)
    assert hint_for_unknown_option(broker.job) == list(JobOptions.__annotations__)
