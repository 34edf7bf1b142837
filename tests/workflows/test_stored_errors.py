"""An exception that is stored as JSON and built again."""

import email
import enum
import http
import io
import json
import sqlite3
import subprocess
import sys
import urllib.error
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from types import SimpleNamespace
from uuid import UUID

import httpx
import msgspec
import pydantic
import pytest
import requests

from embedq import JobFailed, Retry
from embedq.jobs.stored_errors import decode_error, encode_error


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
        self.request, self._token = SimpleNamespace(password="x"), "private"

    def read(self):
        return "payment required"


def raised(function, *args):
    try:
        function(*args)
    except Exception as error:  # noqa: BLE001
        return error
    raise AssertionError("it did not raise")


def again(error):
    return decode_error(encode_error(error), pytest.fail)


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
    assert vars(rebuilt.response) == {"status_code": 402, "status": 402}
    assert rebuilt.response.status is http.HTTPStatus.PAYMENT_REQUIRED
    with pytest.raises(AttributeError, match="read the value inside the step"):
        rebuilt.response.read()


def test_dataclass_keeps_its_fields():
    record = make_dataclass("Record", ["amount", "days", "inner"])
    info = record(Decimal("1.5"), [date(2030, 1, 1)], record(1, 2, None))
    assert again(ValueError(info)).args[0] == info


def test_http_error_keeps_its_response_but_no_credentials():
    url, headers = "http://localhost/", {"Retry-After": "7", "Set-Cookie": "secret"}
    request = httpx.Request("POST", url, headers={"X-Auth": "secret"}, content=b"secret")
    original = httpx.Response(402, json={"code": "funds"}, headers=headers, request=request)
    error = raised(original.raise_for_status)
    response = again(error).response
    assert (response.status_code, response.json()) == (402, {"code": "funds"})
    assert (response.text, response.headers["Retry-After"]) == (original.text, "7")
    assert (again(error).request.url, response.is_client_error) == (url, True)
    assert b"secret" not in encode_error(error)


def test_error_of_requests_keeps_its_response_but_no_credentials():
    original = requests.Response()
    original.url, original.status_code = "http://localhost/", 402
    original.raw = io.BytesIO(b'{"code": "funds"}')
    original.headers.update({"Retry-After": "7", "Set-Cookie": "secret"})
    original.request = requests.Request("POST", original.url, {"X-Auth": "secret"}).prepare()
    text, error = original.text, raised(original.raise_for_status)  # reads the body
    rebuilt = again(error)
    assert (type(rebuilt), str(rebuilt)) == (requests.HTTPError, str(error))
    response = rebuilt.response
    assert (response.status_code, response.ok, response.json()) == (402, False, {"code": "funds"})
    assert (response.text, response.headers["retry-after"]) == (text, "7")
    assert b"secret" not in encode_error(error)


def test_errors_of_libraries_with_special_constructors():
    headers = email.message_from_string("Retry-After: 7")
    with urllib.error.HTTPError("http://localhost/", 404, "Not Found", headers, None) as error:
        rebuilt = again(error)
    assert (rebuilt.headers.get("retry-after"), "other" in rebuilt.headers) == ("7", False)
    assert (type(rebuilt), rebuilt.code, str(rebuilt)) == (type(error), 404, str(error))
    invalid = raised(pydantic.TypeAdapter(list[pydantic.PositiveInt]).validate_python, ["x", 0])
    assert again(invalid).errors(include_url=False) == invalid.errors(include_url=False)
    assert str(invalid).splitlines()[:3] == str(again(invalid)).splitlines()[:3]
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


def test_missing_class_becomes_its_base_and_no_unknown_package_is_imported(tmp_path, monkeypatch):
    (tmp_path / "not_imported.py").write_text("class KeywordError(Exception): pass")
    monkeypatch.syspath_prepend(tmp_path)
    error = type("KeywordError", (KeyError,), {"__module__": "elsewhere"})("text")
    rebuilt = decode_error(encode_error(error).replace(b"elsewhere", b"not_imported"), pytest.fail)
    assert type(rebuilt) is KeyError
    assert "not_imported" not in sys.modules


def test_stored_name_of_a_function_is_not_called():
    data = encode_error(ValueError("1")).replace(b'"builtins","ValueError"', b'"sys","exit"')
    with pytest.raises(pytest.fail.Exception, match="alias"):
        decode_error(data, pytest.fail)


def test_size_is_bounded():
    cycle = []
    cycle += [cycle] * 50
    error = ValueError("\ud800" + "x" * 10**6, cycle, [["y" * 5000] * 200] * 200)
    error.__cause__ = error
    assert len(encode_error(error)) < 200_000
    assert again(error).args[0].startswith("\\ud800xxx")
