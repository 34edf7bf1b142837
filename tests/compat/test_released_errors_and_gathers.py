"""Errors and gathers that an earlier release has stored."""

import os
import subprocess
import sys

import pydantic
import pytest

from embedq.jobs.step_errors.stored_errors import decode_error
from embedq.jobs.workflows.call_digest import calls_differ, digest_calls
from tests.jobs.workflows.error_shapes import READER
from tests.released import since

pytestmark = pytest.mark.slow


def output_of(source, environment, folder, data=b""):
    command = [sys.executable, "-c", source]
    return subprocess.check_output(command, input=data, env=environment, cwd=folder, timeout=120)


CALLS = """
from dataclasses import dataclass
from pydantic import BaseModel, ConfigDict, Field, Json, computed_field
import embedq

class Aliased(BaseModel):
    model_config = ConfigDict(serialize_by_alias=True)
    note: str | None = Field(None, serialization_alias="Note")

class Document(BaseModel):
    data: Json[list[int]] | None = None

    @computed_field
    def size(self) -> int:
        return len(self.data or ())

@dataclass
class Box:
    items: list[Aliased]

broker = embedq.Broker("app.db")

@broker.job(name="pack")
def pack(item: Aliased | None = None, box: Box | None = None, weight: float = 0): ...

@broker.job(name="read")
def read(document: Document): ...

def gathers(n):
    item = Aliased(note=f"note {n}")
    return [
        [pack.call(item)],
        [pack.call(Aliased(), weight=n)],
        [pack.call(box=Box([Aliased(), item])), pack.call(item, weight=2)],
        [read.call(Document(data=f"[{n}]")), read.call(Document())],
    ]

if __name__ == "__main__":
    from embedq.jobs.call_digest import digest_calls

    for calls in gathers(1):
        print(digest_calls(call.body for call in calls))
"""


@pytest.mark.parametrize("version", ["0.4.0", "0.3.0", "0.5.0", "0.10.0"])
@pytest.mark.skipif(
    pydantic.VERSION.startswith(("2.9.", "2.10.")), reason="only on pydantic 2.11 and later"
)
def test_gather_differs_only_if_its_values_do(release_envs, tmp_path, monkeypatch, version):
    digests = output_of(CALLS, release_envs[version], tmp_path).decode().splitlines()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "shipping", module := type(sys)("shipping"))
    exec(compile(CALLS, "shipping.py", "exec"), vars(module))

    def differs(stored, calls):
        bodies, jobs = [call.body for call in calls], {call.job.name: call.job for call in calls}
        return calls_differ(stored, digest_calls(bodies), bodies, jobs)

    assert list(map(differs, digests, module.gathers(1))) == [False] * 4
    assert list(map(differs, digests, module.gathers(2))) == [True] * 4


ERRORS = """
import email, enum, json, subprocess, sys, types, urllib.error, pydantic

class Response:
    def __init__(self):
        self.status, self._size = 402, 3
        self.headers = {}

def errors():
    local = enum.Enum("Local", {"A": "a"})
    made = type("Made", (KeyError,), {})
    headers = email.message_from_string("Retry-After: 7\\nSet-Cookie: a\\nVia: 1\\nVia: 2")
    try:
        pydantic.TypeAdapter(list[int]).validate_python(["x" * 4000] * 30)
    except ValueError as error:
        invalid = error
    return [
        subprocess.CalledProcessError(2, list(range(250)), b"y" * 9000, "x" * 9000),
        ValueError(Response(), local.A, "[hidden]", [{"k": "z" * 4000}] * 30),
        urllib.error.HTTPError("http://localhost/", 429, "Slow", headers, None),
        ExceptionGroup("many", [KeyError(n) for n in range(150)]),
        made("key"),
        invalid,
    ]

def read(process, values, http, group, made, invalid):
    response, headers = values.args[0], http.headers
    return [
        [process.cmd, process.stdout.decode(), process.stderr, str(process)],
        [response.status, bool(response), getattr(response, "_size", None), vars(response)],
        [response == Response(), response in {response}, values.args[1:], str(values)],
        [headers, headers.get("Set-Cookie"), headers["via"], "retry-after" in headers],
        [len(group.exceptions), isinstance(made, KeyError), getattr(made, "code", None)],
        [isinstance(invalid, ValueError), str(invalid)],
    ]

if __name__ == "__main__":
    from embedq.jobs.stored_errors import decode_error, encode_error

    if not (lines := sys.stdin.buffer.read().splitlines()):
        sys.stdout.buffer.write(b"\\n".join(map(encode_error, errors())))
    else:
        found = [decode_error(line)[0] for line in lines]
        print(json.dumps(read(*found)))
"""


def test_error_of_0_4_0_is_replayed_as_in_that_release(release_envs, tmp_path):
    stored = output_of(ERRORS, release_envs["0.4.0"], tmp_path)
    expected = output_of(ERRORS, release_envs["0.4.0"], tmp_path, stored)
    exec(ERRORS, shared := {"__name__": "replay"})
    found = [decode_error(line, READER) for line in stored.splitlines()]
    assert shared["json"].dumps(shared["read"](*found)) + os.linesep == expected.decode()


GENERATED = """
import sys
from embedq.jobs.stored_errors import encode_error

sys.stdout.buffer.write(encode_error(type("NoSuchBucket", (KeyError,), {})("prices")))
"""


def test_generated_class_of_0_5_0_is_replaced_by_its_bases(release_envs, tmp_path):
    error = decode_error(output_of(GENERATED, release_envs["0.5.0"], tmp_path), READER)
    assert (isinstance(error, KeyError), repr(error)) == (True, "NoSuchBucket('prices')")


HTTPX2 = """
import datetime, sys, httpx2
from embedq.jobs.step_errors.stored_errors import encode_error

request = httpx2.Request("GET", "http://localhost/prices")
response = httpx2.Response(429, headers={"Retry-After": "7"}, json={"wait": 1}, request=request)
response.elapsed = datetime.timedelta(seconds=2)
error = httpx2.HTTPStatusError("rate limit", request=request, response=response)
sys.stdout.buffer.write(encode_error(error))
"""


@pytest.mark.parametrize("version", since("0.7.0"))
def test_error_of_httpx2_keeps_its_response(release_envs, tmp_path, version):
    pytest.importorskip("httpx2")
    response = decode_error(output_of(HTTPX2, release_envs[version], tmp_path), READER).response
    assert (response.headers["retry-after"], response.json()) == ("7", {"wait": 1})
    assert (response.status_code, response.elapsed.seconds) == (429, 2)
