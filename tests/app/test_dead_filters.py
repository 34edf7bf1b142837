"""The rules that every filter of dead letters follows, and an example of each filter."""

import asyncio
import math
from datetime import datetime
from functools import partial

import msgspec
import pytest

from embedq import Broker, InvalidOption, UsageError
from embedq.broker.dead_letters import DeadFilters, DeadLetterFilter
from tests.processes import TIMEOUT_S

NAIVE = datetime(2026, 1, 1)  # noqa: DTZ001
HUGE = 10**400
METHODS = ["list", "redrive", "purge"]
CHANGES = ["redrive", "purge"]

#: For each filter, a value that selects the dead letter of `queue`, and one that does not.
EXAMPLES = {
    "reason": ("rejected", "max_attempts"),
    "since": ("1h", 0),
    "until": (0, "1h"),
    "group": ("default", "other"),
    "error": ("bounced", "timeout"),
}
INVALID = {
    "reason": ["bored", 5, [1]],
    "since": ["yesterday", -1, NAIVE, True, [1], math.nan, HUGE],
    "until": ["yesterday", "", -1, NAIVE, False, [1], math.nan, HUGE],
    "group": [5, b"default", [1], ""],
    "error": [5, b"x", [1]],
}


def reject_one(queue, clock):
    queue.put(b"")
    queue.get(TIMEOUT_S).reject("bad address", error=ValueError("bounced"))
    clock.advance(1)
    return queue


@pytest.fixture
def queue(clock):
    """A queue with one dead letter, which was rejected in its first attempt a second ago."""
    with Broker(":memory:", clock=clock) as broker:
        yield reject_one(broker.queue("orders"), clock)


def check_example(queue, method, name):
    matching, other = EXAMPLES[name]
    call = getattr(queue.dead, method)
    if (method, name) == ("purge", "group"):  # See test_dead_selection.py.
        call = partial(call, all=True)
    assert not call(**{name: other})
    assert len(queue.dead) == 1
    assert call(**{name: matching})
    assert len(queue.dead) == (1 if method == "list" else 0)


def test_every_filter_has_an_example_and_invalid_values():
    assert set(EXAMPLES) == set(INVALID) == set(DeadFilters.__annotations__)


@pytest.mark.parametrize("name", EXAMPLES)
@pytest.mark.parametrize("method", METHODS)
def test_filter_selects_only_matching_letters(queue, method, name):
    check_example(queue, method, name)


@pytest.mark.slow
def test_client_sends_each_filter(path, clock):
    with (
        Broker(path, role="host", clock=clock),
        Broker(path, role="client", clock=clock) as client,
    ):
        for name in EXAMPLES:
            check_example(reject_one(client.queue(name), clock), "purge", name)


@pytest.mark.parametrize("name", INVALID)
@pytest.mark.parametrize("method", METHODS)
def test_invalid_value_is_named_with_a_hint_and_changes_nothing(queue, method, name):
    for value in INVALID[name]:
        with pytest.raises(UsageError) as caught:
            getattr(queue.dead, method)(**{name: value})
        error = caught.value
        assert name in f"{error.message} {error.details.get('argument')}"
        assert error.hint
        assert len(str(error)) < 600
        assert (len(queue.dead), queue.stats().stored) == (1, 0)


@pytest.mark.parametrize("keyword", ["reasn", "ids"])
@pytest.mark.parametrize("value", ["rejected", None])
@pytest.mark.parametrize("method", METHODS)
def test_unknown_keyword_is_refused(queue, method, keyword, value):
    arguments = {"group": "default", keyword: value}
    expected = rf"DeadLetters.{method}\(\) got an unexpected keyword argument '{keyword}'"
    with pytest.raises(TypeError, match=expected):
        getattr(queue.dead, method)(**arguments)
    with pytest.raises(TypeError, match=expected):
        asyncio.run(getattr(queue.dead, f"a{method}")(**arguments))
    assert len(queue.dead) == 1


@pytest.mark.parametrize("filters", [{}, {"error": ""}, dict.fromkeys(EXAMPLES)])
@pytest.mark.parametrize("method", CHANGES)
def test_empty_selection_is_refused(queue, method, filters):
    with pytest.raises(InvalidOption, match="no dead letters were selected"):
        getattr(queue.dead, method)(**filters)
    assert len(queue.dead) == 1


@pytest.mark.parametrize("name", [name for name in EXAMPLES if name != "group"])
@pytest.mark.parametrize("method", CHANGES)
def test_filter_other_than_group_cannot_be_combined_with_all(queue, method, name):
    with pytest.raises(InvalidOption, match="all=True cannot be used together"):
        getattr(queue.dead, method)(all=True, **{name: EXAMPLES[name][0]})


def test_host_does_not_ignore_an_unknown_filter():
    with pytest.raises(InvalidOption, match="colour"):
        DeadLetterFilter(filters={"colour": "red"}).validate()
    with pytest.raises(msgspec.ValidationError, match="colour"):
        msgspec.convert({"colour": "red"}, DeadLetterFilter)
