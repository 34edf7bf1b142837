"""Grouping, redriving, purging and editing dead letters."""

import pytest

from embedq.errors import InvalidPayload, UnknownMessage
from embedq.message import UniqueKey
from embedq.support.fingerprints import fingerprint
from embedq.web import error_groups
from embedq.web.views import dead_letters
from tests.web.harness import dead_letter, fail_next, links, text_of


def reject_many(queue, count):
    queue.put_many(range(count))
    queue.settle(queue.get_many(count), "reject", reason="bad order")


def test_groups_use_the_shared_fingerprint_and_are_sorted_by_size(client, orders):
    for error in [ValueError("declined"), ValueError("expired"), KeyError("sku")]:
        dead_letter(orders, "body", error)
    errors = [letter.attempts[-1].error for letter in orders.dead.list()[1:]]
    expected = [fingerprint(each.type, each.message, each.traceback) for each in errors]
    assert [url[-12:] for url in links(client.page("/dead"), "/dead/group")] == expected


@pytest.mark.parametrize(("action", "requeued"), [("/dead/redrive", 30), ("/dead/purge", 0)])
def test_group_action_affects_only_what_was_confirmed(
    client, orders, monkeypatch, action, requeued
):
    monkeypatch.setattr(dead_letters, "_BATCH_SIZE", 7)
    dead_letter(orders, "another error")
    reject_many(orders, 30)
    confirmation = client.follow(client.page("/dead"), action)
    assert "30 dead letters?" in confirmation
    reject_many(orders, 2)
    assert "30 dead letters" in client.submit(confirmation).text
    assert ">0 dead letters" in client.submit(confirmation).text
    assert (len(orders.dead), orders.stats().length) == (3, requeued)


@pytest.mark.parametrize("remove_group", [False, True])
def test_purge_keeps_the_dead_letter_of_another_group(client, orders, remove_group):
    orders.group("default", start="end")
    audit = orders.group("audit", start="end")
    dead_letter(orders, "body")
    fail_next(orders, KeyError("sku"), "audit")
    if remove_group:
        audit.remove()
    assert client.post("/dead/purge", queue="orders", number=2).status_code == 200
    assert [letter.group for letter in orders.dead.list()] == ["default"]


def test_index_follows_changes_made_elsewhere(client, orders):
    first = dead_letter(orders, 1)
    dead_letter(orders, 2)
    assert "orders 2 " in text_of(client.page("/dead"))
    orders.dead.purge(first)
    dead_letter(orders, 3, KeyError("sku"))  # the total is unchanged
    assert text_of(client.page("/dead")).count("orders 1 ") == 2


def test_each_dead_letter_is_indexed_once_in_bounded_steps(client, orders, monkeypatch):
    indexed, original = [], error_groups.fingerprint_of
    monkeypatch.setattr(error_groups, "fingerprint_of", lambda r: indexed.append(r) or original(r))
    monkeypatch.setattr(error_groups, "_READ_BATCH", 20)
    monkeypatch.setattr(dead_letters, "INDEX_BUDGET", 40)
    reject_many(orders, 60)
    assert "40 of 60" in client.page("/dead")
    (group,) = links(client.page("/dead"), "/dead/group")
    assert client.all_rows(group) == [str(number) for number in range(60, 0, -1)]
    assert len(indexed) == 60


def test_edit_replaces_the_body_and_keeps_the_options(client, orders):
    original = dead_letter(orders, {"total": -1}, headers={"tenant": "a"}, priority=4)
    form = client.page("/dead/edit", queue="orders", number=1)
    invalid = client.submit(form, body="{my edits")
    assert (invalid.status_code, len(orders.dead)) == (400, 1)
    assert "{my edits</textarea>" in invalid.text
    assert client.submit(form, body='{\r\n "total": 1.10\r\n}').status_code == 200
    assert client.submit(form, body="{}").status_code == 404
    (message,) = orders.peek()
    assert (message.body, message.priority) == (b'{"total":1.10}', 4)
    assert message.headers == {"tenant": "a", "redriven-from": original}
    assert orders.get(timeout=0).body == {"total": 1.1}  # verifies the checksum


@pytest.mark.parametrize("body", [b"\xff", "a\r\nb", "x" * 70_000], ids=len)
def test_bodies_that_would_not_round_trip_cannot_be_edited(client, orders, body):
    dead_letter(orders, body)
    assert client.post("/dead/edit", queue="orders", number=1, body="x").status_code == 409


def test_redrive_edited_validates_the_body_and_commits_once(broker, orders):
    original = dead_letter(orders, {"total": -1})
    with pytest.raises(InvalidPayload):
        orders.dead.redrive_edited(original, b"{")
    commits = broker.stats().commits
    receipt = orders.dead.redrive_edited(original, b"{}")
    assert broker.stats().commits == commits + 1
    assert [message.id for message in orders.peek()] == [receipt.id]
    with pytest.raises(UnknownMessage):
        orders.dead.redrive_edited(original, b"{}")


def test_redrive_reports_jobs_whose_unique_key_is_held(client, broker, orders, monkeypatch):
    monkeypatch.setattr(dead_letters, "_BATCH_SIZE", 2)
    broker.backend.admin.job_register("orders")
    for key in "aabcd":
        orders.put({"job": "orders"}, unique_key=UniqueKey(key))
        orders.get(timeout=0).reject("failed")
    response = client.submit(client.follow(client.page("/dead"), "/dead/redrive"))
    assert "4 dead letters moved and 1 skipped" in response.text
    assert (len(orders.dead), orders.stats().length) == (1, 4)
    fields = {"queue": "orders", "number": orders.dead.list()[0].number}
    for action in ("/dead/redrive", "/dead/edit"):
        response = client.post(action, **fields, body='{"job":"orders"}')
        assert (response.status_code, "unique key" in response.text) == (400, True)
    assert len(orders.dead) == 1
