"""A string or a mapping as the `args` of a schedule is accepted with a warning."""

from types import MappingProxyType

import pytest

from embedq import Broker

pytestmark = pytest.mark.filterwarnings("error")


@pytest.fixture(params=["declared", "set"])
def run_with(request, embedq_sandbox):
    """Return a function that defines a schedule and returns the arguments that its job gets."""
    broker = Broker(":memory:")

    def run_with(args, function=lambda *values: values):
        job = broker.job(function, name="report")
        if request.param == "set":
            broker.jobs.set_schedule("s", job, every="1h", args=args)
        else:
            broker.schedule(every="1h", name="s", args=args)(job)
        return list(broker.jobs.run_schedule("s").result())

    return run_with


@pytest.mark.parametrize(
    ("args", "remedy"),
    [
        ("eu", "args=[value]"),
        (b"us", "args=[value]"),
        ({"region": "eu"}, "kwargs="),
        (MappingProxyType({"region": "eu"}), "kwargs="),
    ],
)
def test_args_that_are_split_are_logged_once(run_with, caplog, args, remedy):
    assert run_with(args) == list(args)
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert "report" in record.message
    assert remedy in record.message


def test_warning_precedes_a_mismatch_and_omits_the_value(run_with, caplog):
    with pytest.raises(TypeError):
        run_with("hunter2", lambda password: None)
    (record,) = caplog.records
    assert "hunter2" not in record.message


@pytest.mark.parametrize("args", [["eu"], ("eu",), [{"region": "eu"}], range(2), "", {}])
def test_other_args_are_not_logged(run_with, caplog, args):
    assert run_with(args) == list(args)
    assert caplog.records == []
