"""Grouping, redriving, purging and editing dead letters."""

import threading

import pytest

from embedq import Retry, RetryPolicy, current_job, gather, step, wait_for
from embedq.errors import InvalidPayload, JobFailed, UnknownMessage
from embedq.message import UniqueKey
from embedq.storage.writer import Writer
from embedq.support.fingerprints import fingerprint
from embedq.web import error_groups
from embedq.web.views import dead_letters
from tests.web.harness import dead_letter, fail_next, links, text_of


def reject_many(queue, count):
    queue.put_many(range(count))
    queue.settle(queue.get_many(count), "reject", reason="bad order")


def test_groups_use_the_shared_fingerprint_and_are_sorted_by_size(client, orders):
    for error in [ValueError("order 1"), ValueError("order 22"), KeyError("sku")]:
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


def test_redrive_edited_validates_the_body_and_commits_once(orders, monkeypatch):
    original = dead_letter(orders, {"total": -1})
    with pytest.raises(InvalidPayload):
        orders.dead.redrive_edited(original, b"{")
    committers, run = [], Writer.run  # `stats().commits` would include those of the maintenance

    def record(writer, task):
        committers.append(threading.get_ident())
        return run(writer, task)

    monkeypatch.setattr(Writer, "run", record)
    receipt = orders.dead.redrive_edited(original, b"{}")
    assert committers.count(threading.get_ident()) == 1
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
    assert "4 dead letters redriven. 1 skipped: another call holds the unique key" in response.text
    assert (len(orders.dead), orders.stats().length) == (1, 4)
    fields = {"queue": "orders", "number": orders.dead.list()[0].number}
    for action in ("/dead/redrive", "/dead/edit"):
        response = client.post(action, **fields, body='{"job":"orders"}')
        assert (response.status_code, "unique key" in response.text) == (400, True)
    assert len(orders.dead) == 1


def fail_all(*handles):
    for handle in handles:
        with pytest.raises(JobFailed):
            handle.result(60)


@pytest.mark.slow
def test_timeouts_of_different_jobs_are_purged_separately(broker, client):
    release = threading.Event()
    options = {"queue": "jobs", "timeout": 0.02, "retry": RetryPolicy(1), "concurrency": 4}
    scan, mail = (
        broker.job(name=n, **options)(lambda: release.wait(60)) for n in ("scan", "mail")
    )
    try:
        fail_all(scan.enqueue(), scan.enqueue(), mail.enqueue())
    finally:
        release.set()
    page = client.page("/dead")
    largest, _ = links(page, "/dead/group")
    assert len(client.all_rows(largest)) == 2
    # Without a subgroup, the page lists all jobs with the fingerprint.
    assert len(client.all_rows(f"/dead/group?queue=jobs&fingerprint={largest[-12:]}")) == 3
    confirmation = client.follow(client.page(largest), "/dead/purge")
    assert "Purge 2 dead letters?" in confirmation
    assert "Job scan" in confirmation
    client.submit(confirmation)
    assert [job.name for job in broker.jobs.list(state="failed")] == ["mail"]


def test_workflows_are_grouped_by_their_underlying_cause(broker, client):
    def nested(depth, error):
        return nested_again(depth, error) if depth else {}["key"] if error == "key" else 1 / 0

    def nested_again(depth, error):
        return nested(depth - 1, error)

    @broker.job(name="child", retry=RetryPolicy(1))
    def child(error: str, depth: int):
        nested(depth, error)

    @broker.job(name="parent", retry=RetryPolicy(1))
    def parent(error: str, depth: int = 0):
        if error in {"approval", "payment"}:
            wait_for(error, timeout=0.001)
        gather("children", [child.call(error, depth)])

    calls = [("key",), ("zero",), ("key", 30), ("zero", 30), ("approval",), ("payment",)]
    fail_all(*[parent.enqueue(*call) for call in calls * 2])
    page = client.page("/dead")
    groups = [client.page(url) for url in links(page, "/dead/group")]
    parents = [text_of(group) for group in groups if "Job parent" in group]
    assert ["2 dead letters" in text for text in parents] == [True] * len(calls)
    assert sum("caused by child (KeyError: 'key')" in text for text in parents) == 2


def test_replayed_step_errors_are_grouped_by_their_message(broker, client):
    def charge(problem):
        raise ValueError(problem)

    @broker.job(name="order", retry=RetryPolicy(2, base=0))
    def order(problem: str):
        try:
            step.using(retry=RetryPolicy(1))("charge", charge, problem)
        except ValueError:
            if current_job().attempt > 1:
                raise
        raise Retry(0)

    fail_all(*[order.enqueue(each) for each in ("card declined", "no stock") * 2])
    groups = links(client.page("/dead"), "/dead/group")
    assert [len(client.all_rows(url)) for url in groups] == [2, 2]


def test_chained_errors_and_consumer_groups_are_separate(client, orders):
    for cause in (KeyError("sku"), OSError("down"), KeyError("price")):
        error = ValueError("failed")
        error.__cause__ = cause
        dead_letter(orders, "body", error)
    assert len(links(client.page("/dead"), "/dead/group")) == 2
    orders.dead.purge(all=True)
    orders.group("audit", start="end")
    dead_letter(orders, "body")
    fail_next(orders, ValueError("card declined"), "audit")
    assert len(links(client.page("/dead"), "/dead/group")) == 2


def test_group_is_redriven_in_put_order(client, orders, monkeypatch):
    monkeypatch.setattr(dead_letters, "_BATCH_SIZE", 2)
    orders.put_many(range(5))
    for delivery in reversed(orders.get_many(5)):
        delivery.reject("bad order")
    client.submit(client.follow(client.page("/dead"), "/dead/redrive"))
    assert [delivery.body for delivery in orders.get_many(5)] == [0, 1, 2, 3, 4]
