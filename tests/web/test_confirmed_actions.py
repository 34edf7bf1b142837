"""An action changes only what its confirmation counted, and its notice says what happened."""

import re
from contextlib import suppress

import pytest

import embedq.web
from embedq import Broker, JobFailed, RetryPolicy
from embedq.access.records import STATES
from embedq.broker.settlement.imported import ImportedLetter
from embedq.envelope.lifecycle import Reason
from embedq.message import Draft
from embedq.payload import TEXT
from embedq.web.application import ACTIONS
from embedq.web.skipped import skipped_sentences
from tests.web.harness import TOKEN, Client, dead_letter, text_of

#: The confirmed actions that name one message, job, schedule or quota.
SINGLE = {
    "/message/cancel",
    "/dead/edit",
    "/job/cancel",
    "/job/cleanup",
    "/job/signal",
    "/schedule/run",
    "/quota/set",
    "/quota/reset",
    "/quota/hold",
}
BULK = [action for action, (confirm, _) in ACTIONS.items() if confirm and action not in SINGLE]


def notice(response):
    """Return the level and the text of the first result on a page."""
    level, text = re.search(r'notice (\w+)" role="status">(.*?)</p>', response.text).groups()
    return level, text_of(text)


def failed(handle):
    with suppress(JobFailed):
        handle.result(60)
    return handle


def failing_job(broker):
    @broker.job(name="charge", retry=RetryPolicy(1))
    def charge():
        raise ValueError("card declined")

    return charge


class Messages:
    def __init__(self, broker):
        self.queue = broker.queue("orders")

    def add(self):
        return self.queue.put("order").id

    def confirm(self, client, action):
        return client.page(action, queue="orders")

    def unchanged(self):
        return {message.id for message in self.queue.peek()}

    def remove(self, id):
        assert self.queue.cancel(id)


class DeadLetters(Messages):
    def add(self):
        return dead_letter(self.queue, "order")

    def confirm(self, client, action):
        return client.follow(client.page("/dead"), action)

    def unchanged(self):
        return {letter.id for letter in self.queue.dead.list()}

    def remove(self, id):
        assert self.queue.dead.purge(id)


class DelayedJobs:
    def __init__(self, broker):
        self.broker, self.job = broker, failing_job(broker)

    def add(self):
        return self.job.using(delay="1d").enqueue().id

    def confirm(self, client, action):
        return client.page(action, all=1)

    def unchanged(self):
        return {job.id for job in self.broker.jobs.list(state="delayed")}

    def remove(self, id):
        assert self.broker.get_job(id).cancel()


class FailedJobs(DelayedJobs):
    def add(self):
        return failed(self.job.enqueue()).id

    def unchanged(self):
        return {job.id for job in self.broker.jobs.list(state="failed")}

    def remove(self, id):
        assert self.broker.queue(self.broker.get_job(id).status().queue).dead.purge(id)


SUBJECTS = {
    "/queue/purge": (Messages, "already processed or removed"),
    "/dead/purge": (DeadLetters, "already redriven or purged"),
    "/dead/redrive": (DeadLetters, "already redriven or purged"),
    "/jobs/run": (DelayedJobs, "already cancelled"),
    "/jobs/cancel": (DelayedJobs, "already cancelled"),
    "/jobs/cleanup": (DelayedJobs, "already cancelled"),
    "/jobs/redrive": (FailedJobs, "no longer stored"),
}


@pytest.mark.parametrize("action", BULK)
def test_bulk_action_is_bounded_by_its_confirmation(location, action):
    with Broker(location, durability="normal") as broker:
        kind, reason = SUBJECTS[action]
        subject, client = kind(broker), Client(embedq.web.app(broker, token=TOKEN))
        counted = [subject.add() for _ in range(3)]
        confirmation = subject.confirm(client, action)
        assert re.search(r"\b3 (messages|dead letters|jobs)", text_of(confirmation))
        later = {subject.add() for _ in range(4)}
        subject.remove(counted[0])

        level, text = notice(client.submit(confirmation))
        assert re.search(r"\b2 (messages|dead letters|jobs)", text)
        assert (level, text.endswith(f". 1 skipped: {reason}.")) == ("warning", True)
        assert subject.unchanged() & {*counted, *later} == later

        level, text = notice(client.submit(confirmation))
        assert level == "warning"
        assert subject.unchanged() & {*counted, *later} == later


def test_queue_purge_through_a_client_is_bounded(location):
    with Broker(location) as host, Broker(location) as other:
        queue, client = host.queue("orders"), Client(embedq.web.app(other, token=TOKEN))
        empty = client.page("/queue/purge", queue="orders")
        queue.put_many(range(3))
        confirmation = client.page("/queue/purge", queue="orders")
        later = queue.put("later")
        assert notice(client.submit(empty)) == ("ok", "0 messages purged.")
        assert notice(client.submit(confirmation)) == ("ok", "3 messages purged.")
        assert [message.id for message in queue.peek()] == [later.id]


@pytest.mark.parametrize("action", ["/jobs/redrive", "/dead/redrive", "/dead/purge"])
def test_job_that_has_failed_again_since_the_confirmation_is_kept(broker, client, action):
    handle = failed(failing_job(broker).enqueue())
    if action == "/jobs/redrive":
        confirmation = client.page(action, id=handle.id)
    else:
        confirmation = client.follow(client.page("/dead"), action)
    broker.jobs.redrive([handle.id])
    queue = broker.queue(failed(broker.get_job(handle.id)).status().queue)
    (letter,) = queue.dead.list()
    level, text = notice(client.submit(confirmation))
    assert (level, "1 skipped" in text, "redriven" in text) == ("warning", True, True)
    assert [each.number for each in queue.dead.list()] == [letter.number]


def test_link_cannot_choose_the_text_of_a_notice(client):
    response = client.get("/dead", done="redriven", count=1, skipped="call.5-held.x-Call 555")
    assert notice(response) == ("ok", "1 dead letter redriven.")
    assert "skipped=" not in client.page("/jobs", done="jobs-redriven", skipped="held.1")


def test_every_state_of_a_job_is_a_reason_for_skipping_it():
    assert [state for state in STATES if not skipped_sentences(f"{state}.1")] == []


def test_notice_says_why_a_message_was_not_cancelled(broker, client):
    queue = broker.queue("orders", retain="1d")

    def cancel(id):
        return notice(client.post("/message/cancel", queue="orders", id=id))[1]

    assert "is a dead letter" in cancel(dead_letter(queue, "failed"))
    id = queue.put("order").id
    delivery = queue.get(timeout=0)
    assert "was processing" in cancel(id)
    delivery.ack()
    assert "has already been processed" in cancel(id)
    id = queue.put("order").id
    assert cancel(id) == "Cancelled."
    assert "already cancelled" in cancel(id)


def import_letters(broker, groups):
    """Import the dead letters that several groups have of one message."""
    letters = [
        ImportedLetter(
            message=Draft(b"old", kind=TEXT, dedup_key=group),
            group=group,
            reason=Reason.REJECTED,
            detail="",
            moved_by="import",
            put_at=1,
            died_at=2,
            attempts=0,
            error=None,
            origin_key="message",
        )
        for group in groups
    ]
    assert broker.backend.admin.import_dead_letters("orders", letters) == len(groups)


@pytest.mark.parametrize(
    ("case", "target", "receivers"),
    [
        ("failed", "only to the group default of orders", ["default"]),
        ("imported", "to all groups of orders", ["audit", "default", "mail"]),
        ("imported twice", "only to the groups default, mail of orders", ["default", "mail"]),
    ],
)
def test_edit_form_names_the_groups_that_receive_the_message(
    broker, client, orders, case, target, receivers
):
    groups = ["audit", "default", "mail"]
    for name in groups:
        orders.group(name, start="end")
    if case == "failed":
        dead_letter(orders, "old")
        for name in ("audit", "mail"):
            orders.get(timeout=0, group=name).ack()
    else:
        import_letters(broker, ["default", "audit"] if case == "imported twice" else ["default"])
    form = client.page("/dead/edit", queue="orders", number=1)
    assert f"The new message goes {target}." in form
    assert f"goes {target}." in client.page("/dead/redrive", queue="orders", number=1)
    client.submit(form, body="new")
    assert [name for name in groups if orders.get_many(1, timeout=0, group=name)] == receivers
