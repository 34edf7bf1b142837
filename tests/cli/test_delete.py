"""`embedq delete`, and the detection of groups that were created by mistake."""

import re
import shlex
from contextlib import nullcontext

import pytest

from embedq import Broker
from embedq.cli import output


@pytest.fixture(params=["no host", "running host"])
def host(request, embedq):
    with Broker(embedq.db) if request.param == "running host" else nullcontext() as broker:
        if broker is not None:
            broker.wait_until_served()
        yield


@pytest.mark.usefixtures("host")
def test_delete_removes_only_the_named_queue(embedq):
    embedq.ok("put", "q", "a\nb", "--lines")
    embedq.ok("put", "other", "x")
    assert embedq.json("delete", "q", "--yes")["removed"] == 2
    assert [queue["name"] for queue in embedq.json("queues")["queues"]] == ["other"]
    assert embedq.error("delete", "q", "--yes")[1]["code"] == "queue_not_found"
    embedq.ok("check")


def test_nothing_is_deleted_without_confirmation_or_for_an_unknown_group(embedq, monkeypatch):
    embedq.dead_letter("q", b"a", b"b")
    embedq.ok("put", "q", "x")
    assert embedq("delete", "q").exit_code == 2
    for group in ("typo", ""):
        assert embedq("delete", "q", "--group", group, "--yes").exit_code == 1
    monkeypatch.setattr(output, "_is_interactive", lambda: True)
    declined = embedq("delete", "q", stdin="n\n")
    assert declined.exit_code == 130
    assert "1 message and 2 dead letters" in declined.stderr
    assert embedq.bodies() == ["x"]


@pytest.mark.usefixtures("host")
def test_mistyped_group_is_reported_and_the_suggested_command_removes_it(embedq):
    embedq.ok("put", "q", "a")
    assert embedq("get", "q").stderr == ""
    assert "created group 'typo'" in embedq("get", "q", "--group", "typo").stderr
    assert "created" not in embedq("get", "q", "--group", "typo").stderr
    embedq.ok("put", "q", "b")
    embedq.ok("get", "q")
    assert embedq.bodies() == ["b"]
    (finding,) = [each for each in embedq.json("doctor")["findings"] if "'typo'" in each["what"]]
    assert finding["severity"] == "warning"
    embedq.ok(*shlex.split(re.search("`embedq (.*)`", finding["hint"])[1]), "--yes")
    assert embedq.bodies() == []


def test_json_output_reports_a_new_group(embedq):
    embedq.ok("put", "q", "a")
    assert embedq.json("get", "q", "--group", "first")["group_created"]
    assert embedq.error("get", "q")[1]["details"]["group_created"]


def test_deleting_the_only_group_keeps_the_messages(embedq):
    embedq.ok("put", "q", "a\nb", "--lines")
    embedq.ok("get", "q", "--group", "typo")
    embedq.ok("delete", "q", "--group", "typo", "--yes")
    assert embedq.ok("get", "q") == "b"


def test_doctor_does_not_suggest_deleting_a_backlog_that_predates_a_mistyped_group(embedq):
    embedq.ok("put", "q", "a\nb", "--lines")
    embedq.ok("get", "q")
    embedq("get", "q", "--group", "defalt")
    (finding,) = [each for each in embedq.json("doctor")["findings"] if "'q'/" in each["what"]]
    assert "--group default" not in finding["hint"]
    assert "'defalt'" in finding["what"]
