"""Which groups receive the messages that were put before they existed."""

import itertools
import logging
import subprocess
import sys
from collections import defaultdict

import pytest

from embedq import Broker
from embedq.broker.batching import run_batches
from embedq.broker.engine import Engine
from embedq.broker.group_removal import clean_up_groups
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


def warnings(caplog):
    found = [each for each in caplog.records if each.levelno == logging.WARNING]
    return [each.getMessage() for each in found if "skips" in each.msg]


@ROLES
@pytest.mark.parametrize(
    "declarations",
    list(itertools.permutations([("audit", "beginning"), "default", ("mail", "auto")])),
)
def test_groups_of_the_first_start_all_receive_the_backlog(location, role, declarations, caplog):
    with hosted(location, role):
        put(location, 1, 2)
        handled = run(location, *declarations, "mail", "audit", "billing")
    assert handled == {group: [1, 2] for group in ("default", "audit", "mail", "billing")}
    assert not warnings(caplog)


def test_group_that_a_producer_has_declared_does_not_take_the_backlog(location):
    with Broker(location) as producer:
        orders = producer.queue("orders", int)
        orders.group("audit", start="beginning")
        orders.put(1)
    assert run(location, "default") == {"default": [1]}


def test_group_declared_with_end_skips_the_backlog_of_the_first_start(path, caplog):
    put(path, 1)
    assert run(path, ("live", "end"), "live", "default") == {"live": [], "default": [1]}
    assert run(path, ("live", "beginning"), "live") == {"live": []}
    assert not warnings(caplog)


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
@pytest.mark.parametrize("first_use", ["consumer", "get"])
def test_later_group_starts_with_new_messages_and_warns(location, role, first_use, caplog):
    with hosted(location, role):
        if first_use == "consumer":
            run(location, "default")
        else:
            with Broker(location) as broker:
                orders = broker.queue("orders", int)
                orders.group(start="beginning")
                drain(orders, "default")
        put(location, 1, 2, 3)
        assert run(location, "shipping") == {"shipping": []}
    (warning,) = warnings(caplog)
    assert "3 waiting messages of the group 'default'" in warning
    assert "queue.group('shipping', start='beginning')" in warning


def test_later_group_that_skips_nothing_does_not_warn(path, caplog):
    put(path, 1)
    run(path, "default")
    assert run(path, "default", "audit") == {"default": [], "audit": []}
    assert not warnings(caplog)


def test_group_that_is_added_to_a_running_broker_starts_with_new_messages(broker, caplog):
    orders = broker.queue("orders", int)
    orders.group("audit", start="beginning")
    orders.put(1)
    assert drain(orders, "late") == []
    assert len(warnings(caplog)) == 1


@ROLES
@pytest.mark.parametrize("retain", [None, "1h"])
def test_remedy_delivers_the_skipped_messages_once(location, role, retain):
    with hosted(location, role):
        with Broker(location) as broker:
            broker.queue("orders", int, **({"retain": retain} if retain else {}))
        run(location, "default")
        put(location, 1, 2)
        run(location, "shipping")
        put(location, 3)
        assert run(location, "shipping") == {"shipping": [3]}
        put(location, 4)
        remedy = (("shipping", "beginning"), "shipping")
        assert run(location, *remedy) == {"shipping": [1, 2, 4]}
        assert run(location, *remedy) == {"shipping": []}
        with Broker(location) as broker:
            orders = broker.queue("orders")
            orders.group("default").remove()
            assert (orders.stats().length, orders.stats().stored) == (0, 4 if retain else 0)


@pytest.mark.broker(virtual_time=True)
def test_remedy_delivers_only_what_was_waiting_in_a_retained_queue(broker, clock):
    orders = broker.queue("orders", int, retain="1h")
    orders.put_many([1, 2, 3, 4, 5])
    deliveries = orders.get_many(5)
    orders.settle([deliveries[0], deliveries[2]])
    orders.settle([deliveries[1], deliveries[4]], "release")
    clock.advance(1)
    assert drain(orders, "shipping") == []
    deliveries[3].ack()
    orders.group("shipping", start="beginning")
    assert orders.group("shipping").stats().waiting == 3
    assert drain(orders, "shipping") == [2, 4, 5]


def test_remedy_keeps_a_running_delivery_and_the_order_of_its_key(broker):
    orders = broker.queue("orders", int)
    drain(orders, "default")
    orders.put(1, ordering_key="customer")
    drain(orders, "shipping")
    orders.put_many([2, 3], ordering_key="customer")
    running = orders.get(5, group="shipping")
    orders.group("shipping", start="beginning")
    assert drain(orders, "shipping") == []
    running.ack()
    assert [drain(orders, "shipping") for _ in range(3)] == [[1], [3], []]


@ROLES
def test_looking_creates_no_default_group(location, role):
    with hosted(location, role):
        put(location, 1, 2)
        assert command(location, "get", "orders", "--no-ack") == "1"
        assert group_names(location) == []
        assert run(location, "shipping") == {"shipping": [1, 2]}
        put(location, 3)
        assert "--group" in command(location, "get", "orders", "--no-ack", code=1)
        assert group_names(location) == ["shipping"]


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
