"""A large body makes only the next few claims smaller, and no later claim needs more memory."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from click.testing import CliRunner

from embedq import Broker
from embedq.broker.state import Waiters
from embedq.cli.program import program
from embedq.storage.read import queries
from embedq.storage.sql_store import SqlStore
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow

MIB = 1 << 20
SMALL = b"row"


@pytest.fixture
def host(location):
    with Broker(location, role="host", durability="normal") as broker:
        yield broker


@pytest.fixture
def client(host, location):
    with Broker(location, role="client") as broker:
        yield broker


@pytest.fixture
def rows(host, client):
    """A client's queue that has delivered a large body, and is empty."""
    host.queue("rows", bytes).put(bytes(2 * MIB))
    queue = client.queue("rows", bytes)
    queue.get().ack()
    return queue


@pytest.fixture
def reads(monkeypatch):
    """The body sizes of each read of messages."""
    fetch, found = queries.fetch_messages, []

    def recording(cursors):
        messages = fetch(cursors)
        found.append([len(each.body) for each in messages])
        return messages

    monkeypatch.setattr(queries, "fetch_messages", recording)
    return found


def drain(queue, limit=100):
    """Return the deliveries of each claim, until the queue is empty."""
    batches = []
    while batch := queue.get_many(limit, timeout=0):
        batches.append(batch)
        queue.settle(batch)
    return batches


def restore_full_claims(queue):
    queue.put_many([SMALL] * 400)
    assert 100 in map(len, drain(queue))


def test_claims_are_full_again_after_five_smaller_ones(rows):
    rows.put_many([SMALL] * 1000)
    assert [len(batch) for batch in drain(rows)][:8] == [4, 8, 16, 32, 64, 100, 100, 100]


def test_claims_of_small_bodies_need_no_further_read(rows, monkeypatch):
    rows.put_many([SMALL] * 400)
    monkeypatch.setattr(SqlStore, "messages", None)
    monkeypatch.setattr(queries, "body_sizes", None)
    assert sum(map(len, drain(rows))) == 400


def test_few_large_bodies_do_not_make_claims_smaller(rows):
    restore_full_claims(rows)
    rows.put_many(([bytes(2 * MIB)] + [SMALL] * 99) * 3)
    assert [len(batch) for batch in drain(rows)] == [100, 100, 100]


@pytest.mark.parametrize(("size", "most"), [(2 * MIB, 4), (MIB // 2, 8)])
def test_unexpected_large_bodies_are_not_all_read(rows, reads, size, most):
    restore_full_claims(rows)
    bodies = [bytes([number]) * (size if number % 3 else 1) for number in range(30)]
    rows.put_many(bodies, max_attempts=1)
    deliveries = [each for batch in drain(rows) for each in batch]
    assert [each.body for each in deliveries] == bodies
    assert {each.attempt for each in deliveries} == {1}
    assert max(sizes.count(size) for sizes in reads) == most
    assert sum(sizes.count(size) for sizes in reads) == 20  # each is read once


@pytest.mark.parametrize("options", [{}, {"headers": {"name": "value"}}])
def test_waiting_claim_gets_at_most_four_large_bodies(host, rows, options, monkeypatch):
    restore_full_claims(rows)
    enqueue, is_waiting = Waiters.enqueue, threading.Event()

    def recording(waiters, waiter):
        is_waiting.set()  # a put needs the writer lock, which this thread holds
        return enqueue(waiters, waiter)

    monkeypatch.setattr(Waiters, "enqueue", recording)
    with ThreadPoolExecutor() as executor:
        waiting = executor.submit(rows.get_many, 100, timeout=TIMEOUT_S)
        assert is_waiting.wait(TIMEOUT_S)
        host.queue("rows", bytes).put_many([SMALL, bytes(2 * MIB)] * 6, **options)
        assert len(waiting.result()) == 9
    assert [len(batch) for batch in drain(rows)] == [3]


def test_claims_in_the_host_of_a_file_are_not_limited(broker):
    rows = broker.queue("rows", bytes)
    rows.put_many([bytes(2 * MIB)] * 12)
    assert [len(batch) for batch in drain(rows, 6)] == [6, 6]


def test_get_command_takes_full_batches_again(path, reads):
    broker = Broker(path, durability="normal")
    large = "x" * MIB
    broker.queue("rows").put_many([large] + ["row"] * 2000 + [large] * 10)
    broker.stop()
    result = CliRunner().invoke(program, ["--db", str(path), "get", "rows", "--count", "3000"])
    assert result.exit_code == 0, result.stderr
    assert len(result.stdout.splitlines()) == 2011
    assert len(reads) < 30
    assert max(sum(size >= MIB for size in sizes) for sizes in reads) == 4


def test_messages_that_a_claim_leaves_out_do_not_count_against_a_rate(rows):
    restore_full_claims(rows)
    rows.put_many([bytes(MIB)] * 12)
    sizes = []

    @rows.consumer(batch=12, rate="12/h")
    def load(batch: list[bytes]):
        sizes.append(len(batch))

    rows.join(TIMEOUT_S)
    assert sum(sizes) == 12


def test_batches_of_a_worker_are_full_again(rows):
    rows.put_many([SMALL] * 2000)
    sizes = []

    @rows.consumer(batch=100)
    def load(batch: list[bytes]):
        sizes.append(len(batch))

    rows.join(TIMEOUT_S)
    assert sum(sizes) == 2000
    assert len(sizes) <= 25
