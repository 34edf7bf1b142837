"""Which dead letters form one error group."""

from contextlib import suppress

import msgspec
import pytest

import embedq.web
from embedq import Broker, JobFailed, Reject, RetryPolicy, gather
from embedq.access.records import DeadCause
from embedq.message import AttemptRecord, ErrorInfo
from embedq.web.error_groups import fingerprint_of, subgroup_of
from embedq.web.views import dead_letters
from tests.web.harness import TOKEN, Client, dead_letter, links, text_of

FRAME = '  File "/app/shop.py", line 7, in ship\n    raise error\n'
DIFFERENT = [
    ("test order", "card declined"),
    ("can't find the address, don't retry", "can't charge the card, don't retry"),
    ('400: {"error": "card declined"}', '400: {"error": "test order"}'),
    ("1 invalid field\naddress is missing", "1 invalid field\ntotal is negative"),
    ("订单17已取消", "订单17缺少地址"),
    ("HTTP 404", "HTTP 500"),
    ("request 7 failed: status_code=429", "request 8 failed: status_code=400"),
    ("no response from https://bank.example/pay", "no response from https://mail.example/pay"),
    ("invalid read/write/seek", "invalid read/lock/seek"),
]
EQUAL = [
    ("order 7 is late by 1.5 s", "order 4711 is late by -20 s"),
    ("no customer cus_Nf3kLm", "no customer cus_9XyzAb"),
    ("no 123e4567-abcd-4fed-face-426614174000", "no 00000000-12d3-4456-a456-abcdefabcdef"),
    ("cannot mail ann@example.com", "cannot mail bob.smith+shop@example.org"),
    ("unknown currency 'XYZ'", 'unknown currency "ABC"'),
    ("no stock for [1, 22, 3]", "no stock for [4]"),
    ("expired at 2027-01-08T10:45:52.120", "expired at 2026-12-31T00:00:00"),
    ("HTTP 503 after 120 ms", "HTTP 503 after 450 ms"),
    ("no response from https://shop.example/ann?a=b", "no response from https://shop.example/bob"),
    ("cannot parse /data/ann/in.csv", "cannot parse /data/bob/out.csv"),
    ("cannot parse C:\\data\\ann.csv", "cannot parse C:\\data\\bob.csv"),
    ("No such file: '/data/Ann Lee.pdf'", "No such file: '/data/Bob Roe.pdf'"),
]


def group_of(error):
    attempt = AttemptRecord(1, started_ms=1, ended_ms=2, outcome=None, worker="", error=error)
    row = DeadCause(1, "max_attempts", "", msgspec.msgpack.encode([attempt]), 1, "")
    return fingerprint_of(row), subgroup_of(row)


def raised(message):
    return ErrorInfo("ValueError", message, FRAME)


def without_traceback(message):
    return ErrorInfo("ValueError", message)


def chained(message):
    error = RuntimeError("cannot ship")
    with suppress(ValueError):
        error.__cause__ = ValueError(message)
        raise error.__cause__
    return ErrorInfo.from_exception(error, limit=20_000)


@pytest.mark.parametrize("stored", [raised, without_traceback, chained])
def test_messages_separate_groups_unless_only_their_values_differ(stored):
    merged = [pair for pair in DIFFERENT + EQUAL if len({group_of(stored(m)) for m in pair}) == 1]
    assert merged == EQUAL


def test_long_messages_are_compared_beyond_what_the_list_shows():
    start = "the request failed " * 20
    assert group_of(raised(f"{start}no stock")) != group_of(raised(f"{start}no address"))
    assert group_of(raised("row 1 failed; " * 200)) == group_of(raised("row 1000 failed; " * 200))


@pytest.mark.parametrize(
    "file", ["/lib/embedq/jobs/waits.py", "/lib/embedq/jobs/workflows/waits.py", "/moved/waits.py"]
)
def test_groups_of_waits_and_steps_do_not_depend_on_the_path_of_a_module(file):
    frame = f'  File "{file}", line 1, in failure\n'
    errors = [
        ErrorInfo("TimeoutError", "signal 'approval' did not arrive before the timeout", frame),
        ErrorInfo("TimeoutError", "signal 'item-1' did not arrive before the timeout", frame),
        ErrorInfo("TimeoutError", "signal 'payment' did not arrive before the timeout", frame),
        ErrorInfo("ValueError", "card declined", frame),
        ErrorInfo("ValueError", "no stock", frame),
    ]
    assert len({*map(group_of, errors)}) == len(errors)


def test_spark_errors_are_grouped_by_their_root_cause():
    def spark(host, cause):
        message = (
            f"Job aborted on {host}\n\tat org.apache.spark.A.run(A.scala)\nCaused by: {cause}"
        )
        return group_of(ErrorInfo("py4j.protocol.Py4JJavaError", message, FRAME))

    assert spark("east", "disk full") == spark("west", "disk full") != spark("east", "no table")


def test_reasons_of_rejections_with_the_same_cause_are_separate_and_shown(broker, client):
    @broker.job(name="child")
    def child(reason: str):
        raise Reject(reason) from KeyError("sku")

    @broker.job(name="parent", retry=RetryPolicy(1))
    def parent(reason: str):
        gather("children", [child.call(reason)])

    for reason in ("no address", "test order") * 2:
        with suppress(JobFailed):
            parent.enqueue(reason).result(60)
    page = client.page("/dead")
    assert [len(client.all_rows(url)) for url in links(page, "/dead/group")] == [2] * 4
    assert "Job child, rejected: test order" in text_of(page)


def test_action_on_a_whole_fingerprint_says_that_it_has_several_errors(client, orders):
    dead_letter(orders, 1, ValueError("no address"))
    (url,) = links(client.page("/dead"), "/dead/group")
    assert links(client.page(url), "/dead/group") == []
    dead_letter(orders, 2, ValueError("test order"))
    everything = client.follow(client.page(url), "/dead/group")
    confirmation = text_of(client.follow(everything, "/dead/purge"))
    assert "Purge 2 dead letters?" in confirmation
    assert "2 groups with different errors" in confirmation


def test_rejections_that_differ_in_a_quoted_phrase_can_be_purged_together(client, orders):
    for reason in ("no address", "unknown customer 'Ann Lee'", "unknown customer 'Bob Roe'"):
        orders.put(1)
        orders.get(timeout=0).reject(reason)
    group = client.follow(client.page("/dead"), "/dead/group")
    client.submit(client.follow(client.follow(group, "/dead/group"), "/dead/purge"))
    assert [letter.detail for letter in orders.dead.list()] == ["no address"]


@pytest.mark.parametrize("action", ["/dead/purge", "/dead/redrive"])
def test_confirmation_lists_the_different_messages_of_a_group(client, orders, action, monkeypatch):
    def confirmation(*keys):
        for key in keys:
            dead_letter(orders, 1, KeyError(key))
        return text_of(client.follow(client.page("/dead"), action))

    assert "different" not in confirmation("sku", "sku")
    assert "2 different error messages: 2 KeyError: 'sku' 1 KeyError: 'zip'" in confirmation("zip")
    text = confirmation(*"abcde")
    assert "7 different error messages, most often:" in text
    assert (text.count("KeyError"), "sample" in text) == (5, False)
    monkeypatch.setattr(dead_letters, "_MESSAGES_COMPARED", 4)
    assert "A sample of 4 has 4 different error messages:" in confirmation()


def test_confirmation_lists_the_different_causes_of_one_message(client, orders):
    for key in ("sku", "zip"):
        error = RuntimeError("cannot ship")
        error.__cause__ = KeyError(key)
        dead_letter(orders, 1, error)
    text = text_of(client.follow(client.page("/dead"), "/dead/purge"))
    for key in ("sku", "zip"):
        assert f"1 RuntimeError: cannot ship caused by KeyError: '{key}'" in text


def test_listed_messages_hide_the_secret_arguments_of_their_own_jobs(path):
    with Broker(path) as broker:

        @broker.job(name="login", retry=RetryPolicy(1))
        def login(password: str):
            raise KeyError(password)

        for password in ("swordfish", "opensesame"):
            with suppress(JobFailed):
                login.enqueue(password).result(60)
    with Broker(path, redact_args=["password"]) as broker:  # the stored errors are not redacted
        client = Client(embedq.web.app(broker, token=TOKEN))
        text = text_of(client.follow(client.page("/dead"), "/dead/purge"))
    assert text.count("KeyError: '[hidden]'") == 2
