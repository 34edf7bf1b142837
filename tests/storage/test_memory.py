"""The in-memory SQLite store behind the path ":memory:"."""

import threading

import pytest

from embedq.errors import InvalidOption
from embedq.storage.memory import MemoryStore
from tests.conformance.scenario import Scenario, plain
from tests.conformance.store_suite import StoreSuite
from tests.storage.faults import fail_at


class MemoryStores:
    def make_store(self):
        return MemoryStore()

    def reopen(self, store, *, clean):
        copy = MemoryStore()
        store.connection.backup(copy.connection)
        store.close(clean=clean)
        copy._open()
        return copy


class TestMemoryStore(StoreSuite):
    @pytest.fixture
    def stores(self):
        return MemoryStores()


@pytest.fixture
def scenario():
    return Scenario(MemoryStores())


def test_work_per_put_does_not_depend_on_the_backlog(engine):
    queue = engine.queue("q")

    def instructions_per_put():
        steps = []
        engine.store.connection.set_progress_handler(lambda: steps.append(1), 1)
        engine.put(queue, b"body")
        engine.store.connection.set_progress_handler(None, 0)
        return len(steps)

    instructions_per_put()
    empty = instructions_per_put()
    engine.put_many(queue, [b"body"] * 5000)
    assert instructions_per_put() == empty > 0


def test_reader_thread_does_not_see_an_uncommitted_put(scenario):
    queue, store, seen = scenario.queue(), scenario.store, []
    reader = threading.Thread(target=lambda: seen.append(scenario.seqs(queue)))

    def execute(text, *values):
        if text == "COMMIT":
            reader.start()
            reader.join(0.05)  # finishes here only if reads bypass the mutex
            raise TimeoutError
        return store.connection.execute(text, *values)

    store._execute = execute
    with pytest.raises(TimeoutError):
        store.put(plain(queue, b"body"))
    reader.join()
    assert seen == [[]]


def test_keyboard_interrupt_leaves_no_partial_transaction(scenario):
    queue = scenario.queue()
    fail_at(scenario.store, "COMMIT", KeyboardInterrupt())
    with pytest.raises(KeyboardInterrupt):
        scenario.put(queue)
    assert scenario.seqs(queue) == []


def test_acks_release_memory(scenario):
    queue, group = scenario.queue_and_group()
    execute = scenario.store.connection.execute
    before = execute("PRAGMA page_count").fetchone()
    scenario.start_and_ack(group, scenario.put_row(queue, bytes(1 << 20)))
    assert execute("PRAGMA page_count").fetchone() == before


def test_backup_is_refused(engine, path):
    with pytest.raises(InvalidOption):
        engine.backup(path)
    assert not path.exists()
