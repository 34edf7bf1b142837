"""An exception that is stored as JSON and built again."""

import email
import enum
import http
import importlib
import io
import json
import logging
import sqlite3
import subprocess
import sys
import urllib.error
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from types import MappingProxyType
from uuid import UUID

import httpx
import msgspec
import pydantic
import pytest
import requests

from embedq import JobFailed, Retry
from embedq.jobs.step_errors.omitted import Reader
from embedq.jobs.step_errors.stored_errors import decode_error, encode_error
from embedq.jobs.workflows.waits import JobSuspended
from tests.jobs.workflows.error_shapes import MIB, READER, Refused, again, refuse
from tests.processes import TIMEOUT_S


class Code(enum.Enum):
    DECLINED = "declined"


class KeywordError(Exception):
    def __init__(self, *, code, retryable):
        super().__init__(f"{code}: {retryable}")
        self.code, self.retryable = code, retryable


@dataclass(frozen=True, slots=True)
class FrozenError(Exception):
    amount: Decimal
    note: str | None = None


class ComputedError(Exception):
    def __init__(self, response):
        self.response = response

    def __str__(self):
        return self.response.read()


class Response:
    def __init__(self):
        self.status_code, self.status = 402, http.HTTPStatus.PAYMENT_REQUIRED
        self._token = "private"

    def read(self):
        return "payment required"


def raised(function, *args):
    try:
        function(*args)
    except Exception as error:  # noqa: BLE001
        return error
    raise AssertionError("it did not raise")


ERRORS = {
    "no arguments": (ValueError(), ()),
    "key": (raised({}.__getitem__, ("a", 1)), ()),
    "file": (raised(open, "/missing/file"), ("errno", "strerror", "filename")),
    "errno only": (ConnectionResetError(104, "reset"), ("errno", "filename")),
    "unicode": (raised(b"\xff".decode), ("encoding", "object", "start", "end", "reason")),
    "json": (raised(json.loads, "{"), ("msg", "pos", "lineno")),
    "import": (raised(__import__, "no_such_module"), ("name",)),
    "sqlite": (
        raised(lambda: sqlite3.connect("/missing/file")),
        ("sqlite_errorcode", "sqlite_errorname"),
    ),
    "process": (subprocess.CalledProcessError(3, ["a"], b"\xffout"), ("returncode", "output")),
    "msgspec": (raised(msgspec.convert, "x", int), ()),
    "keywords": (KeywordError(code=Code.DECLINED, retryable=False), ("code", "retryable")),
    "frozen": (FrozenError(Decimal("1.50")), ("amount", "note")),
    "embedq": (JobFailed("failed", hint="h", id="7"), ("hint", "details")),
    "retry": (Retry(timedelta(seconds=5)), ("delay",)),
    "values": (
        ValueError(2**70, float("inf"), {1: {2}}, date(2030, 1, 1), UUID(int=1), [None, True]),
        (),
    ),
    "time": (ValueError(datetime(2030, 1, 1, tzinfo=UTC)), ()),
}


@pytest.mark.parametrize("name", ERRORS)
def test_error_keeps_its_class_message_arguments_and_attributes(name):
    error, attributes = ERRORS[name]
    rebuilt = again(error)
    assert (type(rebuilt), str(rebuilt), rebuilt.args) == (type(error), str(error), error.args)
    for each in attributes:
        assert getattr(rebuilt, each) == getattr(error, each)


def test_object_keeps_only_its_public_plain_attributes():
    rebuilt = again(ComputedError(Response()))
    assert isinstance(rebuilt, ComputedError)
    assert str(rebuilt) == "payment required"
    response = rebuilt.response
    assert (response.status_code, isinstance(response, Response), bool(response)) == (
        402,
        True,
        True,
    )
    assert response.status is http.HTTPStatus.PAYMENT_REQUIRED
    assert not hasattr(response, "other")
    assert b'"private"' not in encode_error(ComputedError(Response()))
    for name in ("read", "_token"):
        with pytest.raises(Refused, match=f"error.response.{name}"):
            getattr(response, name, None)


def test_dataclass_keeps_its_fields():
    record = make_dataclass("Record", ["amount", "days", "inner"])
    info = record(Decimal("1.5"), [date(2030, 1, 1)], record(1, 2, None))
    assert again(ValueError(info)).args[0] == info


def test_http_error_keeps_its_response_but_no_credentials():
    url, headers = "http://localhost/", {"Retry-After": "7", "X-Page-Token": "next"}
    request = httpx.Request("POST", url, headers={"X-Auth": "secret"}, content=b"secret")
    original = httpx.Response(402, json={"code": "funds"}, headers=headers, request=request)
    error = raised(original.raise_for_status)
    response = again(error).response
    assert (response.status_code, response.json()) == (402, {"code": "funds"})
    assert (response.text, response.headers["Retry-After"]) == (original.text, "7")
    assert (again(error).request.url, response.is_client_error) == (url, True)
    assert response.headers["x-page-token"] == "next"
    assert b"secret" not in encode_error(error)
    with pytest.raises(Refused, match="credentials"):
        response.request.headers.get("X-Auth")


def test_error_of_requests_keeps_its_response_but_no_credentials():
    original = requests.Response()
    original.url, original.status_code = "http://localhost/", 402
    original.raw = io.BytesIO(b'{"code": "funds"}')
    original.headers.update({"Retry-After": "7", "X-Page-Token": "next"})
    original.request = requests.Request("POST", original.url, {"X-Auth": "secret"}).prepare()
    text, error = original.text, raised(original.raise_for_status)  # reads the body
    rebuilt = again(error)
    assert (type(rebuilt), str(rebuilt)) == (requests.HTTPError, str(error))
    response = rebuilt.response
    assert (response.status_code, response.ok, response.json()) == (402, False, {"code": "funds"})
    assert (response.text, response.headers["retry-after"]) == (text, "7")
    assert (bool(response), type(raised(response.raise_for_status))) == (False, type(error))
    assert response.headers["x-page-token"] == "next"
    assert b"secret" not in encode_error(error)
    with pytest.raises(Refused, match="credentials"):
        response.request.headers.get("X-Auth")


def test_errors_of_libraries_with_special_constructors():
    headers = email.message_from_string("Retry-After: 7")
    body = io.BytesIO()  # Python 3.11.2 would replace None with a text stream
    with urllib.error.HTTPError("http://localhost/", 404, "Not Found", headers, body) as error:
        rebuilt = again(error)
    with rebuilt:
        assert rebuilt.read() == b""
    assert (rebuilt.headers.get("retry-after"), "other" in rebuilt.headers) == ("7", False)
    assert (type(rebuilt), rebuilt.code, str(rebuilt)) == (type(error), 404, str(error))
    invalid = raised(pydantic.TypeAdapter(list[pydantic.PositiveInt]).validate_python, ["x", 0])
    assert (again(invalid).errors(), str(again(invalid))) == (invalid.errors(), str(invalid))
    assert isinstance(again(invalid), pydantic.ValidationError)


def test_group_and_cause():
    error = ExceptionGroup("both", [KeyError("a"), ExceptionGroup("inner", [OSError(2, "b")])])
    error.__cause__ = ValueError("why")
    rebuilt = again(error)
    assert (repr(rebuilt), repr(rebuilt.__cause__)) == (repr(error), "ValueError('why')")
    assert rebuilt.subgroup(FileNotFoundError) is not None


def test_local_class_is_caught_whichever_call_has_created_it():
    def declare():
        class DeclinedError(Exception):
            pass

        return DeclinedError

    classes = [declare() for _ in range(3)]
    rebuilt = again(again(classes[1]("no")))
    assert all(isinstance(rebuilt, each) for each in classes)


def test_unimported_package_is_not_imported_but_its_class_is_recognized(tmp_path, monkeypatch):
    (tmp_path / "not_imported.py").write_text("class LateError(KeyError): code = 7")
    monkeypatch.syspath_prepend(tmp_path)
    error = type("LateError", (KeyError,), {"__module__": "elsewhere"})("text")
    rebuilt = decode_error(encode_error(error).replace(b"elsewhere", b"not_imported"), READER)
    assert (type(rebuilt).__name__, isinstance(rebuilt, KeyError)) == ("LateError", True)
    assert "not_imported" not in sys.modules
    with pytest.raises(Refused, match="not_imported"):
        getattr(rebuilt, "code", None)
    try:
        assert isinstance(rebuilt, importlib.import_module("not_imported").LateError)
    finally:
        del sys.modules["not_imported"]


@pytest.mark.parametrize(
    "name", [("sys", "exit"), ("no_such_package", "Error"), (__name__, "gone.<locals>.Error")]
)
def test_missing_class_is_refused_when_the_job_needs_it(name):
    def renamed(error):
        data = encode_error(error).replace(b'["builtins","KeyError"]', msgspec.json.encode(name))
        return decode_error(data, READER)

    for error in (KeyError(), ExceptionGroup("some", [OSError(), KeyError()])):
        with pytest.raises(Refused, match="alias"):
            renamed(error)
    error = ValueError("outer")
    error.__cause__ = KeyError()
    rebuilt = renamed(error)
    assert rebuilt.args == ("outer",)
    with pytest.raises(Refused, match="not defined"):
        len(rebuilt.__cause__.args)


@pytest.mark.parametrize("data", [b"", b"[]", b"{}", b'{"class":[],"text":""}', b'{"class":1}'])
def test_damaged_data_raises_a_documented_exception(data):
    with pytest.raises((ValueError, LookupError, TypeError)):
        decode_error(data, READER)


def test_context_notes_and_identity_of_related_errors():
    member = KeyError("a")
    member.add_note("note")
    member.__context__ = ExceptionGroup("group", [member])
    error = urllib.error.URLError(member)
    error.__context__ = member
    rebuilt = again(error)
    assert rebuilt.reason is rebuilt.args[0] is rebuilt.__context__
    assert rebuilt.reason.__context__.exceptions == (rebuilt.reason,)
    assert (rebuilt.reason.__notes__, rebuilt.__suppress_context__) == (["note"], False)


def test_error_that_contains_itself():
    error = OSError("invalid")
    error.error_list = [error]
    rebuilt = again(error)
    assert rebuilt.error_list[0] is rebuilt
    error.filename = len  # this attribute needs a substitute class
    with pytest.raises(Refused, match="contains itself"):
        again(error).error_list.pop()


@pytest.mark.parametrize("value", [object(), "x" * 2 * MIB], ids=["object", "large"])
@pytest.mark.skipif(pydantic.VERSION.startswith("2.9."), reason="only on pydantic 2.10 and later")
def test_validation_error_with_an_input_that_is_not_stored(value):
    error = raised(pydantic.TypeAdapter(list).validate_python, value)
    rebuilt = again(error)
    assert (str(rebuilt), repr(rebuilt), rebuilt.title) == (str(error), repr(error), error.title)
    with pytest.raises(Refused):
        len(rebuilt.errors()[0]["input"])


@pytest.mark.slow
def test_database_errors_keep_read_only_attributes_but_no_password():
    import psycopg
    import psycopg2.errors

    error = psycopg2.errors.UniqueViolation("duplicate")
    error.__setstate__({"pgcode": "23505"})
    assert again(error).pgcode == "23505"
    connection = psycopg.errors.FinishedPGconn(host=b"db", password=b"secret")
    error = psycopg.OperationalError("failed", pgconn=connection)
    assert again(error).pgconn.host == b"db"
    assert b"secret" not in encode_error(error)


def test_other_mapping_omits_credentials_and_keeps_the_case_of_keys():
    error = ValueError(MappingProxyType({"Cookie": "secret", "Accept": "a"}))
    error.args, error.headers = (), error.args[0]
    headers = again(error).headers
    assert (list(headers), headers["Accept"], headers.get("accept")) == (
        [*error.headers],
        "a",
        None,
    )
    assert b"secret" not in encode_error(error)
    with pytest.raises(Refused, match="credentials"):
        headers.get("Cookie")


def test_attribute_error_does_not_store_its_object():
    error = raised(getattr, make_dataclass("Settings", ["password"])("secret"), "missing")
    assert b"secret" not in encode_error(error)
    assert again(error).name == "missing"


def test_oversized_parts_are_refused_and_the_others_are_kept():
    error = subprocess.CalledProcessError(2, "make", "out", "x" * 2 * MIB)
    error.args = (2, error.stderr)
    for rebuilt in (again(error), again(again(error))):
        assert (rebuilt.returncode, rebuilt.stdout, rebuilt.args[0]) == (2, "out", 2)
        assert {type(error): str(error)}[type(rebuilt)] == str(rebuilt)
        assert rebuilt.__class__ is type(error)
        with pytest.raises(Refused, match=r"error\.stderr\.find, which exceeds the limit"):
            rebuilt.stderr.find("x")
        with pytest.raises(Refused, match="exceeds the limit"):
            len(rebuilt.args[1])


@pytest.mark.parametrize("has_exited", [False, True])
def test_incomplete_error_can_be_logged(has_exited):
    error = ValueError("start" + "x" * 2 * MIB)
    error.__notes__, error.__cause__ = [error.args[0]], KeyError()
    data = encode_error(error).replace(b"KeyError", b"Renamed")
    rebuilt = decode_error(data, Reader(refuse, lambda: has_exited))
    rebuilt.add_note("replayed")
    info = (ValueError, rebuilt, None)
    record = logging.LogRecord("app", 40, "", 0, "%s %r", (rebuilt, rebuilt), info)
    text = logging.Formatter().format(record)
    assert text.startswith("startxxx")
    assert "xxx<not stored>', <not stored>)" in text


@pytest.mark.slow
def test_data_that_has_nearly_1_mib_as_json_is_stored_whole():
    rows = [{"id": n, "sku": "abc"} for n in range(42_200)]
    assert 0.98 * MIB < len(msgspec.json.encode(rows)) < MIB
    error = ValueError(rows)
    error.rows = rows
    rebuilt = again(error)
    assert rebuilt.args[0] is rebuilt.rows
    assert rebuilt.rows == rows


@pytest.mark.slow
def test_size_is_bounded():
    cycle = []
    cycle += [cycle] * 50
    error = ValueError("\ud800" + "x" * 10**6, cycle, [["y" * 4000] * 200] * 200)
    error.__cause__ = error
    assert again(error).args[0] == error.args[0]
    many = ExceptionGroup("many", [ValueError(f"{n:>200}") for n in range(20_000)])
    large = ExceptionGroup("large", [ValueError(str(n) * MIB) for n in range(10)])
    assert max(len(encode_error(each)) for each in (error, many, large)) < 4.1 * MIB
    assert again(large).exceptions[0].args == large.exceptions[0].args
    with pytest.raises(Refused, match="exceeds the limit"):
        again(many)


# Stored data of 0.4.0

WRITE_ERRORS = """
import subprocess, sys, urllib.error, email, httpx, requests
from collections import namedtuple

def errors():
    request = httpx.Request("GET", "http://localhost/")
    response = httpx.Response(402, json=[1], headers={"Retry-After": "7"}, request=request)
    headers = email.message_from_string("Retry-After: 7\\nSet-Cookie: a")
    return [
        subprocess.CalledProcessError(2, ["make"], "out", "x" * 9000),
        ValueError(list(range(250)), {"a": {"b": [1, (2,)]}}, namedtuple("Pair", "a b")(1, 2)),
        httpx.HTTPStatusError("failed", request=request, response=response),
        urllib.error.HTTPError("http://localhost/", 429, "Slow", headers, None),
        ExceptionGroup("group", [urllib.error.URLError(OSError(2, "b"))]),
    ]

def check(process, values, status, http, group):
    assert (process.returncode, process.cmd, process.output) == (2, ["make"], "out")
    assert values.args[1] == {"a": {"b": [1, (2,)]}}
    response = status.response
    assert (response.status_code, response.json(), response.text) == (402, [1], "[1]")
    assert (response.headers["retry-after"], status.request.url) == ("7", "http://localhost/")
    assert (http.code, http.reason, http.headers["retry-after"]) == (429, "Slow", "7")
    assert group.exceptions[0].reason.errno == 2

if __name__ == "__main__":  # release 0.4.0
    from embedq.jobs.stored_errors import encode_error

    sys.stdout.buffer.write(b"\\n".join(map(encode_error, errors())))
"""


@pytest.fixture
def stored_by_0_4_0(release_envs, tmp_path):
    """A function that runs a program with release 0.4.0 and returns its output."""

    def run(program):
        command, env = [sys.executable, "-c", program], release_envs["0.4.0"]
        return subprocess.check_output(command, env=env, cwd=tmp_path, timeout=TIMEOUT_S)

    return run


@pytest.mark.slow
def test_errors_that_0_4_0_has_stored_are_read(stored_by_0_4_0):
    exec(WRITE_ERRORS, shared := {"__name__": "errors"})
    output = stored_by_0_4_0(WRITE_ERRORS)
    process, values, _, http_error, _ = found = [
        decode_error(x, READER) for x in output.splitlines()
    ]
    shared["check"](*found)
    assert (process.stderr, values.args[0]) == ("x" * 4096, list(range(100)))
    assert http_error.headers.get("Set-Cookie") is None
    http_error.close()


SUSPENSION = """
import sys
from embedq.jobs.stored_errors import encode_error
from embedq.jobs.waits import JobSuspended

error = RuntimeError("the step was interrupted")
error.__cause__ = JobSuspended()
sys.stdout.buffer.write(encode_error(error))
"""


@pytest.mark.slow
def test_class_that_has_moved_since_0_4_0_is_found(stored_by_0_4_0):
    error = decode_error(stored_by_0_4_0(SUSPENSION), READER)
    assert type(error.__cause__) is JobSuspended


def test_part_that_a_released_host_has_redacted_is_refused():
    data = encode_error(ValueError("ann@example.com", 7))
    rebuilt = decode_error(data.replace(b"ann@example.com", b"[hidden]"), READER)
    assert rebuilt.args[1] == 7
    assert str(rebuilt) == "('[hidden]', 7)"
    assert "[hidden]" in repr(rebuilt)
    with pytest.raises(Refused, match="redacted"):
        len(rebuilt.args[0])
    assert again(ValueError("[hidden]")).args == ("[hidden]",)
