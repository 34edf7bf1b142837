"""No problem with a result or an annotation runs a job or a step again."""

import sys
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Any

import msgspec
import pydantic
import pytest

import embedq
import embedq.web
from embedq import Broker, InvalidPayload, JobFailed
from tests.cli.conftest import Command
from tests.jobs.encoding.generated_values import BERLIN
from tests.processes import TIMEOUT_S
from tests.web.api_harness import Api
from tests.web.harness import TOKEN, Client


class Exiting(pydantic.BaseModel):
    def model_dump_json(self, **_):
        raise SystemExit


@dataclass
class Fragile:
    x: int

    def __post_init__(self):
        raise KeyError(self.x)


def fragile():
    value = object.__new__(Fragile)
    value.x = 1
    return value


def cycle():
    value = [(1,)]
    value.append(value)
    return value


UNSTORABLE = {
    "object": (Any, object()),
    "typed object": (int, object()),
    "large": (str, "x" * (1 << 20)),
    "infinite": (Any, float("inf")),
    "surrogate": (Any, {"\ud800": 1}),
    "cycle": (Any, cycle()),
    "invalid JSON": (Any, msgspec.Raw(b"1\x1e{}")),
    "serializer": (Exiting, Exiting()),
}
UNREADABLE = UNSTORABLE | {
    "mismatch": (str, None),
    "validator": (Fragile, fragile()),
}


def effect(runs, annotation, value):
    def function():
        runs.append(1)
        return value

    function.__annotations__["return"] = annotation
    return function


@pytest.mark.parametrize("case", UNREADABLE)
def test_job_succeeds_and_each_reader_raises(embedq_sandbox, case):
    broker, runs, failures = Broker("app.db"), [], []
    job = broker.job(effect(runs, *UNREADABLE[case]), name="charge")
    job.on_failure(broker.job(lambda job: failures.append(job), name="handler"))  # noqa: PLW0108

    @broker.job
    def parent():
        [returned] = embedq.gather("returned", [job.call()], return_exceptions=True)
        with pytest.raises(InvalidPayload):
            embedq.first("raised", calls=[job.call()])
        return type(returned).__name__

    handle = job.enqueue()
    with pytest.raises(InvalidPayload):
        handle.result()
    status = handle.status()
    assert (status.state, status.error is not None) == ("succeeded", case in UNSTORABLE)
    assert parent.enqueue().result() == "InvalidPayload"
    embedq_sandbox.advance("1d")
    assert (len(runs), failures) == (3, [])


@pytest.mark.parametrize("redact", [None, ["unrelated"]])
def test_displays_say_that_the_result_was_not_stored(path, redact):
    with Broker(path, redact=redact) as broker:
        handle = broker.job(lambda: {"hunter2": object()}, name="shop.charge").enqueue()
        with pytest.raises(InvalidPayload, match=r"could not be stored.*object is not JSON"):
            handle.result(TIMEOUT_S)
        document = Api.asgi(broker).status(handle.id)
        assert (document["state"], document["result"]) == ("succeeded", None)
        page = Client(embedq.web.app(broker, token=TOKEN)).get("/job", id=handle.id).text
    command = Command(path)
    shown = command.json("jobs", "show", handle.id)
    for text in (str(document["error"]), page, str(shown), command.ok("jobs", "show", handle.id)):
        assert "could not be stored" in text
        assert "hunter2" not in text


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("case", UNREADABLE)
def test_step_is_not_repeated_by_a_retry_or_a_redrive(embedq_sandbox, case, is_async):
    broker, runs = Broker("app.db"), []
    annotation, value = UNREADABLE[case]
    function = effect(runs, annotation, value)

    async def afunction():
        return function()

    afunction.__annotations__ = function.__annotations__

    async def aorder():
        return repr(await embedq.astep("charge", afunction))

    order = aorder if is_async else lambda: repr(embedq.step("charge", function))
    handle = broker.job(order, name="order").enqueue()
    for _ in range(2):
        with pytest.raises(JobFailed, match="InvalidPayload") as caught:
            handle.result()
        assert ("`-> None`" in str(caught.value)) == (case in UNSTORABLE)
        assert handle.status().attempts == 1
        broker.queue("order").dead.redrive(all=True)
    corrected = {"validator": (Any, "{'x': 1}")}
    function.__annotations__["return"], expected = corrected.get(case, (None, "None"))
    assert (handle.result(), runs) == (expected, [1])


@pytest.mark.parametrize("annotation", ["1 / 0", "int[", 5, "{}['missing']"])
def test_invalid_annotation_is_ignored(embedq_sandbox, annotation):
    broker, runs = Broker("app.db"), []
    function = effect(runs, annotation, {7: Decimal(1)})
    assert broker.job(function, name="job").enqueue().result() == {7: Decimal(1)}
    assert (embedq.step("step", function), runs) == ({7: Decimal(1)}, [1, 1])


@pytest.mark.skipif(sys.version_info < (3, 12), reason="only on Python 3.12 or later")
@pytest.mark.parametrize(
    ("alias", "value"),
    [
        ("dict[str, Tree] | list[Tree] | str | int | None", {"a": [1, None, {"b": "c"}]}),
        ("list[Tree] | Decimal", [[Decimal("1.50")], []]),
        ("dict[str, Tree] | datetime", {"a": {"b": datetime(2027, 1, 5, tzinfo=BERLIN)}}),
    ],
)
def test_recursive_alias_in_a_parameter_and_a_result(embedq_sandbox, alias, value):
    names = {"Decimal": Decimal, "datetime": datetime}
    exec(f"type Tree = {alias}\ndef echo(value: Tree) -> Tree: return value", names)
    job = Broker("app.db").job(names["echo"], name="echo")
    assert repr(job.enqueue(value).result()) == repr(value)
    assert repr(embedq.step("echo", names["echo"], value)) == repr(value)
