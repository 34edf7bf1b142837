"""Results keep the standard types for Python readers, and are plain JSON for all others."""

import json
import logging
from dataclasses import dataclass
from datetime import date, datetime, time
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import pydantic
import pytest

import embedq
import embedq.web
from embedq import Broker, InvalidPayload, JobFailed, JobStatus, RetryPolicy
from embedq.broker.redaction.redactor import Redactor
from embedq.jobs.encoding.results import decode_result, encode_result, is_mismatch
from embedq.jobs.encoding.step_codecs import step_codec
from embedq.jobs.encoding.values import UNTYPED, result_codec
from tests.cli.conftest import Command
from tests.jobs.deploy import declare_in_worker
from tests.jobs.encoding.generated_values import BERLIN, Color, exact_form
from tests.processes import TIMEOUT_S
from tests.web.api_harness import Api
from tests.web.harness import TOKEN, Client

VALUE = {
    7: (Decimal("1.50"), b"ab"),
    (1, 2): {UUID(int=7)},
    "at": [datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=BERLIN), time(9, tzinfo=BERLIN), date.min],
}
JSON = {
    "7": ["1.50", "YWI="],
    "[1,2]": [str(UUID(int=7))],
    "at": ["2027-10-31T02:30:00+01:00", "09:00:00", "0001-01-01"],
}


def load():
    logging.getLogger("shop").info("loading")  # the records are sent together with the result
    return VALUE


async def aload():
    return VALUE


def parent():
    found = [embedq.step("load", load), *embedq.gather("all", [JOBS["load"].call()])]
    found.append(embedq.first("first", calls=[JOBS["load"].call()])[1])
    return [exact_form(each) == exact_form(VALUE) for each in found], found[0]


async def aparent():
    found = [await embedq.astep("load", aload)]
    found += await embedq.agather("all", [JOBS["load"].call()])
    found.append((await embedq.afirst("first", calls=[JOBS["load"].call()]))[1])
    return [exact_form(each) == exact_form(VALUE) for each in found], found[0]


JOBS = {}


def declare(broker, pool):
    options = {"job_logs": "info", "retry": RetryPolicy(1)}
    options |= {"pool": "process", "concurrency": 1} if pool == "processes" else {}
    JOBS["load"] = broker.job(aload if pool == "tasks" else load, name="load", **options)
    return broker.job(aparent if pool == "tasks" else parent, name="parent", **options)


@pytest.mark.parametrize(
    "pool", ["threads", "tasks", pytest.param("processes", marks=pytest.mark.slow)]
)
def test_steps_children_and_handles_receive_the_types(deploy_pool, pool):
    broker, job = deploy_pool(declare, pool)
    broker.start()
    assert exact_form(job.enqueue().result(TIMEOUT_S)) == exact_form(([True] * 3, VALUE))
    named = broker.jobs.named("load").enqueue()
    assert exact_form(named.result(TIMEOUT_S)) == exact_form(VALUE)


def test_large_step_result_is_replayed_with_its_types(broker):
    rows = [(n, Decimal(n) if n % 3 else None) for n in range(30_000)]

    @broker.job
    def job():
        found = embedq.step("rows", lambda: rows)
        embedq.sleep("pause", 0.01)
        return found == rows

    assert job.enqueue().result(TIMEOUT_S) is True


@pytest.mark.parametrize("redact", [None, ["unrelated"]])
def test_other_readers_show_plain_json(path, redact):
    with Broker(path, redact=redact) as broker:
        handle = broker.job(lambda: VALUE, name="shop.load").enqueue()
        handle.result(TIMEOUT_S)
        assert handle.status().result == handle.status().to_dict()["result"] == JSON
        assert Api.asgi(broker).status(handle.id)["result"] == JSON
        page = Client(embedq.web.app(broker, token=TOKEN)).get("/job", id=handle.id).text
        assert "YWI=" in page
        assert "Berlin" not in page
    command = Command(path)
    assert command.json("jobs", "show", handle.id)["result"] == JSON
    lines = command.ok("jobs", "show", handle.id).splitlines()
    [shown] = [line.removeprefix("result") for line in lines if line.startswith("result")]
    assert json.loads(shown.lstrip(": ")) == JSON


def test_redaction_leaves_nothing_of_a_hidden_value(path):
    born = datetime(1990, 1, 1, tzinfo=BERLIN)
    with Broker(path, redact_args=["born"]) as broker:

        @broker.job(name="register")
        def register(born: datetime):
            return {"born": {"hunter2": born}, "id": Decimal(5)}

        handles = [register.enqueue(born), register.enqueue(born=born)]
        for handle in handles:
            assert handle.result(TIMEOUT_S)["born"]["hunter2"].tzinfo is BERLIN
            view = broker.holder.view
            record = view.job_get(view.ids.decode(handle.id))
            redactor = Redactor(view.redaction_rules())
            assert b"Berlin" in record.body
            shown = repr([redactor.job(record), redactor.arguments(record.body)])
            assert [each for each in ("Berlin", "1990", "hunter2") if each in shown] == []
            assert redactor.job(record).result == b'{"born":"[hidden]","id":"5"}'


def test_enum_without_an_annotation_is_read_as_its_value_like_other_classes(
    embedq_sandbox, caplog
):
    broker = Broker("app.db")
    handle = broker.job(lambda: [Color.RED], name="color").enqueue()
    assert handle.result() == ["red"]
    assert "`-> list[tests.jobs.encoding.generated_values.Color]`" in caplog.text
    corrected = Broker("app.db")
    corrected.job(returning(list[Color]), name="color")
    assert corrected.get_job(handle.id).result() == [Color.RED]


@dataclass
class Receipt:
    id: str
    tags: list[str]
    details: dict


class Response(pydantic.BaseModel):
    details: dict
    seen: datetime | None = pydantic.Field(None, exclude=True)


ID, AT = UUID(int=5), datetime(2027, 1, 5, tzinfo=BERLIN)


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (Receipt, Receipt(ID, {"a"}, {"b": ID}), Receipt(str(ID), ["a"], {"b": ID})),
        (Receipt, Receipt("a", [], {1: ID}), Receipt("a", [], {1: ID})),
        (list[datetime], {AT}, [AT]),
        (tuple[datetime, str], (AT, AT), (AT, AT.isoformat())),
        (dict[str, Any], {7: (ID,)}, {"7": (ID,)}),
        (Response, Response(details={"tag": b"y"}), Response(details={"tag": b"y"})),
        (Response, Response(details={}, seen=AT), Response(details={})),
        (dict, Receipt(ID, [], {}), {"id": str(ID), "tags": [], "details": {}}),
    ],
)
def test_stored_types_apply_only_where_the_annotation_allows_them(annotation, value, expected):
    codec = result_codec(returning(annotation), is_job=True)
    received = decode_result(codec, encode_result(codec, value, ""), "", str)
    assert exact_form(received) == exact_form(expected)


def test_annotation_that_is_added_later_decides_the_type():
    codec = result_codec(returning(str), is_job=True)
    assert decode_result(codec, encode_result(UNTYPED, ID, ""), "", str) == str(ID)


def test_failure_handler_of_a_parent_receives_plain_json(embedq_sandbox):
    broker = Broker("app.db")

    @broker.job(retry=RetryPolicy(1))
    def book(at: datetime):
        embedq.step("load", load)
        raise OSError

    @book.on_failure
    @broker.job(name="handler")
    def handler(job: JobStatus):
        return job.args, job.result

    with pytest.raises(JobFailed):
        book.enqueue(datetime(2027, 1, 5, tzinfo=BERLIN)).result()
    embedq_sandbox.run_until_idle()
    [call] = broker.jobs.list(name="handler")
    assert broker.get_job(call.id).result() == (["2027-01-05T00:00:00+01:00"], None)


def returning(annotation):
    def function(): ...

    function.__annotations__["return"] = annotation
    return function


@pytest.mark.parametrize("annotation", [object, dict, dict[str, list[int]]], ids=repr)
def test_plain_json_is_stored_without_a_trailer(annotation):
    codec = result_codec(returning(annotation), is_job=True)
    assert encode_result(codec, {"a": [1]}, "") == b'{"a":[1]}'


@pytest.mark.parametrize("name", ["os.system", "subprocess.Popen", ["class", "this.Zen"]])
def test_stored_name_is_never_imported(name):
    data = b'"echo"\x1e{"types":%b}' % json.dumps(name).encode()
    with pytest.raises(InvalidPayload):
        decode_result(UNTYPED, data, "", str)


class Stream: ...


@pytest.mark.parametrize(
    ("annotation", "stored", "value"),
    [
        (object, b'{"7":[1,"1.50"]}', {"7": [1, "1.50"]}),
        (dict[int, Decimal], b'{"7":"1.50"}', {7: Decimal("1.50")}),
        (bytes | Stream, b'[\t"YWI=","YWI="]', [b"ab", "YWI="]),
        (Decimal | Stream, b'"1.50"', Decimal("1.50")),
        (date, b'"2027-01-04"\t', date(2027, 1, 4)),
        (bytes, b'\t"YWI="\t', b"ab"),
        (str, b"\tnull", None),
    ],
)
def test_job_result_of_0_10_0_is_read_as_before(annotation, stored, value):
    codec = result_codec(returning(annotation), is_job=True)
    assert exact_form(decode_result(codec, stored, "", str)) == exact_form(value)


@pytest.mark.parametrize(
    ("annotation", "stored"), [(str, b"null\t"), (str, b'\t"YWI="\t'), (bytes, b'"YWI="\t')]
)
def test_mismatch_of_0_10_0_still_raises(annotation, stored):
    assert is_mismatch(stored)
    with pytest.raises(InvalidPayload, match="succeeded"):
        decode_result(result_codec(returning(annotation), is_job=True), stored, "", str)


def test_step_result_of_0_10_0_is_read_as_before():
    codec = step_codec(returning(Decimal | Stream))
    assert repr(codec.decode(b'[150E-2,1.5,\t"YWI="]', "")) == "[Decimal('1.50'), 1.5, b'ab']"


declared = declare_in_worker()


def test_nested_sets_keep_their_types_in_a_process_with_another_order():
    value, codec = {frozenset("az"), frozenset({"m", Path("n")})}, UNTYPED
    stored = encode_result(codec, value, "the result")
    for order in (b'["a","z"]', b'["z","a"]'):
        data = stored.replace(b'["a","z"]', order).replace(b'["z","a"]', order)
        assert decode_result(codec, data, "the result", str) == value
