"""Which groups receive a redriven message, and what a full queue does with it."""

import json

import pytest

from embedq import Broker, Reject, UnknownMessage
from embedq.broker.batching import run_batches
from embedq.broker.dead_letters import DEAD_LETTER_BATCH
from embedq.broker.maintenance.purge import PURGE_BATCH
from tests.app.deployments import ROLES, command, drain, hosted
from tests.polling import wait_until

GROUPS = ("billing", "mail", "audit")


def fail_in(broker, failing, groups=GROUPS, **options):
    """Put the number 7, and reject it in some groups. The others acknowledge it."""
    queue = broker.queue("orders", int, **options)
    for group in groups:
        queue.group(group, start="beginning")
    queue.put(7, ordering_key="customer")
    for group in groups:
        delivery = queue.get(5, group=group)
        if group in failing:
            delivery.reject("outage")
        else:
            delivery.ack()
    return queue


def received(queue):
    return {group.name: drain(queue, group.name) for group in queue.groups}


@ROLES
@pytest.mark.parametrize("retain", [None, "1h"])
def test_letter_returns_only_to_its_group(location, role, retain):
    with hosted(location, role), Broker(location) as broker:
        queue = fail_in(broker, {"mail", "audit"}, **({"retain": retain} if retain else {}))
        assert len(queue.dead.redrive(all=True)) == 2
        assert [group.stats().waiting for group in queue.groups] == [0, 1, 1]
        queue.put(8, ordering_key="customer")
        first, second = received(queue), received(queue)
        assert first == {"billing": [8], "mail": [7], "audit": [7]}
        assert second == {"billing": [], "mail": [8], "audit": [8]}
        assert (queue.stats().length, queue.stats().stored) == (0, 3 if retain else 0)


def test_recipients_survive_a_restart(location):
    with Broker(location) as broker:
        (letter,) = fail_in(broker, {"mail"}).dead.list()
    command(location, "dead", "redrive", "orders", letter.id)
    assert "cancelled" not in command(location, "peek", "orders")
    with Broker(location) as broker:
        queue = broker.queue("orders", int)
        assert received(queue) == {"billing": [], "mail": [7], "audit": []}
        assert queue.stats().stored == 0


def test_edited_letter_returns_only_to_its_group(broker):
    queue = fail_in(broker, {"mail", "audit"})
    queue.dead.redrive_edited(queue.dead.list()[0].id, b"9", group="audit")
    assert received(queue) == {"billing": [], "mail": [], "audit": [9]}


def test_letter_of_a_removed_group_reaches_groups_without_their_own(broker):
    queue = fail_in(broker, {"mail", "audit"})
    queue.group("mail").remove()
    queue.dead.redrive(all=True)
    assert received(queue) == {"billing": [7], "audit": [7]}
    assert (received(queue), queue.stats().stored) == ({"billing": [], "audit": []}, 0)


def test_letters_of_one_message_in_different_batches_become_one_message(broker):
    queue, numbers = broker.queue("orders", int), list(range(DEAD_LETTER_BATCH + 50))
    for group in GROUPS:
        queue.group(group, start="beginning")
    queue.put_many(numbers)
    for group in GROUPS:
        queue.settle(queue.get_many(500, group=group), "reject")
    queue.group("audit").remove()
    assert len(queue.dead.redrive(all=True)) == 3 * len(numbers)
    queue.group("later", start="beginning")
    assert received(queue) == dict.fromkeys(["billing", "mail", "later"], numbers)
    assert (queue.stats().stored, len(queue.dead)) == (0, 0)


@pytest.mark.parametrize("selection", ["id", "number", "group"])
def test_letter_of_a_removed_group_can_be_selected(location, selection):
    with Broker(location) as broker:
        queue = fail_in(broker, {"mail"})
        queue.group("mail").remove()
        (letter,) = queue.dead.list()
        assert queue.dead.show(letter.id).number == letter.number
        with pytest.raises(UnknownMessage):
            broker.queue("other").dead.show(letter.id)
        words = ["--group", letter.group] if selection == "group" else [getattr(letter, selection)]
        command(location, "dead", "redrive", "orders", *words)
        assert received(queue) == {"billing": [7], "audit": [7]}


def test_letter_of_a_removed_group_always_has_a_recipient(broker):
    queue = fail_in(broker, {"mail", "audit"}, groups=("mail", "audit"))
    queue.group("mail").remove()
    queue.dead.redrive(all=True, limit=1)
    assert received(queue) == {"audit": [7]}


@pytest.mark.parametrize("order", [("audit", "mail"), ("mail", "audit"), ("mail",)])
def test_imported_letters_reach_each_group_once(location, tmp_path, order):
    old, file = tmp_path / "old.db", tmp_path / "dead.jsonl"
    with Broker(old) as broker:
        fail_in(broker, set(order))
    command(old, "export", "--dead", "-o", file)
    command(location, "import", file)
    with Broker(location) as broker:
        queue = broker.queue("orders", int)
        for group in GROUPS:
            queue.group(group, start="beginning")
        seen = []
        for group in order:
            assert len(queue.dead.redrive(group=group)) == 1
            seen += [name for name, bodies in received(queue).items() for _ in bodies]
        assert sorted(seen) == sorted(GROUPS)
        assert (queue.stats().stored, len(queue.dead)) == (0, 0)


def test_imported_letter_that_fails_again_returns_only_to_its_group(tmp_path, path):
    with Broker(tmp_path / "old.db") as broker:
        fail_in(broker, {"mail"})
    command(tmp_path / "old.db", "export", "--dead", "-o", tmp_path / "dead.jsonl")
    command(path, "import", tmp_path / "dead.jsonl")
    with Broker(path) as broker:
        queue = broker.queue("orders", int)
        queue.group("billing", start="beginning")
        queue.dead.redrive(all=True)
        assert drain(queue, "billing") == [7]
        queue.get(5, group="mail").reject("again")
        queue.dead.redrive(all=True)
        assert received(queue) == {"mail": [7], "billing": []}


def test_reader_of_the_queue_sees_the_redrive_and_history_has_only_deliveries(location):
    with Broker(location) as broker:
        queue = fail_in(broker, {"mail"}, retain="1h")
        admin = broker.holder.backend.admin
        admin.feed_register("orders", "archive", "end", None)
        queue.dead.redrive(all=True)
        assert queue.group("archive").stats().waiting == 1
        assert drain(queue, "mail") == [7]
    lines = command(location, "export", "orders", "--history").splitlines()
    rows = [json.loads(line) for line in lines if line.startswith("{")]
    outcomes = sorted((row["group"], row["outcome"]) for row in rows)
    assert outcomes == [
        ("audit", "acked"),
        ("billing", "acked"),
        ("mail", "acked"),
        ("mail", "dead"),
    ]


@ROLES
@pytest.mark.parametrize("is_leased", [False, True])
def test_redrive_before_the_removal_of_a_renamed_group_loses_nothing(location, role, is_leased):
    with hosted(location, role), Broker(location) as broker:
        queue = fail_in(broker, {"old"}, ["old"])
        queue.put(8)
        queue.group("new", start="auto")
        queue.dead.redrive(all=True)
        if is_leased:
            assert len(queue.get_many(2, group="old")) == 2
        queue.group("old").remove()
        (letter,) = queue.dead.list()
        assert (letter.body, letter.reason) == (b"7", "dropped")
        assert "group 'old' was removed" in letter.detail
        queue.dead.redrive(all=True)
        assert drain(queue, "new") == [8, 7]
        assert (queue.stats().stored, len(queue.dead)) == (0, 0)


def test_removal_restores_letters_after_the_other_groups_have_passed_them(path):
    count = PURGE_BATCH + 1
    with Broker(path) as broker:
        queue = broker.queue("orders", int)
        for name in ("old", "new"):
            queue.group(name, start="beginning")
        queue.put_many(range(count))
        drain(queue, "new")
        queue.settle(queue.get_many(count, group="old"), "reject")
        queue.dead.redrive(all=True)
        queue.put(-1)
        assert drain(queue, "new") == [-1]
    with Broker(path) as broker:
        engine = broker.holder.backend
        run_batches(engine, engine.maintenance._delete_settled_deliveries())
        queue = broker.queue("orders", int)
        queue.group("old").remove()
        assert (queue.stats().stored, len(queue.dead)) == (0, count)


def test_removal_creates_no_letter_for_a_redrive_that_the_new_group_has_received(broker):
    queue = fail_in(broker, {"old"}, ["old"])
    queue.dead.redrive(all=True)
    queue.group("new", start="beginning")
    assert drain(queue, "new") == [7]
    queue.group("old").remove()
    assert (queue.stats().stored, len(queue.dead)) == (0, 0)


@pytest.mark.slow
def test_retention_deletes_a_redriven_message_whose_group_was_removed(broker):
    queue = fail_in(broker, {"mail"}, retain="10ms")
    queue.dead.redrive(all=True)
    queue.group("mail").remove()
    wait_until(lambda: queue.stats().stored == 0)


def test_redrive_for_another_group_leaves_a_failed_job_alone(location):
    broker, calls = Broker(location), []

    @broker.job(queue="work", name="charge")
    def charge():
        calls.append("charge")
        raise Reject("declined")

    queue = broker.queue("work")
    queue.group("audit", start="beginning")
    with broker:
        handle = charge.using(unique_key="order").enqueue()
        queue.get(5, group="audit").reject("outage")
        broker.join(30)
        queue.dead.redrive(group="audit")
        queue.get(5, group="audit").ack()
        broker.join(30)
        assert (calls, handle.status().state) == (["charge"], "failed")
        broker.jobs.redrive([handle.id])
        broker.join(30)
        assert (calls, queue.get_many(1, group="audit")) == (["charge"] * 2, [])


def dead_letter(queue, numbers, groups=("default",)):
    for number in numbers:
        queue.put(number)
        for group in groups:
            queue.get(5, group=group).reject("outage")


@ROLES
def test_full_queue_returns_redriven_messages_to_the_dead_letters(location, role):
    with hosted(location, role), Broker(location) as broker:
        queue = broker.queue("orders", int, max_length=3, when_full="drop_oldest")
        dead_letter(queue, range(5))
        queue.put_many([99, 100])
        assert len(queue.dead.redrive(all=True)) == 5
        queue.put(101)
        letters = queue.dead.list()
        assert [(each.body, each.reason) for each in letters] == [
            (b"%d" % number, "dropped") for number in range(4)
        ]
        assert drain(queue, "default") == [100, 4, 101]
        assert (queue.stats().stored, queue.stats().dead) == (0, 4)


def test_full_queue_deletes_a_message_whose_header_resembles_that_of_a_redrive(location):
    with Broker(location) as broker:
        queue = broker.queue("orders", int, max_length=1, when_full="drop_oldest")
        queue.group("default", start="beginning")
        queue.put(1, headers={"x-redriven-from-sqs": "yes"})
        queue.put(2, headers={"note": "redriven-from"})
        queue.put(3)
        assert (drain(queue, "default"), len(queue.dead)) == ([3], 0)


def test_lowered_max_length_drops_the_whole_excess(broker):
    queue = broker.queue("orders", int)
    queue.put_many(range(2 * PURGE_BATCH))
    broker.queue("orders", int, max_length=2, when_full="drop_oldest").put(-1)
    assert (drain(queue, "default"), len(queue.dead)) == ([2 * PURGE_BATCH - 1, -1], 0)


def test_dropped_message_is_a_letter_only_of_its_group(broker):
    queue = fail_in(broker, {"mail"}, max_length=1, when_full="drop_oldest")
    queue.dead.redrive(all=True)
    queue.put(8)
    assert [each.group for each in queue.dead.list()] == ["mail"]
    assert received(queue) == {group: [8] for group in GROUPS}
    assert queue.stats().stored == 0


def test_one_put_moves_a_bounded_number_of_redriven_messages(broker):
    queue, count = broker.queue("orders", int), 2 * PURGE_BATCH
    queue.put_many(range(count))
    queue.settle(queue.get_many(count), "reject")
    broker.queue("orders", int, max_length=2, when_full="drop_oldest")
    queue.dead.redrive(all=True)
    queue.put(-1)
    assert len(queue.dead) == PURGE_BATCH + 1
    queue.put(-2)
    assert (len(queue.dead), drain(queue, "default")) == (count, [-1, -2])
