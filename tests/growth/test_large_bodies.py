"""A large body makes only the next few claims smaller, and no later claim needs more memory."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from click.testing import CliRunner

from embedq import Broker, Limits
from embedq.broker.dispositions import RELEASED_TO_TAIL
from embedq.broker.host import open_engine
from embedq.broker.limits.options import parse_limits
from embedq.broker.state import Waiters
from embedq.cli.program import program
from embedq.storage.ops import Start
from embedq.storage.read import queries
from embedq.storage.store import Store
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


def test_claims_are_full_after_one_large_body(rows):
    rows.put_many([SMALL] * 300)
    assert [len(batch) for batch in drain(rows)] == [100] * 3


def test_claims_are_full_again_after_a_burst_of_large_bodies(rows):
    rows.put_many([bytes(MIB)] * 8 + [SMALL] * 320)
    assert [len(batch) for batch in drain(rows)] == [4, 4, 8, 16, 32, 64, 100, 100]


def test_commit_of_a_claim_reads_its_small_bodies(rows, monkeypatch):
    rows.put_many([SMALL] * 400)
    monkeypatch.setattr(Store, "messages", None)
    assert sum(map(len, drain(rows))) == 400


def test_few_large_bodies_do_not_make_claims_smaller(rows):
    rows.put_many(([bytes(2 * MIB)] + [SMALL] * 99) * 3)
    assert [len(batch) for batch in drain(rows)] == [100, 100, 100]


@pytest.mark.parametrize(("size", "most"), [(2 * MIB, 4), (MIB // 2, 8), (MIB // 16, 64)])
def test_claim_reads_only_the_bodies_that_fit(rows, reads, size, most):
    bodies = [bytes([number]) * size for number in range(3 * most)]
    rows.put_many(bodies, max_attempts=1)
    deliveries = [each for batch in drain(rows, 5000) for each in batch]
    assert [each.body for each in deliveries] == bodies
    assert {each.attempt for each in deliveries} == {1}
    assert [len(sizes) for sizes in reads if sizes] == [most] * 3


def test_messages_that_do_not_fit_are_never_leased(rows, monkeypatch):
    """Other claims, `cancel` and the statistics would otherwise miss them for a moment."""
    execute, started = Start.execute, []

    def recording(start, transaction):
        started.append(len(start.fresh) + len(start.again))
        execute(start, transaction)

    monkeypatch.setattr(Start, "execute", recording)
    rows.put_many([bytes(MIB)] * 12)
    assert [len(batch) for batch in drain(rows)] == started == [4, 4, 4]


@pytest.mark.parametrize("seed", range(3))
def test_order_is_that_of_single_claims(rows, seed):
    def run(limit):
        rng, numbers = random.Random(seed), []
        for number in range(40):
            body = bytes([number]) * rng.choice([1, MIB])
            rows.put(body, priority=rng.choice([0, 0, 5]), headers=rng.choice([None, {"a": "b"}]))
        first = [rows.get() for _ in range(6)]
        first[0].release()
        first[1].nack(delay=0)
        rows.settle(first[2:])
        for batch in drain(rows, limit):
            numbers += [(each.body[0], each.attempt) for each in batch]
        return numbers

    assert run(100) == run(1)


@pytest.mark.parametrize("options", [{}, {"headers": {"name": "value"}}])
def test_waiting_claim_gets_only_the_bodies_that_fit(host, rows, options, monkeypatch):
    enqueue, is_waiting = Waiters.enqueue, threading.Event()

    def recording(waiters, waiter):
        is_waiting.set()  # a put needs the writer lock, which this thread holds
        return enqueue(waiters, waiter)

    monkeypatch.setattr(Waiters, "enqueue", recording)
    with ThreadPoolExecutor() as executor:
        waiting = executor.submit(rows.get_many, 100, timeout=TIMEOUT_S)
        assert is_waiting.wait(TIMEOUT_S)
        host.queue("rows", bytes).put_many([SMALL, bytes(2 * MIB)] * 6, **options)
        assert len(waiting.result()) == 7
    assert [len(batch) for batch in drain(rows)] == [5]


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
    rows.put_many([bytes(MIB)] * 12)
    sizes = []

    @rows.consumer(batch=12, rate="12/h")
    def load(batch: list[bytes]):
        sizes.append(len(batch))

    rows.join(TIMEOUT_S)
    assert sum(sizes) == 12


def test_successors_of_an_ordering_key_are_limited_and_keep_their_order(rows, reads):
    bodies = [bytes([number]) * MIB for number in range(12)]
    rows.put_many(bodies, ordering_key="key")
    received = []

    @rows.consumer(batch=12, batch_per_key=12)
    def load(batch: list[bytes]):
        received.extend(batch)

    rows.join(TIMEOUT_S)
    assert received == bodies
    assert max(map(len, reads)) == 4


def test_batches_of_a_worker_are_full_again(rows):
    rows.put_many([SMALL] * 2000)
    sizes = []

    @rows.consumer(batch=100)
    def load(batch: list[bytes]):
        sizes.append(len(batch))

    rows.join(TIMEOUT_S)
    assert sum(sizes) == 2000
    assert len(sizes) <= 25


def test_messages_at_the_tail_keep_their_order():
    """The index holds only some of them, so that claims need refills."""
    with open_engine(":memory:", limits=Limits(head_max=8, load_chunk=8)) as engine:
        queue = engine.queue("rows")
        group = engine.group(queue)
        engine.put_many(queue, [bytes(MIB)] * 20)
        leases = []
        while len(leases) < 20:
            leases += engine.claim(group, 20)
        leases.reverse()
        for lease in leases:
            engine.settle([(lease, RELEASED_TO_TAIL)])
        seqs = [lease.seq for lease in engine.claim(group, 2)]
        later = engine.put_many(queue, [SMALL] * 20)
        while claimed := engine.settle_and_claim(group, (), 100, limit_bytes=True).leases:
            seqs += [lease.seq for lease in claimed]
        assert seqs == [lease.seq for lease in leases] + list(later)


def test_messages_at_the_tail_of_a_fair_group_keep_their_order():
    with open_engine(":memory:") as engine:
        queue = engine.queue("rows")
        group = engine.group(queue)
        engine.admin.set_limits("rows", "default", parse_limits(fair=True, key_header="tenant"))
        stored = list(engine.put_many(queue, [bytes(MIB)] * 14))
        engine.settle([(lease, RELEASED_TO_TAIL) for lease in engine.claim(group, 4)])
        seqs = []
        while claimed := engine.settle_and_claim(group, (), 100, limit_bytes=True).leases:
            seqs += [lease.seq for lease in claimed]
        assert seqs == stored[4:] + stored[:4]
