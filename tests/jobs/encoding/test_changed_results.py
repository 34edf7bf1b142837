"""A record that a result has without an annotation is logged once, with a remedy that works."""

import collections
import datetime as dt
import enum
import functools
import re
from dataclasses import dataclass
from datetime import date
from pathlib import PurePosixPath
from typing import Any, NamedTuple

import numpy as np
import pydantic
import pytest

from embedq import RetryPolicy, astep, current_job, step
from embedq.jobs.encoding import lost_classes
from tests.processes import TIMEOUT_S


@dataclass
class Point:
    x: int


class Careless(Point):
    def __eq__(self, other):
        return self.x == other.x  # raises for a dict

    __hash__ = None


class Pair(NamedTuple):
    a: int
    b: int


class Reply(pydantic.BaseModel):
    text: str


class Size(enum.StrEnum):
    SMALL = "small"


class Stream: ...


@pytest.fixture(autouse=True)
def no_earlier_warnings():
    lost_classes._warned.clear()


def returning(value, annotation=Any):
    def function():
        return value

    function.__annotations__ = {"return": annotation}
    return function


def suggested(message, **modules):
    """Evaluate the annotation in a warning."""
    text = re.search(r"`-> (.+)`", message)[1].replace(f"{__name__}.", "")
    return eval(text, globals() | {"datetime": dt} | modules)


@pytest.mark.parametrize(
    ("value", "annotation", "change"),
    [
        (Reply(text="a"), Any, "Reply is stored as a dict"),
        (Reply(text="a"), Reply | Stream, "Reply is stored as a dict"),
        ([Point(1), Point(2)], list, "Point is stored as a dict"),
        ([Careless(1)], Any, "Careless is stored as a dict"),
        ({7: (Point(1),)}, dict, "Point is stored as a dict"),
        (Pair(1, 2), Any, "Pair is stored as a tuple"),
    ],
)
def test_suggested_annotation_restores_the_value(caplog, value, annotation, change):
    for number in range(3):
        step(f"load-{number}", functools.partial(returning(value, annotation)))
    (message,) = caplog.messages
    assert f"step 'load-0': a value of type {change}" in message
    assert step("load", returning(value, suggested(message))) == value


@pytest.mark.parametrize(
    "value", [{"a": "b", "at": Point(1), "day": date.min}, [Point(1), Point("1")]]
)
def test_no_annotation_is_suggested_unless_it_works(caplog, value):
    step("load", returning(value, type(value)))
    (message,) = caplog.messages
    assert "such as a dataclass" in message
    assert "->" not in message


@pytest.mark.parametrize(
    ("value", "annotation"),
    [
        ([(1, "a"), (2, None)], Any),
        ({"a": (1.5, [()])}, dict),
        (collections.Counter("ab"), Any),
        ([Size.SMALL, np.float32(0.1), np.int64(1), np.bool_(1)], Any),
        ({Size.SMALL: 1}, Any),
        (PurePosixPath("a"), str),
        ({1, 2}, list[int]),
        (Pair(1, 2), tuple[int, int]),
        (Reply(text="a"), Reply),
        (b"a", bytes | Stream),
    ],
)
def test_harmless_and_requested_conversions_are_not_logged(caplog, value, annotation):
    step("load", returning(value, annotation))
    assert caplog.messages == []


def test_async_steps_and_results_of_jobs_are_logged(broker, caplog):
    async def load():
        return Point(1)

    @broker.job(name="locate")
    async def locate():
        return Point((await astep("load", load))["x"])

    assert [locate.enqueue().result(TIMEOUT_S) for _ in range(2)] == [{"x": 1}] * 2
    assert [each.partition(":")[0] for each in caplog.messages] == [
        "the result of step 'load'",
        "the return value of job 'locate'",
    ]


@pytest.mark.slow
def test_suggested_annotation_works_with_the_openai_client(broker, caplog):
    httpx2, openai = pytest.importorskip("httpx2"), pytest.importorskip("openai")
    call = {"id": "c", "type": "function", "function": {"name": "f", "arguments": "{}"}}
    message = {"role": "assistant", "content": None, "tool_calls": [call], "vendor": {"a": 1}}
    choice = {"index": 0, "finish_reason": "tool_calls", "message": message}
    body = {"id": "1", "object": "chat.completion", "created": 1, "model": "m"}
    body["choices"] = [choice]
    transport = httpx2.MockTransport(lambda _: httpx2.Response(200, json=body))
    http = httpx2.Client(transport=transport, trust_env=False)
    client = openai.OpenAI(api_key="test", base_url="http://127.0.0.1", http_client=http)

    reply = step("ask", client.chat.completions.create, model="m", messages=[])
    assert reply["choices"][0]["message"]["role"] == "assistant"
    (warning,) = caplog.messages
    assert "step 'ask'" in warning

    def ask():
        return client.chat.completions.create(model="m", messages=[])

    ask.__annotations__ = {"return": suggested(warning, openai=openai)}

    @broker.job(retry=RetryPolicy(2, base=0.001))
    def answer():
        reply = step("ask", ask)
        assert current_job().attempt == 2
        return reply.choices[0].message.tool_calls[0].function.name, reply.to_dict()

    assert answer.enqueue().result(TIMEOUT_S) == ("f", body)
