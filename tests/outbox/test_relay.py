"""The relay stores each committed row exactly once."""

import logging
import os
import shutil
import sqlite3
import threading
import traceback
import warnings
from contextlib import closing

import pytest
import sqlalchemy

from embedq import Broker, Limits, OutboxError, OutboxNotAttached, UsageError, WrongVersion
from embedq.broker.admin import Admin
from embedq.outbox.table import Table
from embedq.testing import Sandbox, temporary_databases
from tests.outbox.databases import Database
from tests.outbox.marks import only_postgresql, only_sqlite
from tests.outbox.relays import bodies, outbox_of, relay, release, report, stored_keys
from tests.outbox.transactions import commit
from tests.platforms import needs
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


def relay_without_deleting(broker, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(Table, "delete", lambda *_: 1 / 0)
        with pytest.raises(OutboxError):
            relay(broker)


def test_undeleted_rows_are_remembered_for_any_length_of_time(
    brokers, database, clock, monkeypatch
):
    broker = brokers(clock=clock)
    expected = [b"%d" % n for n in range(30)]
    commit(database, broker.queue("q"), *expected)
    relay_without_deleting(broker, monkeypatch)
    broker.stop()
    clock.advance(400 * 86_400)
    broker = brokers(clock=clock)
    broker.backend.maintenance.run_once()
    release(broker)
    assert stored_keys(broker) == database.rows() == 30
    relay(broker)
    assert (bodies(broker.queue("q")), database.rows()) == (expected, 0)
    release(broker)
    assert stored_keys(broker) == 0


@only_sqlite
def test_running_relay_releases_keys(brokers, database):
    broker = brokers(remember=0)
    commit(database, broker.queue("q"), b"x")
    with broker:
        wait_until(lambda: bodies(broker.queue("q")) and stored_keys(broker) == 0)


@only_sqlite
def test_relay_releases_only_the_keys_of_its_own_outbox(brokers, database, tmp_path, monkeypatch):
    broker, other = brokers(), Database(f"sqlite:///{tmp_path / 'other.db'}")
    broker.outbox(other.connect, name="other").create_table()
    commit(other, broker.queue("q"), b"x")
    relay_without_deleting(broker, monkeypatch)
    release(broker, 0)
    relay(broker)
    assert (bodies(broker.queue("q")), other.rows()) == ([b"x"], 0)


@pytest.mark.parametrize("releases", [False, True])
def test_slow_relay_cannot_store_a_row_again(brokers, database, monkeypatch, releases):
    broker = brokers()
    commit(database, broker.queue("q"), b"x")
    broker.queue("q").stats()
    select = Table.batch

    def select_and_be_overtaken(*args):
        monkeypatch.undo()
        rows = select(*args)
        relay(broker)
        if releases:
            release(broker, 0)
            assert stored_keys(broker) == 0
        commit(database, broker.queue("q"), b"y")  # must survive the slow relay's delete
        return rows

    monkeypatch.setattr(Table, "batch", select_and_be_overtaken)
    relay(broker)
    assert bodies(broker.queue("q")) == [b"x", b"y"]


@pytest.mark.slow
def test_racing_relays_in_a_host_and_clients_keep_the_order(brokers, database):
    host, *clients = [brokers(remember=0) for _ in range(3)]
    expected = [b"%d" % n for n in range(300)]
    host.start()
    host.wait_until_served()
    for client in clients:
        client.start()
    for start in range(0, 150, 10):
        commit(database, host.queue("q"), *expected[start : start + 10])
    host.stop()  # a client takes over
    for start in range(150, 300, 10):
        commit(database, host.queue("q"), *expected[start : start + 10])
    wait_until(lambda: database.rows() == 0)
    assert bodies(clients[0].queue("q")) == expected


@only_postgresql
def test_row_with_a_lower_id_that_commits_later_is_relayed(brokers, database):
    with brokers() as broker, database.transaction() as slow:
        queue = broker.queue("q")
        queue.put(b"lower id", transaction=slow)
        commit(database, queue, b"higher id")
        assert queue.get(TIMEOUT_S, auto_ack=True).body == b"higher id"
        slow.commit()
        assert queue.get(TIMEOUT_S, auto_ack=True).body == b"lower id"


@only_postgresql
def test_relay_survives_a_restart_of_the_database(brokers, database, postgres):
    with brokers() as broker:
        wait_until(lambda: report(broker))
        postgres.crash()
        try:
            wait_until(lambda: report(broker).error)
        finally:
            postgres.start()
        commit(database, broker.queue("q"), b"x")
        assert broker.queue("q").get(TIMEOUT_S).body == b"x"
        wait_until(lambda: report(broker).error is None)


@only_sqlite
def test_relay_holds_no_lock_while_it_waits_for_the_host(brokers, database, monkeypatch):
    database.execute("PRAGMA journal_mode=DELETE")  # even a read lock blocks a writer
    broker, calls = brokers(), []
    commit(database, broker.queue("q"), b"x")

    def checked(method):
        def call(*args):
            with closing(database.connect()) as connection:
                connection.execute("PRAGMA busy_timeout=0")
                connection.execute("BEGIN EXCLUSIVE")
            calls.append(method.__name__)
            return method(*args)

        return call

    for name in ("outbox_put", "outbox_release"):
        monkeypatch.setattr(Admin, name, checked(getattr(Admin, name)))
    relay(broker)
    release(broker, 0)
    assert set(calls) == {"outbox_put", "outbox_release"}


@pytest.mark.slow
def test_full_queue_keeps_its_rows_and_does_not_block_others(brokers, database, caplog):
    broker = brokers()
    small, other = broker.queue("a-small", max_length=2), broker.queue("other")
    expected = [b"%d" % n for n in range(5)]
    commit(database, small, *expected)
    commit(database, other, b"x")
    with broker:
        assert other.get(TIMEOUT_S, auto_ack=True).body == b"x"
        wait_until(lambda: report(broker) and any(q.full for q in report(broker).queues))
        assert [(q.queue, q.pending) for q in report(broker).queues] == [("a-small", 3)]
        assert "'a-small' is full" in caplog.text
        assert [small.get(TIMEOUT_S, auto_ack=True).body for _ in expected] == expected


@only_sqlite
def test_drop_oldest_applies(brokers, database):
    broker = brokers()
    queue = broker.queue("q", max_length=2, when_full="drop_oldest")
    commit(database, queue, b"1", b"2", b"3", b"4", b"5")
    relay(broker)
    assert (bodies(queue), database.rows()) == ([b"4", b"5"], 0)


@pytest.mark.parametrize(
    "damage",
    ["message='garbage'", "message=substr(message,1,30)", "key='other'", "queue=''"],
)
def test_unreadable_row_is_kept_and_reported(brokers, database, caplog, damage):
    broker = brokers()
    commit(database, broker.queue("q"), b"damaged", b"intact")
    database.execute(f"UPDATE embedq_outbox SET {damage} WHERE id=1")
    relay(broker)
    status = outbox_of(broker).status()
    assert (bodies(broker.queue("q")), status.pending, status.unreadable) == ([b"intact"], 0, 1)
    assert [each.levelno for each in caplog.records if "row 1" in each.message] == [logging.ERROR]
    broker.join(TIMEOUT_S)


@only_sqlite
def test_unreadable_row_is_tried_again_at_the_next_start(brokers, database):
    commit(database, brokers().queue("q"), b"x" * 200)
    strict = brokers(limits=Limits(body_bytes=100))
    relay(strict)
    assert outbox_of(strict).status().unreadable == 1
    strict.stop()
    with brokers() as broker:
        assert broker.queue("q").get(TIMEOUT_S).body == b"x" * 200


@pytest.mark.parametrize("max_length", [None, 25])
def test_backlog_of_many_batches_keeps_its_order(brokers, database, monkeypatch, max_length):
    monkeypatch.setattr("embedq.outbox.transfer.BATCH_ROWS", 10)
    broker = brokers()
    queue, expected = broker.queue("q", max_length=max_length), [b"%d" % n for n in range(125)]
    commit(database, queue, *expected[:50])
    commit(database, queue, *expected[50:], headers={"a": "b"})
    received = []
    while database.rows():
        relay(broker)
        received += [each.body for each in queue.get_many(200, auto_ack=True)]
    assert received == expected


@pytest.mark.slow
def test_batches_of_large_messages_are_bounded(brokers, database, monkeypatch):
    broker, sizes, put = brokers(), [], Admin.outbox_put
    expected = [bytes([n]) * (1 << 20 if n % 2 else 10) for n in range(20)]
    commit(database, broker.queue("q"), *expected)

    def record(self, outbox, generation, queue, messages):
        sizes.append(sum(len(each.draft.body) for each in messages))
        return put(self, outbox, generation, queue, messages)

    monkeypatch.setattr(Admin, "outbox_put", record)
    relay(broker)
    assert bodies(broker.queue("q")) == expected
    assert max(sizes) < 6 << 20


@only_sqlite
def test_options_apply_and_times_count_from_the_enqueue(brokers, database, clock):
    broker = brokers(clock=clock)
    queue, start = broker.queue("q", dedup_window="1h"), int(clock.time() * 1000)
    options = {"priority": 7, "ordering_key": "k", "headers": {"a": "b"}, "max_attempts": 2}
    commit(database, queue, b"x", delay="1m", ttl="5m", dedup_key="d", **options)
    commit(database, queue, b"duplicate", dedup_key="d")
    clock.advance(45)
    relay(broker)
    [message] = queue.peek()
    assert {name: getattr(message, name) for name in options} == options
    assert (message.available_at_ms, message.expires_at_ms) == (start + 60_000, start + 300_000)
    clock.advance(3000)
    assert queue.put(b"later", dedup_key="d").duplicate


@only_sqlite
def test_deleted_queue_is_created_again_with_its_options(brokers, database):
    broker = brokers()
    queue = broker.queue("q", max_length=7)
    queue.stats()
    queue.delete()
    commit(database, queue, b"x")
    relay(broker)
    assert (bodies(queue), queue.policy.max_length) == ([b"x"], 7)


def test_another_broker_relays_nothing_until_it_is_attached(brokers, database, tmp_path):
    with brokers() as production:
        wait_until(lambda: report(production))
    commit(database, production.queue("q"), b"x")
    with brokers(tmp_path / "staging.db") as staging:
        assert "q.db" in wait_until(lambda: report(staging) and report(staging).error)
        with pytest.raises(OutboxNotAttached):
            staging.join(TIMEOUT_S)
        assert database.rows() == 1
        outbox_of(staging).attach()
        assert staging.queue("q").get(TIMEOUT_S).body == b"x"
    commit(database, staging.queue("q"), b"y")
    with pytest.raises(OutboxNotAttached):
        relay(brokers())


@only_sqlite
def test_running_relay_stops_when_another_broker_is_attached(brokers, database, tmp_path):
    with brokers() as old:
        wait_until(lambda: report(old))
        outbox_of(brokers(tmp_path / "new.db")).attach()
        commit(database, old.queue("q"), b"x")
        wait_until(lambda: report(old).error)
        assert database.rows() == 1


@only_sqlite
@pytest.mark.parametrize("isolation", [Sandbox, temporary_databases, None])
def test_test_brokers_and_real_brokers_ignore_each_others_rows(brokers, database, isolation):
    from contextlib import nullcontext

    real = brokers()
    commit(database, real.queue("q"), b"real")
    with (isolation or nullcontext)():
        test = real if isolation else brokers(":memory:")
        commit(database, test.queue("q"), b"test")
        relay(test)
        assert bodies(test.queue("q")) == [b"test"]
        commit(database, test.queue("q"), b"left by the test")
        with pytest.raises(UsageError):
            outbox_of(test).attach()
    relay(real)
    assert bodies(real.queue("q")) == [b"real"]


@only_sqlite
def test_restored_application_database_repeats_nothing(brokers, database, tmp_path):
    broker, file = brokers(), tmp_path / "shop.db"
    commit(database, broker.queue("q"), b"before")
    shutil.copy(file, tmp_path / "backup.db")
    commit(database, broker.queue("q"), b"lost in the application")
    relay(broker)
    shutil.copy(tmp_path / "backup.db", file)  # the backup has no owner yet
    commit(database, broker.queue("q"), b"reuses an id")
    relay(broker)
    assert bodies(broker.queue("q")) == [b"before", b"lost in the application", b"reuses an id"]


@only_sqlite
@pytest.mark.parametrize("method", ["backup", "salvage"])
def test_copy_of_the_queue_file_keeps_the_keys(
    brokers, database, path, tmp_path, monkeypatch, method
):
    from embedq.storage.salvage import salvage

    broker, copy = brokers(), tmp_path / "copy.db"
    job = broker.job(lambda: 1, name="job")
    with database.transaction() as connection:
        handle = job.using(transaction=connection).enqueue()
    relay_without_deleting(broker, monkeypatch)
    broker.stop()
    if method == "backup":
        broker.backup(copy)
    else:
        salvage(path, copy)
    restored = brokers(copy)
    relay(restored)
    assert [each.id for each in restored.jobs.list()] == [restored.get_job(handle.id).status().id]
    assert database.rows() == 0


@only_sqlite
@pytest.mark.slow
@needs("fork")
def test_child_of_a_fork_inherits_no_connection_and_can_relay(database, path):
    connections = set()

    class Tracked(sqlite3.Connection):
        def close(self):
            super().close()
            connections.discard(self)

    def connect():
        connection = sqlite3.connect(
            database.url.removeprefix("sqlite:///"), timeout=60, factory=Tracked
        )
        connections.add(connection)
        return connection

    broker = Broker(path)
    broker.outbox(connect).create_table()
    queue = broker.queue("q")
    with broker:
        broker.wait_until_served()
        wait_until(lambda: connections)
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            pid = os.fork()
        if pid == 0:
            code = 1
            try:
                assert not connections
                with broker:
                    commit(database, queue, b"child")
                    wait_until(lambda: connections and database.rows() == 0)
                code = 0
            except BaseException:
                traceback.print_exc()
                raise
            finally:
                os._exit(code)
        assert os.waitpid(pid, 0)[1] == 0
        commit(database, queue, b"parent")
        wait_until(lambda: database.rows() == 0)
        assert bodies(queue) == [b"child", b"parent"]
    wait_until(lambda: not connections)
    wait_until(lambda: all(each.name != "embedq-outbox" for each in threading.enumerate()))


@pytest.mark.parametrize("method", ["outbox_generation", "outbox_put"])
def test_relay_keeps_its_rows_and_retries_after_wrong_version(
    brokers, database, monkeypatch, caplog, method
):
    refusals = []

    def refuse(*_):
        refusals.append(1)
        raise WrongVersion("the host runs another release")

    broker = brokers()
    queue = broker.queue("q")
    commit(database, queue, b"x")
    with monkeypatch.context() as patch:
        patch.setattr(Admin, method, refuse)
        patch.setattr(Admin, "outbox_report", refuse)
        broker.start()
        wait_until(lambda: len(refusals) > 4)
        assert database.rows() == 1
    wait_until(lambda: database.rows() == 0)
    assert bodies(queue) == [b"x"]
    assert caplog.text.count("the relay will retry: the host runs another release") == 1


@only_sqlite
def test_replaced_queue_file_is_reported_with_the_pending_rows(brokers, database, path):
    with brokers() as old:
        wait_until(lambda: report(old))
    for suffix in ("", "-wal", "-shm"):
        path.with_name(path.name + suffix).unlink(missing_ok=True)
    new = brokers()
    commit(database, new.queue("q"), b"x")
    with new:
        assert "has been replaced" in wait_until(lambda: report(new) and report(new).error)
        assert report(new).pending == 1
    assert "has been replaced" in outbox_of(new).status().error
    new = brokers()
    outbox_of(new).attach()
    assert outbox_of(new).status().error is None


def test_insert_in_the_same_process_wakes_the_relay(database, brokers, monkeypatch):
    monkeypatch.setattr("embedq.outbox.relay._POLL_S", 3600)
    broker = brokers()
    queue = broker.queue("events")
    with broker:
        wait_until(lambda: report(broker))
        for count in (1, 2, 3):
            commit(database, queue, count)
            wait_until(lambda count=count: len(bodies(queue)) == count)


@only_sqlite
@pytest.mark.parametrize("is_running", [False, True])
def test_second_unnamed_outbox_does_not_replace_the_first(brokers, database, tmp_path, is_running):
    broker, other = brokers(), Database(f"sqlite:///{tmp_path / 'other.db'}")
    if is_running:
        broker.start()
    second = broker.outbox(other.connect)
    second.create_table()
    commit(database, broker.queue("q"), b"first")
    commit(other, broker.queue("q"), b"second")
    if not is_running:
        broker.start()
    wait_until(lambda: sorted(bodies(broker.queue("q"))) == [b"first", b"second"])
    assert second.name == broker.outbox(other.connect).name == "default-2"


@pytest.mark.parametrize("isolation", [Sandbox, temporary_databases])
def test_unnamed_outbox_of_a_test_replaces_those_of_the_application(path, tmp_path, isolation):
    broker, database = Broker(path), Database(f"sqlite:///{tmp_path / 'test.db'}")
    for name in ("shop.db", "billing.db"):
        broker.outbox(Database(f"sqlite:///{tmp_path / 'missing' / name}").connect)
    with isolation():
        broker.outbox(database.connect).create_table()
        commit(database, broker.queue("q"), b"x")
        relay(broker)
        assert bodies(broker.queue("q")) == [b"x"]
        broker.stop()


def test_sandbox_keeps_both_unnamed_outboxes(path, tmp_path):
    broker = Broker(path)
    with Sandbox() as sandbox:
        databases = [Database(f"sqlite:///{tmp_path / name}") for name in ("a.db", "b.db")]
        outboxes = [broker.outbox(each.connect) for each in databases]
        for outbox, database in zip(outboxes, databases, strict=True):
            outbox.create_table()
            commit(database, broker.queue("q", str), outbox.name)
        assert sandbox.bodies(broker.queue("q", str)) == ["default", "default-2"]


def test_sandbox_does_not_need_the_engine_of_an_application_that_it_imports(path, tmp_path):
    broker, engine = Broker(path), sqlalchemy.create_engine("sqlite://")
    job = broker.job(lambda: 7, name="quick")
    with Sandbox():
        broker.outbox(sqlalchemy.create_engine(f"sqlite:///{tmp_path / 'missing/shop.db'}"))
        broker.outbox(engine).create_table()
        with engine.begin() as connection:
            handle = job.using(transaction=connection).enqueue()
        assert handle.result() == 7
        broker.join()
    engine.dispose()
