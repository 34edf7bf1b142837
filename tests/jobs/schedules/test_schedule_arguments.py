"""A string, bytes or a mapping as the `args` of a schedule is refused."""

from types import MappingProxyType

import pytest

from embedq import Broker, InvalidOption


@pytest.fixture
def broker(embedq_sandbox):
    return Broker(":memory:")


@pytest.fixture(params=["declared", "set"])
def define(request, broker):
    """Return a function that defines the schedule "s", whose job returns its arguments."""
    job = broker.job(lambda *values: values, name="report")

    def define(args):
        if request.param == "set":
            broker.jobs.set_schedule("s", job, every="1h", args=args)
        else:
            broker.schedule(every="1h", name="s", args=args)(job)

    return define


@pytest.mark.parametrize(
    ("args", "remedy"),
    [
        ("hunter2", "args=[value]"),
        ("", "args=[value]"),
        (b"hunter2!", "args=[value]"),
        (bytearray(b"hunter2"), "args=[value]"),
        (memoryview(b"hunter2"), "args=[value]"),
        ({"password": "hunter2"}, "kwargs="),
        (MappingProxyType({"password": "hunter2"}), "kwargs="),
    ],
)
def test_args_that_would_be_split_are_refused_without_showing_them(broker, define, args, remedy):
    with pytest.raises(InvalidOption) as caught:
        define(args)
    assert caught.value.details["argument"] == "args"
    assert remedy in caught.value.hint
    assert "hunter2" not in str(caught.value)
    assert broker.jobs.schedules() == []


@pytest.mark.parametrize("args", [["eu"], ("eu",), [{"region": "eu"}], range(2), []])
def test_other_sequences_are_the_arguments_of_the_job(broker, define, args):
    define(args)
    assert list(broker.jobs.run_schedule("s").result()) == list(args)
