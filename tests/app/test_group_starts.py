"""Which groups receive the messages that were put before they existed."""

import asyncio
import itertools
import random
import subprocess
import sys
from collections import defaultdict

import pytest

from embedq import Broker
from embedq.broker.batching import run_batches
from embedq.broker.engine import Engine
from embedq.broker.maintenance import expiry
from embedq.broker.queues.group_removal import clean_up_groups
from embedq.clock import VirtualClock
from embedq.storage.ops import groups as group_ops
from tests.app.deployments import ROLES, command, drain, hosted
from tests.polling import wait_until


def put(location, *numbers):
    with Broker(location) as producer:
        producer.queue("orders", int).put_many(numbers)


def run(location, *declarations):
    """Run consumers until they are idle. A tuple declares a group with a start position."""
    broker, handled = Broker(location), defaultdict(list)
    orders = broker.queue("orders", int)
    for each in declarations:
        if isinstance(each, tuple):
            orders.group(each[0], start=each[1])
        else:
            orders.consumer(group=each)(handler_for(handled[each]))
    with broker:
        broker.join(30)
    return dict(handled)


def handler_for(handled):
    def handle(number: int):
        handled.append(number)

    return handle


def group_names(location):
    with Broker(location) as broker:
        return [group.name for group in broker.queue("orders").groups]


@ROLES
@pytest.mark.parametrize(
    "declarations",
    list(itertools.permutations([("audit", "beginning"), "default", ("mail", "auto")])),
)
def test_groups_of_the_first_start_all_receive_the_backlog(location, role, declarations):
    with hosted(location, role):
        put(location, 1, 2)
        handled = run(location, *declarations, "mail", "audit", "billing")
    assert handled == {group: [1, 2] for group in ("default", "audit", "mail", "billing")}


def test_group_that_a_producer_has_declared_does_not_take_the_backlog(location):
    with Broker(location) as producer:
        orders = producer.queue("orders", int)
        orders.group("audit", start="beginning")
        orders.put(1)
    assert run(location, "default") == {"default": [1]}


def test_group_declared_with_end_skips_the_backlog_of_the_first_start(path):
    put(path, 1)
    assert run(path, ("live", "end"), "live", "default") == {"live": [], "default": [1]}
    assert run(path, ("live", "beginning"), "live") == {"live": []}


def test_consumer_beside_jobs_receives_the_earlier_calls(path):
    broker, seen = Broker(path), []

    @broker.job(queue="work", name="charge")
    def charge():
        seen.append("job")

    charge.enqueue()

    @broker.queue("work").consumer(group="audit")
    def audit(call):
        seen.append("audit")

    with broker:
        broker.join(30)
    assert sorted(seen) == ["audit", "job"]


def test_script_that_pulls_beside_a_declared_group_receives_the_backlog(path):
    put(path, 1)
    broker = Broker(path)
    orders = broker.queue("orders", int)
    orders.group("audit", start="beginning")
    assert drain(orders, "default") == [1]
    broker.stop()


@ROLES
@pytest.mark.parametrize("retain", [None, "1h"])
def test_renamed_group_receives_the_waiting_messages_once(location, role, retain):
    with hosted(location, role):
        with Broker(location) as broker:
            broker.queue("orders", int, **({"retain": retain} if retain else {}))
        put(location, 0)
        run(location, "default")
        put(location, 1, 2)
        assert run(location, "shipping") == {"shipping": [1, 2]}
        assert run(location, "shipping") == {"shipping": []}
        with Broker(location) as broker:
            orders = broker.queue("orders")
            orders.group("default").remove()
            assert (orders.stats().length, orders.stats().stored) == (0, 3 if retain else 0)


@pytest.mark.parametrize("seed", range(6))
def test_new_group_receives_exactly_the_unsettled_messages(location, seed):
    choose, unsettled = random.Random(seed), set()
    with Broker(location) as broker:
        orders = broker.queue("orders", int, **({"retain": "1h"} if seed % 2 else {}))
        for group in ("billing", "mail"):
            drain(orders, group)
        if seed % 3 == 0:  # a reader keeps messages, but is not a consumer group
            broker.holder.backend.admin.feed_register("orders", "reader", "beginning", None)
        for number in range(20):
            orders.put(number, priority=choose.randrange(2), ordering_key=str(number))
            broker.queue("other").put(number)
        for group in ("billing", "mail"):
            for delivery in orders.get_many(20, group=group):
                how = choose.choice(["ack", "ack", "ack", "reject", "nack", "release", "keep"])
                if how != "keep":
                    orders.settle([delivery], how)
                if how not in {"ack", "reject"}:
                    unsettled.add(delivery.body)
        assert orders.group("new", start="auto").stats().waiting == len(unsettled)
        orders.group("restarted", start="auto")
        assert sorted(drain(orders, "new")) == sorted(unsettled)
    assert sorted(run(location, "restarted")["restarted"]) == sorted(unsettled)


def producer(location):
    """Return a queue with a declared consumer, of a broker that is not started."""
    orders = Broker(location).queue("orders", int)
    orders.consumer(group="audit")(handler_for([]))
    return orders


@ROLES
@pytest.mark.parametrize("method", ["put", "put_many", "aput", "aput_many"])
def test_put_first_creates_the_declared_groups(location, role, method):
    with hosted(location, role):
        run(location, "default")
        orders = producer(location)
        assert [each.name for each in orders.groups] == ["default"]
        result = getattr(orders, method)([1] if "many" in method else 1)
        if method.startswith("a"):
            asyncio.run(result)
        orders.consumer(group="mail")(handler_for([]))
        assert drain(orders, "default") == [1]
        orders.put(2)
        assert [each.name for each in orders.groups] == ["default", "audit", "mail"]
        orders.broker.stop()
        assert run(location, "audit") == {"audit": [1, 2]}


def test_enqueue_first_creates_the_declared_groups(path):
    orders = producer(path)
    job = orders.broker.job(print, name="print", queue="orders")
    job.enqueue()
    assert {each.name for each in orders.groups} == {"default", "audit"}
    orders.broker.stop()


@ROLES
def test_put_does_not_create_a_removed_group(location, role):
    def put_and_list():
        orders = producer(location)
        orders.put(1)
        orders.broker.stop()
        return group_names(location)

    with hosted(location, role):
        assert put_and_list() == ["audit"]
        command(location, "delete", "orders", "--group", "audit", "--yes")
        assert put_and_list() == []
        assert run(location, "audit") == {"audit": [1, 1]}
        command(location, "delete", "orders", "--group", "audit", "--yes")
        command(location, "delete", "orders", "--yes")
        assert put_and_list() == ["audit"]


@ROLES
def test_enqueue_does_not_create_a_removed_job_group(location, role):
    def zero():
        return 0

    def application():
        broker = Broker(location)
        return broker, broker.job(zero, name="zero", queue="orders")

    with hosted(location, role):
        broker, job = application()
        job.enqueue()
        broker.queue("orders").group("default").remove()
        broker.stop()
        broker, job = application()
        call = job.enqueue()
        assert group_names(location) == []
        with broker:
            assert call.result(30) == 0


def test_number_of_recorded_removals_is_limited(location, monkeypatch):
    statement = group_ops._FORGET_OLD_NAMES.replace(str(group_ops.REMOVED_NAMES_KEPT), "2")
    monkeypatch.setattr(group_ops, "_FORGET_OLD_NAMES", statement)
    with Broker(location, role="host") as broker:
        orders = broker.queue("orders")
        for name in "abc":
            orders.group(name, start="end").remove()
        for name in "abc":
            broker.holder.backend.admin.imply_group("orders", name)
        assert [each.name for each in orders.groups] == ["a"]


@pytest.mark.parametrize(("start", "expected"), [("end", []), ("beginning", [0, 1])])
def test_declaration_after_a_put_still_chooses_the_start(path, start, expected):
    with Broker(path) as broker:
        orders = broker.queue("orders", int, retain="1h")
        orders.put(0)
        drain(orders, "default")
    orders = producer(path)
    orders.put(1)
    orders.group("audit", start=start)
    assert drain(orders, "audit") == expected
    orders.broker.stop()


@ROLES
def test_message_that_expires_before_any_group_exists_is_dead_lettered(location, role, caplog):
    with hosted(location, role), Broker(location) as broker:
        orders, events = broker.queue("orders", int), []
        broker.on("dead", events.append)
        receipt = orders.put(1, ttl="1ms")
        wait_until(lambda: events)
        (letter,) = orders.dead.list()
        assert (letter.id, letter.reason, letter.group) == (receipt.id, "expired", "(no group)")
        assert orders.dead.show(letter.id, letter.group).number == letter.number
        assert (orders.stats().stored, orders.stats().dead, orders.groups) == (0, 1, ())
        assert receipt.id in caplog.text
        orders.dead.redrive(letter.id)
        assert drain(orders, "shipping") == [1]


@pytest.mark.parametrize("selection", [["--all"], ["1"], ["--group", "(no group)"]])
@pytest.mark.parametrize("groups", [[], ["billing", "mail"]])
def test_dead_letter_without_a_group_is_redriven_to_every_group(path, selection, groups):
    with Broker(path) as broker:
        orders = broker.queue("orders", int)
        orders.put(1, ttl="1ms")
        wait_until(orders.dead.list)
        for group in groups:
            drain(orders, group)
        assert "(no group)" in command(path, "dead", "list", "orders")
        command(path, "dead", "redrive", "orders", *selection)
        assert orders.dead.list() == []
        assert all(drain(orders, group) == [1] for group in groups or ["later"])


def test_queue_without_groups_has_a_limited_number_of_dead_letters(path, monkeypatch, caplog):
    monkeypatch.setattr(expiry, "UNGROUPED_DEAD_MAX", 3)
    clock = VirtualClock()
    with Broker(path, clock=clock) as broker:
        topic, engine = broker.queue("topic", int), broker.holder.backend

        def expire(*numbers):
            topic.put_many(numbers, ttl=1)
            clock.advance(1)
            engine.maintenance.run_once()
            assert topic.stats().stored == 0
            return [int(letter.body) for letter in topic.dead.list()]

        assert expire(1, 2) == [1, 2]
        assert expire(3, 4) == expire(5) == [1, 2, 3]
        assert (topic.stats().dead, engine.events.count("expired")) == (3, 5)
        topic.dead.purge(all=True)
        assert expire(6) == [6]
        drain(topic, "default")
        assert expire(7, 8, 9) == [6, 7, 8, 9]
    assert caplog.text.count("further expired messages are deleted") == 1


@pytest.mark.parametrize("retain", [None, "1h"])
@pytest.mark.parametrize("has_reader", [False, True])
def test_handled_messages_are_not_dead_lettered_after_the_last_group(path, retain, has_reader):
    clock = VirtualClock()
    with Broker(path, clock=clock) as broker:
        orders = broker.queue("orders", int, **({"retain": retain} if retain else {}))
        if has_reader:
            broker.holder.backend.admin.feed_register("orders", "reader", "beginning", None)
        orders.put_many([1, 2], ttl=60)
        orders.get(0).ack()
        orders.get(0).reject("invalid")
        orders.put(3, ttl=60)
        for group in reversed(orders.groups):
            group.remove()
        orders.put(4, ttl=60)
    clock.advance(60)
    with Broker(path, clock=clock) as broker:
        broker.holder.backend.maintenance.run_once()
        orders = broker.queue("orders")
        assert [int(letter.body) for letter in orders.dead.list()] == [2, 3, 4]
        assert orders.stats().stored == 0


@ROLES
def test_looking_creates_no_default_group(location, role):
    with hosted(location, role):
        put(location, 1, 2)
        assert command(location, "get", "orders", "--no-ack") == "1"
        assert group_names(location) == []
        assert run(location, "shipping") == {"shipping": [1, 2]}
        assert "--group" in command(location, "get", "orders", "--no-ack", code=1)
        put(location, 3)
        assert command(location, "get", "orders", "--no-ack") == "3"
        assert group_names(location) == ["shipping"]
        assert run(location, "shipping") == {"shipping": [3]}


@pytest.mark.parametrize("other", ["declared", "consumed", "reader"])
def test_looking_keeps_a_backlog_that_no_group_has_received(path, other):
    put(path, 1)
    with Broker(path) as broker:
        orders = broker.queue("orders", int)
        if other == "reader":
            broker.holder.backend.admin.feed_register("orders", "live", "end", None)
        else:
            orders.group("live", start="end")
        if other == "consumed":
            drain(orders, "live")
    command(path, "get", "orders", "--no-ack", code=int(other == "consumed"))
    assert run(path, ("default", "beginning"), "default") == {"default": [1]}


@pytest.mark.slow
@pytest.mark.parametrize("other", [None, "declared", "consumed"])
def test_group_of_a_killed_look_is_removed_and_the_backlog_remains(path, other):
    put(path, 1)
    with Broker(path) as broker:
        orders, engine = broker.queue("orders", int), broker.holder.backend
        if other is not None:
            orders.group("live", start="end")
        if other == "consumed":
            drain(orders, "live")
        orders.pause()
        words = ["--db", str(path), "get", "orders", "--no-ack", "--timeout", "1h"]
        with subprocess.Popen([sys.executable, "-m", "embedq", *words]) as look:
            try:
                wait_until(lambda: any(each.waiters for each in engine.groups()))
                run_batches(engine, clean_up_groups(engine))
                assert orders.groups[-1].name.startswith("no-ack-")
            finally:
                look.kill()
        wait_until(lambda: not any(each.waiters for each in engine.groups()))
        orders.resume()
    with Broker(path) as broker:  # the first maintenance after a restart
        engine = broker.holder.backend
        run_batches(engine, clean_up_groups(engine))
    assert group_names(path) == ["live"] * bool(other)
    assert run(path, ("default", "beginning"), "default") == {"default": [1]}


def test_look_continues_if_maintenance_removes_its_group(path, monkeypatch):
    def claim_after_maintenance(engine, *arguments):
        monkeypatch.undo()
        run_batches(engine, clean_up_groups(engine))
        return engine.wait_claim(*arguments)

    put(path, 1)
    monkeypatch.setattr(Engine, "wait_claim", claim_after_maintenance)
    assert command(path, "get", "orders", "--no-ack") == "1"
    assert group_names(path) == []


def test_looking_in_a_named_group_leaves_the_backlog_to_the_others(location):
    put(location, 1)
    command(location, "get", "orders", "--no-ack", "--group", "audit")
    assert command(location, "get", "orders").endswith("\n1")
    assert run(location, "audit") == {"audit": [1]}


@pytest.mark.parametrize("order", [("messages", "dead"), ("dead", "messages")])
def test_import_leaves_the_backlog_to_the_application(location, tmp_path, order):
    with Broker(tmp_path / "old.db") as broker:
        orders = broker.queue("orders", int)
        for group in ("billing", "mail"):
            orders.group(group, start="beginning")
        orders.put_many([0, 1])
        for group in ("billing", "mail"):
            orders.get(5, group=group).reject("invalid")
    command(tmp_path / "old.db", "export", "-o", tmp_path / "messages.csv")
    command(tmp_path / "old.db", "export", "--dead", "-o", tmp_path / "dead.csv")
    outputs = {name: command(location, "import", tmp_path / f"{name}.csv") for name in order}
    assert "embedq delete orders --group mail" in outputs["dead"]
    groups = ("default", "billing", "mail")
    assert run(location, *groups) == {group: [1] for group in groups}
