"""Consumers and ids after the promotion of an asynchronous standby, or the restore of a dump."""

import asyncio
import importlib
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from embedq import Broker, RetryPolicy
from embedq.app.database_copy import copy_database
from embedq.errors import GroupNotFound
from embedq.ipc.client.engine import RemoteEngine
from embedq.support.database_url import parse_url
from tests.app.postgres_cluster import execute, on_another_machine
from tests.polling import wait_until
from tests.postgres import Server, find_programs
from tests.processes import TIMEOUT_S

pytestmark = [pytest.mark.slow, pytest.mark.system]


@pytest.fixture(scope="module")
def server():
    pytest.importorskip("psycopg")
    programs = find_programs() or pytest.skip("the PostgreSQL server is not installed")
    with Server(programs) as server:
        yield server


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def declare_failure_handler(broker):
    """Declare a failing job and its handler. Return a function that checks one failure."""
    failing = broker.job(lambda: 1 / 0, name="failing", retry=RetryPolicy(max_attempts=1))
    failed = []
    failing.on_failure(broker.job(failed.append, name="handler"))

    def check():
        wait_until(lambda: {"failing", "handler"} <= {*broker.backend.admin.job_queues()})
        call = failing.enqueue()
        wait_until(lambda: failed)
        assert [status.id for status in failed] == [call.id]

    return check


def test_consumers_continue_if_the_standby_lacks_their_queue_or_group(server, stack, monkeypatch):
    url = server.new_schema()
    host = stack.enter_context(Broker(url))
    host.queue("kept").put(b"old")
    server.copy_to_standby()

    monkeypatch.setenv("EMBEDQ_PATH", on_another_machine(url))
    application = importlib.import_module("tests.postgresql.pools")
    stack.callback(sys.modules.pop, application.__name__)
    broker, jobs, received = application.broker, application.JOBS, []
    names = [job.queue for job in jobs]
    for name in names:
        broker.queue(name, retain="1h")

    def subscribe(queue, group):
        broker.queue(queue).consumer(group=group)(lambda body: received.append((group, body)))

    check_failure_handler = declare_failure_handler(broker)
    subscribe("kept", "audit")
    subscribe("events", "first")
    subscribe("events", "second")
    stack.enter_context(broker)

    def declarations():
        admin = host.backend.admin
        return [(admin.info(name).policy, admin.limits(name, "default")) for name in names]

    for job in jobs:
        assert job.enqueue(1).result(TIMEOUT_S) == 1
    assert not broker.queue("polled").get_many(1)
    before = declarations()
    getter = stack.enter_context(ThreadPoolExecutor())
    polled = getter.submit(broker.queue("polled").get, TIMEOUT_S)

    # The worker of this pool starts only after the promotion.
    pool = next(each for each in broker.holder.runner.pools if each.spec.queue == "starting")
    with monkeypatch.context() as patch:
        patch.setattr(pool, "_spawning_disabled", True)
        os.kill(pool.pids[0], signal.SIGKILL)
        wait_until(lambda: not pool.pids)
        server.promote_standby()
        host.queue("events").put(b"new")

    host.queue("polled").put(b"new")
    assert polled.result(TIMEOUT_S).body == b"new"
    wait_until(lambda: {*names} <= {*host.backend.admin.job_queues()})
    wait_until(lambda: declarations() == before)
    for job in jobs:
        assert job.enqueue(2).result(TIMEOUT_S) == 2
    check_failure_handler()
    wait_until(lambda: host.queue("kept").groups and len(host.queue("events").groups) == 2)
    host.queue("kept").put(b"last")
    host.queue("events").put(b"last")
    wait_until(lambda: {(name, b"last") for name in ("audit", "first", "second")} <= {*received})

    # The pool gives each later worker the lost ids, but that worker must keep a changed setting.
    host.backend.admin.declare("starting", {"retain_ms": None})
    (pid,) = pool.pids
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: pid not in pool.pids)
    assert application.in_new_process.enqueue(3).result(TIMEOUT_S) == 3
    assert host.backend.admin.info("starting").policy.retain_ms is None


@pytest.mark.parametrize("claim", ["wait_claim", "await_claim"])
def test_lost_group_does_not_restart_the_timeout_of_get(server, stack, monkeypatch, claim):
    broker = stack.enter_context(Broker(server.new_schema()))
    broker.queue("kept").put(b"old")
    server.copy_to_standby()
    queue, timeouts, original = broker.queue("lost"), [], getattr(RemoteEngine, claim)
    assert not queue.get_many(1)

    def record(engine, group, most, timeout):
        timeouts.append(timeout)
        return original(engine, group, most, timeout)

    def get():
        return queue.get(600) if claim == "wait_claim" else asyncio.run(queue.aget(600))

    monkeypatch.setattr(RemoteEngine, claim, record)
    getter = ThreadPoolExecutor()
    stack.callback(getter.shutdown, wait=False)
    received = getter.submit(get)
    wait_until(lambda: timeouts)
    server.promote_standby()
    wait_until(lambda: len(timeouts) > 1)
    queue.put(b"new")
    assert received.result(TIMEOUT_S).body == b"new"
    assert timeouts[1] < timeouts[0] == 600


def test_consumers_of_deleted_queues_stay_stopped_after_a_promotion(server, stack):
    url = server.new_schema()
    host, broker = stack.enter_context(Broker(url)), Broker(url, role="client")
    errors, entered, finish = [], threading.Semaphore(0), threading.Event()
    broker.on("consumer_error", lambda notice: errors.append(notice.fields))

    def block(body):
        entered.release()
        finish.wait(TIMEOUT_S)

    def start(name):
        broker.queue(name).consumer(concurrency=1)(block)
        host.queue(name).put(b"1")
        assert entered.acquire(timeout=TIMEOUT_S)

    stack.enter_context(broker)
    stack.callback(finish.set)
    start("deleted after")
    start("deleted before")  # has the highest ids
    host.queue("deleted before").delete()
    server.copy_to_standby()
    server.promote_standby()
    start("created after")
    host.queue("deleted after").delete()
    host.queue("created after").delete()
    finish.set()
    wait_until(lambda: sum(GroupNotFound.__name__ in each["error"] for each in errors) == 3)
    assert host.backend.admin.queues() == []


def use(url):
    """Return the seq of a new message, and the id of its dead letter."""
    with Broker(url) as broker:
        queue = broker.queue("rejected")
        seq = queue.put(b"1").seq
        queue.get(TIMEOUT_S).reject("invalid")
    return seq, execute(url, "SELECT max(id) FROM dead")[0][0]


def test_ids_are_not_reused_after_a_dump_is_restored(server):
    url = server.new_schema()
    first = use(url)
    assert use(url) == (first[0] + 1, first[1] + 1)
    execute(url, "VACUUM (FULL,FREEZE) meta")
    assert use(url) == (first[0] + 2, first[1] + 2)
    schema = parse_url(url).schema
    server.dump(schema)
    issued = [use(url)]
    for _ in range(2):
        server.restore(schema)
        issued.append(use(url))
    for ids in zip(*issued, strict=True):
        assert list(ids) == sorted(set(ids))


@pytest.mark.parametrize("is_idle", [True, False])
def test_running_host_delivers_the_messages_of_a_restored_dump(server, stack, is_idle):
    url, received = server.new_schema(), []
    schema = parse_url(url).schema
    with Broker(url) as broker:
        ids = [each.id for each in broker.queue("orders").put_many([b"1", b"2"])]
    server.dump(schema)
    # Restore the dump in advance, so that one commit without table locks can replace the schema.
    rename = "ALTER SCHEMA {} RENAME TO {}".format
    for number in (1, 2):
        server.restore(schema)
        execute(url, rename(schema, f"{schema}_{number}"))
        execute(url, f"CREATE SCHEMA {schema}")
    server.restore(schema)
    broker = stack.enter_context(Broker(url, sidecar=False))
    orders = broker.queue("orders")
    orders.consumer(received.append)
    newer = broker.queue("newer")
    newer.consumer(received.append)
    issued = []
    for restores in range(3):
        if restores:
            old, new = f"{schema}_old{restores}", f"{schema}_{restores}"
            execute(url, f"DO $$ BEGIN {rename(schema, old)}; {rename(new, schema)}; END $$")
        if is_idle:
            wait_until(lambda: {b"1", b"2"} <= {*received})
        issued.append(orders.put(b"3").id)
        wait_until(lambda: "newer" in broker.backend.admin.queues())
        issued.append(newer.put(b"4").id)
        wait_until(lambda: {*received} == {b"1", b"2", b"3", b"4"})
        orders.join(TIMEOUT_S)
        newer.join(TIMEOUT_S)
        received.clear()
    assert ids + issued == sorted({*ids, *issued})


def test_copies_of_one_backup_repeat_no_id(server, path):
    with Broker(path) as broker:
        broker.queue("rejected")
        broker.backup(backup := path.with_name("backup.db"))
        seqs = [broker.queue("rejected").put(b"lost").seq]
    for _ in range(2):
        copy_database(str(backup), url := server.new_schema(), lambda *_: None)
        seqs.append(use(url)[0])
    assert seqs == sorted(set(seqs))


def test_queues_work_across_the_ids_that_an_old_dump_skips(server):
    url = server.new_schema()
    with Broker(url) as broker:
        queue = broker.queue("q")
        old = queue.put_many([b"acked", b"old"])[-1]
        queue.get(TIMEOUT_S).ack()
        queue.group("removed", start="end")
        assert not queue.get_many(1, group="removed")
    year_s = 365 * 86_400
    execute(url, f"UPDATE host SET started=started-{year_s * 1000}")
    server.dump(parse_url(url).schema)
    server.restore(parse_url(url).schema)
    with Broker(url) as broker:
        new = broker.queue("q").put(b"new")
    assert new.seq - old.seq > year_s * 50_000
    assert broker.queue("q").stats().length == 2  # without a host
    with Broker(url) as broker:
        queue = broker.queue("q")
        assert [each.id for each in queue.peek()] == [old.id, new.id]
        queue.group("removed").remove()
        assert [queue.get(TIMEOUT_S).id for _ in range(2)] == [old.id, new.id]
        assert queue.purge() == 2
