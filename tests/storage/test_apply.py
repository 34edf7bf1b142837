"""SQL-specific behavior of the operations."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing

import pytest

from embedq.envelope.lifecycle import Outcome, Reason
from embedq.policy import QueuePolicy
from embedq.storage import ops, schema
from embedq.storage.catalogue import Catalogue
from embedq.storage.ops import (
    Ack,
    Cancel,
    DeclareGroup,
    DeclareQueue,
    Fail,
    MoveToDead,
    Op,
    PruneRetained,
    PutRows,
    Redelivery,
    SaveState,
    Start,
)
from embedq.storage.ops.groups import DeleteDeliveries
from embedq.storage.read import queries
from embedq.storage.rows import GroupRow, QueueRow
from tests.conformance.scenario import row

RETAINED = QueuePolicy(retain_ms=1000)


class Harness:
    """Runs operations on a database in memory, one commit at a time."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self.connection = connection
        self.last_seq = 0
        schema.migrate(connection, 0)
        self.tx = ops.Transaction(connection, Catalogue([], []), 3, self.take)
        self.statements: list[str] = []

    def take(self, count: int) -> int:
        first = self.last_seq + 1
        self.last_seq += count
        return first

    def apply(self, *batch: Op) -> list[str]:
        """Apply operations; return the statements that ran."""
        statements: list[str] = []
        self.connection.set_trace_callback(statements.append)
        self.tx.closing += 1
        for op in batch:
            op.execute(self.tx)
        self.connection.set_trace_callback(None)
        return statements

    def queue(self, *groups: str, policy: QueuePolicy | None = None) -> None:
        self.apply(DeclareQueue("orders", policy or QueuePolicy()))
        for name in groups:
            self.apply(DeclareGroup(1, name, 0))

    def put(self, count: int) -> list[int]:
        op = PutRows(1, 0, [row() for _ in range(count)])
        self.apply(op)
        return op.seqs

    def fetch_all(self, query: str) -> list[tuple]:
        return self.connection.execute(query).fetchall()


@pytest.fixture
def harness() -> Iterator[Harness]:
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        yield Harness(connection)


def catalogue(*queues: QueuePolicy, groups: tuple[int, ...]) -> Catalogue:
    rows = [
        QueueRow(number, f"q{number}", policy, paused=False, stored=0, dead=0, last=0)
        for number, policy in enumerate(queues, 1)
    ]
    members = [
        GroupRow(number, queue, f"g{number}", 0, 0) for number, queue in enumerate(groups, 1)
    ]
    return Catalogue(rows, members)


def test_sole_group_deletes_on_ack_unless_retained() -> None:
    plain, kept = QueuePolicy(), RETAINED
    found = catalogue(plain, plain, kept, plain, groups=(1, 2, 2, 3))
    assert (found.sole, found.retained) == ({1}, {4})


def test_the_catalogue_follows_declarations_and_removals(harness: Harness) -> None:
    harness.queue("a")
    assert harness.tx.catalogue.sole == {1}
    harness.apply(DeclareGroup(1, "b", 0))
    assert harness.tx.catalogue.sole == set()
    harness.apply(ops.RemoveGroup(1))
    assert harness.tx.catalogue.sole == {2}
    harness.apply(DeclareQueue("orders", RETAINED))
    assert (harness.tx.catalogue.sole, harness.tx.catalogue.retained) == (set(), {2})


def test_many_rows_need_few_statements(harness: Harness) -> None:
    harness.queue()
    statements = harness.apply(PutRows(1, 0, [row() for _ in range(250)]))
    assert len(statements) == 5  # 100 + 100 + 32 + 16 + 2
    assert harness.fetch_all("SELECT count(*), min(seq), max(seq) FROM msg") == [(250, 1, 250)]


def test_dedup_keys_are_per_queue(harness: Harness) -> None:
    harness.queue()
    harness.apply(DeclareQueue("mail", QueuePolicy()))
    first = PutRows(1, 0, [row(dedup_key="k", dedup_until=10)])
    second = PutRows(2, 0, [row(dedup_key="k", dedup_until=10)])
    third = PutRows(2, 9, [row(dedup_key="k", dedup_until=10), row(dedup_key="k", dedup_until=10)])
    harness.apply(first, second, third)
    assert (first.seqs, second.seqs, third.seqs, third.stored) == ([1], [2], [2, 2], [])


def test_counters_continue_from_first_deliveries_to_redeliveries(harness: Harness) -> None:
    harness.queue("a")
    seqs = harness.put(7)
    harness.apply(Start(1, 5, None, 100, seqs[:5], [Redelivery(6, 2, 1), Redelivery(7, 3, 0)]))
    assert harness.fetch_all(
        "SELECT seq, attempt, counter, epoch, crashes FROM delivery ORDER BY seq"
    ) == [
        *[(seq, 1, 99 + seq, 3, 0) for seq in seqs[:5]],
        (6, 2, 105, 3, 1),
        (7, 3, 106, 3, 0),
    ]


def test_start_reads_messages_only_on_request(harness: Harness) -> None:
    harness.queue("a")
    harness.put(3)
    start = Start(1, 5, None, 1, [1, 3], [Redelivery(2, 2, 0)])
    harness.apply(start)
    assert start.messages is None
    reading = Start(1, 5, None, 1, [1, 3], [Redelivery(2, 2, 0)])
    reading.reads = True
    harness.apply(ops.Release(1, [(1, 1), (3, 1)]), reading)
    assert sorted(message.seq for message in reading.messages or []) == [1, 2, 3]


def test_only_the_attempt_that_is_named_is_closed(harness: Harness) -> None:
    harness.queue("a")
    harness.put(1)
    harness.apply(Start(1, 5, None, 1, [1], []))
    harness.apply(Fail(1, 1, 2, 9, Outcome.FAILED, 20), ops.Release(1, [(1, 2)]))
    assert harness.fetch_all("SELECT attempt, ended, due FROM delivery") == [(1, None, None)]


def test_simultaneous_acks_are_batched_and_counted_once(harness: Harness) -> None:
    harness.queue("a")
    seqs = harness.put(300)
    harness.apply(Start(1, 5, None, 1, seqs, []))
    acks = [Ack(1, 9, seqs[:100]), Ack(1, 9, seqs[100:200]), Ack(1, 9, seqs[200:])]
    statements: list[str] = []
    harness.connection.set_trace_callback(statements.append)
    ops.execute_acks(harness.tx, acks)
    assert len(statements) == 2  # a run without a gap: deliveries, then messages
    assert [ack.removed for ack in acks] == [300, 0, 0]
    assert harness.fetch_all("SELECT count(*) FROM delivery") == [(0,)]


@pytest.mark.parametrize("seqs", [[1, 3, 5], [5, 4, 3], [2], [2, 2], [9, 1]])
def test_acks_with_gaps_delete_only_their_seqs(harness: Harness, seqs: list[int]) -> None:
    harness.queue("a")
    harness.put(6)
    harness.apply(Start(1, 5, None, 1, [1, 2, 3, 4, 5, 6], []))
    ack = Ack(1, 9, seqs)
    harness.apply(ack)
    gone = set(seqs) & set(range(1, 7))
    assert ack.removed == len(gone)
    assert {seq for (seq,) in harness.fetch_all("SELECT seq FROM msg")} == set(range(1, 7)) - gone
    assert {seq for (seq,) in harness.fetch_all("SELECT seq FROM delivery")} == set(
        range(1, 7)
    ) - gone


def test_ack_handles_more_seqs_than_one_in_list(harness: Harness) -> None:
    harness.queue("a", "b")
    harness.put(250)
    odd = list(range(1, 251, 2))
    for group in (1, 2):
        harness.apply(Start(group, 5, None, 1, odd, []))
    first, second = Ack(1, 9, odd), Ack(2, 9, odd)
    harness.apply(first, second)
    assert (first.removed, second.removed) == (0, 125)
    assert harness.fetch_all("SELECT count(*) FROM delivery") == [(0,)]


def test_closing_numbers_require_retention(harness: Harness) -> None:
    harness.queue("a", policy=RETAINED)
    harness.put(4)
    harness.apply(Start(1, 5, None, 1, [1, 2, 3], []))
    closing = harness.tx.closing
    harness.apply(Ack(1, 9, [1]))
    harness.apply(Fail(1, 2, 1, 9, Outcome.FAILED, 20), MoveToDead(1, 3, 9, Reason.REJECTED))
    harness.apply(MoveToDead(1, 4, 9, Reason.EXPIRED))
    assert harness.fetch_all("SELECT seq, closed FROM delivery ORDER BY seq") == [
        (1, closing + 1),
        (2, closing + 2),
        (3, closing + 2),
        (4, closing + 3),
    ]


def test_move_to_dead_ignores_missing_or_settled_messages_and_unknown_groups(
    harness: Harness,
) -> None:
    harness.queue("a", "b")
    harness.put(2)
    harness.apply(Start(1, 5, None, 1, [1], []), Ack(1, 9, [1]))
    for group, seq in ((1, 1), (1, 9), (7, 2)):
        move_to_dead = MoveToDead(group, seq, 9, Reason.REJECTED)
        harness.apply(move_to_dead)
        assert (move_to_dead.dead_id, move_to_dead.removed) == (None, 0)
    harness.apply(SaveState([], [(1, 2, 2)], exact=False))
    below = MoveToDead(1, 2, 9, Reason.REJECTED)
    harness.apply(below)
    assert below.dead_id is None
    assert harness.fetch_all("SELECT count(*) FROM dead") == [(0,)]


def test_cancel_is_limited_to_its_queue(harness: Harness) -> None:
    harness.queue("a")
    harness.apply(DeclareQueue("mail", QueuePolicy()))
    harness.put(1)
    harness.apply(PutRows(2, 0, [row()]))
    cancel = Cancel(1, [1, 2, 3])
    harness.apply(cancel)
    assert cancel.removed == [1]
    assert [seq for (seq,) in harness.fetch_all("SELECT seq FROM msg")] == [2]


def test_only_deliveries_up_to_the_floor_are_deleted(harness: Harness) -> None:
    harness.queue("a", "b")
    harness.put(4)
    harness.apply(Start(1, 5, None, 1, [1, 2, 3], []), Ack(1, 9, [1, 2, 3]))
    harness.apply(Start(2, 5, None, 9, [1], []))
    harness.apply(SaveState([], [(1, 2, 2)], exact=False), DeleteDeliveries(1, [1, 2, 3]))
    assert harness.fetch_all("SELECT seq, grp FROM delivery ORDER BY seq, grp") == [(1, 2), (3, 1)]
    harness.apply(SaveState([], [(1, 1, 3)], exact=False))
    assert harness.fetch_all("SELECT floor, settled FROM consumer_group WHERE id=1") == [(2, 3)]
    assert harness.tx.catalogue.groups[1].floor == 2


def test_raising_the_floor_keeps_retained_deliveries(harness: Harness) -> None:
    harness.queue("a", policy=RETAINED)
    harness.put(2)
    harness.apply(Start(1, 5, None, 1, [1, 2], []), Ack(1, 9, [1, 2]))
    harness.apply(SaveState([], [(1, 2, 2)], exact=False))
    assert harness.fetch_all("SELECT count(*) FROM delivery") == [(2,)]


def test_prune_retained_respects_the_limit(harness: Harness) -> None:
    harness.queue("a", policy=RETAINED)
    harness.put(9)
    for seq in range(1, 10):
        harness.apply(Start(1, 5, None, seq, [seq], []), Ack(1, 9, [seq]))
    first = PruneRetained(1, 10, 0, 4)
    statements = harness.apply(first)
    assert first.removed == 4
    limits = [text.rpartition("LIMIT ")[2] for text in statements if "closed>" in text]
    assert limits == ["4"]
    second = PruneRetained(1, 10, first.reached or 0, 4)
    harness.apply(second)
    assert (second.removed, len(harness.fetch_all("SELECT seq FROM msg"))) == (4, 1)


def test_queries_see_applied_operations(harness: Harness) -> None:
    harness.queue("a")
    seqs = harness.put(2)
    assert [message.seq for message in queries.messages(harness.connection, [*seqs, 99])] == seqs
