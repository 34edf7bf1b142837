"""Delayed messages with ordering keys stay in the store, and still block their keys."""

import dataclasses

import pytest

from embedq.broker.claims import scan_starts
from embedq.broker.claims.successors import KeyHead, claim_successors, settle_successors
from embedq.broker.host import open_engine
from embedq.limits import LIMITS
from embedq.message import draft
from embedq.storage.ops.scan_starts import SaveScanStarts
from embedq.storage.salvage import salvage
from tests.broker.support import die, open_test_engine, seqs, wait

WINDOW = dataclasses.replace(
    LIMITS, head_max=4, load_chunk=4, disk_watermark_bytes=0, ballast_bytes=0
)


class Host:
    """An engine with one queue and one group, which can be restarted."""

    def __init__(self, location, clock, limits=WINDOW):
        self._location, self.clock, self._limits = location, clock, limits
        self._open()

    def _open(self):
        self.engine = open_engine(
            self._location,
            durability="normal",
            clock=self.clock,
            limits=self._limits,
            maintenance=False,
        )
        self.queue = self.engine.queue("mail")
        self.group = self.engine.group(self.queue)

    def kill_and_restart(self):
        die(self.engine)
        self._open()

    def put(self, *keys, delay_s=None):
        due = None if delay_s is None else self.engine.now_ms() + 1000 * delay_s
        drafts = [draft(b"x", ordering_key=key, available_at_ms=due) for key in keys]
        return seqs(self.engine.put_drafts(self.queue, drafts))

    def claim(self, limit=100):
        return self.engine.claim(self.group, limit)

    def drain(self):
        order = []
        while leases := self.claim():
            order += seqs(leases)
            self.engine.ack(*leases)
        return order


@pytest.fixture
def host(storage, clock):
    with storage.database() as location:
        opened = Host(location, clock)
        yield opened
        opened.engine.close()


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("others", [0, 20])
@pytest.mark.parametrize("end", ["due", "cancel"])
def test_dormant_message_blocks_its_key_until_it_ends(host, end, others, restart):
    assert host.claim() == []
    earlier = host.put(*map(str, range(others)), delay_s=10) if others else []
    first = host.put("k", delay_s=20)
    if restart:
        host.kill_and_restart()
    waiter = wait(host.engine, host.group)
    later = [*host.put("k"), *host.put("k", delay_s=1)]
    assert waiter.handed_leases() == []
    host.clock.advance(10)
    assert host.drain() == earlier
    if end == "cancel":
        assert host.engine.cancel(host.queue, first.pop())
    else:
        host.clock.advance(10)
    assert host.drain() == first + later


def test_key_whose_next_message_is_delayed_leaves_memory(host):
    keys = list(map(str, range(20)))
    ready, delayed = host.put(*keys), host.put(*keys, delay_s=10)
    assert host.drain() == ready
    assert not host.group.index.keys.active
    assert len(host.group.index.entries) <= 2 * WINDOW.head_max
    host.clock.advance(10)
    assert host.drain() == delayed


def test_dormant_message_can_be_claimed_as_a_successor(host):
    assert host.claim() == []
    (first,), (second,) = host.put("k", delay_s=1), host.put("k", delay_s=2)
    host.clock.advance(1)
    (lease,) = host.claim()
    host.clock.advance(1)
    head = KeyHead(first, lease.counter, first)
    ((token, message),) = claim_successors(host.engine, host.group, [head], 5)
    assert message.seq == second
    assert settle_successors(host.engine, host.group, {second: token}, {}) == []
    host.engine.ack(lease)
    assert host.drain() == []


def first_claim_cost(path, clock, fill, limits=WINDOW):
    """Return the SQLite steps and statements of the first claim after a kill."""
    host, steps, statements = Host(path, clock, limits), [], []
    fill(host)
    expected = host.put("new")
    host.engine.maintenance.run_once()
    host.kill_and_restart()
    with host.engine, pytest.MonkeyPatch.context() as patches:
        connection = host.engine.store.connection
        patches.setattr(host.engine.store._readers, "run", lambda query: query(connection))
        connection.set_progress_handler(lambda: steps.append(1), 1)
        connection.set_trace_callback(statements.append)
        assert seqs(host.claim()) == expected
        return len(steps), len(statements)


@pytest.mark.slow
def test_first_claim_does_not_read_all_delayed_messages(tmp_path, clock, monkeypatch):
    monkeypatch.setattr(scan_starts, "MIN_MESSAGES", 10)

    def cost(count):
        keys = list(map(str, range(count)))
        return first_claim_cost(tmp_path / f"{count}.db", clock, lambda h: h.put(*keys, delay_s=9))

    assert cost(500)[0] < 1.1 * cost(50)[0]


@pytest.mark.slow
def test_backlog_of_a_blocked_key_needs_no_query_for_each_message(tmp_path, clock):
    limits = dataclasses.replace(WINDOW, load_chunk=1000)

    def cost(count):
        def fill(host):
            host.put("k", delay_s=9)
            host.put(*["k"] * count)

        return first_claim_cost(tmp_path / f"{count}.db", clock, fill, limits)

    assert cost(500)[1] == cost(50)[1]


def test_scan_start_stops_before_an_undelayed_message(host, monkeypatch):
    monkeypatch.setattr(scan_starts, "MIN_MESSAGES", 1)
    before, plain = host.put("a", None, delay_s=9), host.put(None)
    after = host.put("b", delay_s=9)
    host.engine.maintenance.run_once()
    host.kill_and_restart()
    assert host.queue.scan_start == before[-1]
    assert host.drain() == plain
    host.clock.advance(9)
    assert host.drain() == before + after


@pytest.mark.parametrize("fault", ["damage", "salvage"])
def test_wrong_scan_start_does_not_hide_messages(path, tmp_path, clock, fault):
    host = Host(path, clock)
    expected = host.put(None, None)
    host.engine.store.commit([SaveScanStarts({host.queue.id: expected[-1]})])
    if fault == "damage":
        change = "UPDATE meta SET value=CAST(x'00000000'||substr(value,5) AS BLOB) WHERE key=?"
        host.engine.store.connection.execute(change, ("scan_starts",))
    die(host.engine)
    if fault == "salvage":
        salvage(path, path := tmp_path / "copy.db")
    with open_test_engine(path, clock) as engine:
        assert seqs(engine.claim(engine.group(engine.queue("mail")), 9)) == expected
