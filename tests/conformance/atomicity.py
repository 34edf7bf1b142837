"""Store conformance: commits are atomic."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import overload

import pytest

from embedq.envelope.lifecycle import Outcome, Reason
from embedq.errors import EmbedqError, StorageError
from embedq.policy import QueuePolicy
from embedq.storage.ops import (
    Ack,
    Cancel,
    DeclareGroup,
    DeclareQueue,
    Fail,
    MoveToDead,
    Op,
    OpenSession,
    Pause,
    PruneRetained,
    PruneSettled,
    PurgeDead,
    PutRows,
    Redelivery,
    Redrive,
    Release,
    RemoveGroup,
    SaveState,
    Start,
)
from embedq.storage.rows import Row
from embedq.storage.store import Store
from tests.conformance.scenario import (
    ENDED,
    EVERYTHING,
    PUT_AT,
    RETRY_AT,
    STARTED,
    Scenario,
    Section,
    plain,
    row,
)


class Planted(Exception):
    """Raised from within an operation."""


class Interrupt(BaseException):
    """An asynchronous exception, like KeyboardInterrupt."""


class FailingRows(Sequence[Row]):
    """A sequence whose second row raises, so that a put fails partway."""

    def __init__(self, error: type[BaseException] = Planted) -> None:
        self._error = error

    def __len__(self) -> int:
        return 3

    @overload
    def __getitem__(self, index: int) -> Row: ...

    @overload
    def __getitem__(self, index: slice) -> Sequence[Row]: ...

    def __getitem__(self, index: int | slice) -> Row | Sequence[Row]:
        if index == 0:
            return row(b"first", dedup_key="explosive", dedup_until=9_999)
        raise self._error

    def __iter__(self) -> Iterator[Row]:
        yield self[0]
        raise self._error


def commit_and_fail(store: Store, ops: Sequence[Op], error: type[BaseException]) -> None:
    """Commit operations together with one that fails at the end."""
    batch = [*ops, PutRows(1, PUT_AT, FailingRows(error))]
    # A store may translate an ordinary exception, but must propagate an interrupt.
    with pytest.raises((error, StorageError) if issubclass(error, Exception) else error):
        store.commit(batch)
    if not issubclass(error, Exception):
        store.settle_interrupted()


class Atomicity(Section):
    def snapshot(self, scenario: Scenario, queue: int) -> list[object]:
        """Return the complete observable state of the store."""
        store = scenario.store
        queues, groups = store.catalogue()
        seqs = [message.seq for message in store.range(queue, 0, EVERYTHING)]
        return [
            queues,
            groups,
            store.range(queue, 0, EVERYTHING),
            [store.deliveries(seq) for seq in seqs],
            [store.unsettled(seq) for seq in seqs],
            [scenario.waiting(group.id) for group in groups],
            [scenario.timed(group.id, retries=r) for group in groups for r in (False, True)],
            [scenario.at_tail(group.id) for group in groups],
            [scenario.open_deliveries(group.id) for group in groups],
            scenario.letters(queue),
            scenario.tally(),
            store.session_names(range(1, 20)),
        ]

    def fail_after(self, scenario: Scenario, *ops: Op) -> None:
        commit_and_fail(scenario.store, ops, Planted)

    @pytest.mark.parametrize("error", [Planted, Interrupt])
    def test_failed_commit_has_no_effect_for_any_operation(
        self, scenario: Scenario, error: type[BaseException]
    ) -> None:
        queue, group, audit = scenario.queue_and_groups(retain_ms=1_000)
        seqs = scenario.put(queue, 8)
        scenario.put_row(queue, dedup_key="ended", dedup_until=PUT_AT + 1)
        scenario.start(group, *seqs[:5])
        scenario.fail(group, seqs[3])
        scenario.start_and_ack(audit, *seqs[:2])
        scenario.move_to_dead(group, seqs[4])
        (letter,) = scenario.letters(queue)
        scenario.ack(group, seqs[1])
        operations: list[Op] = [
            plain(queue, b"alone"),
            plain(queue, *[b"many"] * 5),
            PutRows(queue, PUT_AT, [row(priority=2), row(dedup_key="d", dedup_until=9_999)]),
            Start(group, STARTED, None, 90, [seqs[5]], [Redelivery(seqs[0], 2, 1)]),
            Start(group, STARTED, None, 90, [], [Redelivery(seqs[3], 2, 0)]),
            Ack(group, ENDED, [seqs[0], seqs[2]]),
            Fail(group, seqs[0], 1, ENDED, Outcome.FAILED, RETRY_AT),
            Release(group, [(seqs[0], 1)]),
            MoveToDead(group, seqs[0], ENDED, Reason.REJECTED),
            MoveToDead(group, seqs[6], ENDED, Reason.EXPIRED),
            Cancel(queue, seqs[:4]),
            Redrive(queue, [letter.id], ["origin"], PUT_AT),
            PurgeDead(queue, [letter.id]),
            DeclareQueue("mail", QueuePolicy()),
            DeclareQueue("orders", QueuePolicy(max_attempts=99)),
            DeclareGroup(queue, "late", 3),
            RemoveGroup(audit),
            Pause(queue, paused=True),
            OpenSession("worker-1", STARTED),
            PruneSettled(queue, 0, EVERYTHING),
            PruneRetained(group, EVERYTHING, 0, 100),
            SaveState([(queue, 77, 7, 777)], [(group, seqs[1], 5)], exact=True),
        ]
        before = self.snapshot(scenario, queue)
        for op in operations:
            commit_and_fail(scenario.store, [op], error)
            assert self.snapshot(scenario, queue) == before, op
        commit_and_fail(scenario.store, operations, error)
        assert self.snapshot(scenario, queue) == before

    def test_failed_commit_has_no_effect_after_reopening(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seqs = scenario.put(queue, 2)
        scenario.start(group, *seqs)
        before = [scenario.store.range(queue, 0, 100), scenario.store.deliveries(seqs[1])]
        self.fail_after(scenario, plain(queue, b"x"), Ack(group, ENDED, seqs))
        scenario.reopen()
        assert [scenario.store.range(queue, 0, 100), scenario.store.deliveries(seqs[1])] == before

    def test_store_is_usable_after_a_failed_commit(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        (first,) = scenario.put(queue)
        self.fail_after(scenario, DeclareQueue("mail", QueuePolicy()))
        (second,) = scenario.put(queue)
        assert second > first
        assert scenario.queue("mail") != queue
        scenario.start(group, first, second)
        assert scenario.ack(group, first, second) == 2

    def test_the_same_batch_may_be_committed_again(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seqs = scenario.put(queue, 3)
        scenario.start(group, *seqs)
        scenario.move_to_dead(group, seqs[2])
        (letter,) = scenario.letters(queue)
        rows = PutRows(queue, PUT_AT, [row(dedup_key="a", dedup_until=9_999)])
        cancel, redrive = Cancel(queue, seqs[1:2]), Redrive(queue, [letter.id], ["o"], PUT_AT)
        ack, put = Ack(group, ENDED, seqs[:1]), plain(queue, b"again")
        batch = (rows, cancel, redrive, ack, put)
        self.fail_after(scenario, *batch)
        scenario.commit(*batch)
        assert (rows.stored, cancel.removed, ack.removed) == ([0], seqs[1:2], 1)
        assert scenario.seqs(queue) == [rows.seqs[0], redrive.seqs[0], put.first]

    def test_failed_put_does_not_reserve_its_dedup_key(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        self.fail_after(scenario)
        put = scenario.do(PutRows(queue, PUT_AT, [row(dedup_key="explosive", dedup_until=9_999)]))
        assert put.stored == [0]

    def test_unknown_operation_fails_the_commit(self, scenario: Scenario) -> None:
        class UnknownOp(Op):
            """An unsupported operation."""

        queue = scenario.queue()
        with pytest.raises((LookupError, TypeError, ValueError, EmbedqError), match="UnknownOp"):
            scenario.store.commit([plain(queue, b"x"), UnknownOp()])
        assert scenario.seqs(queue) == []

    def test_an_empty_commit_is_allowed(self, scenario: Scenario) -> None:
        scenario.commit()
        assert scenario.put(scenario.queue()) == [1]
