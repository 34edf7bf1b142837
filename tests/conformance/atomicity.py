"""Store conformance: commits are atomic."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import overload

import pytest

from embedq.errors import EmbedqError, StorageError
from embedq.lifecycle import Outcome, Reason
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
    PruneDedup,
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
    def snapshot(self, scene: Scenario, queue: int) -> list[object]:
        """Return the complete observable state of the store."""
        store = scene.store
        queues, groups = store.catalogue()
        seqs = [message.seq for message in store.range(queue, 0, EVERYTHING)]
        return [
            queues,
            groups,
            store.range(queue, 0, EVERYTHING),
            [store.deliveries(seq) for seq in seqs],
            [store.unsettled(seq) for seq in seqs],
            [scene.waiting(group.id) for group in groups],
            [scene.timed(group.id, retries=r) for group in groups for r in (False, True)],
            [scene.at_tail(group.id) for group in groups],
            [scene.open_deliveries(group.id) for group in groups],
            scene.letters(queue),
            scene.tally(),
            store.session_names(range(1, 20)),
        ]

    def fail_after(self, scene: Scenario, *ops: Op) -> None:
        commit_and_fail(scene.store, ops, Planted)

    @pytest.mark.parametrize("error", [Planted, Interrupt])
    def test_failed_commit_has_no_effect_for_any_operation(
        self, scene: Scenario, error: type[BaseException]
    ) -> None:
        queue, group, audit = scene.queue_and_groups(retain_ms=1_000)
        seqs = scene.put(queue, 8)
        scene.put_row(queue, dedup_key="ended", dedup_until=PUT_AT + 1)
        scene.start(group, *seqs[:5])
        scene.fail(group, seqs[3])
        scene.start_and_ack(audit, *seqs[:2])
        scene.move_to_dead(group, seqs[4])
        (letter,) = scene.letters(queue)
        scene.ack(group, seqs[1])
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
            PruneDedup(EVERYTHING, 100),
            SaveState([(queue, 77, 7, 777)], [(group, seqs[1], 5)], exact=True),
        ]
        before = self.snapshot(scene, queue)
        for op in operations:
            commit_and_fail(scene.store, [op], error)
            assert self.snapshot(scene, queue) == before, op
        commit_and_fail(scene.store, operations, error)
        assert self.snapshot(scene, queue) == before

    def test_failed_commit_has_no_effect_after_reopening(self, scene: Scenario) -> None:
        queue, group = scene.queue_and_group()
        seqs = scene.put(queue, 2)
        scene.start(group, *seqs)
        before = [scene.store.range(queue, 0, 100), scene.store.deliveries(seqs[1])]
        self.fail_after(scene, plain(queue, b"x"), Ack(group, ENDED, seqs))
        scene.reopen()
        assert [scene.store.range(queue, 0, 100), scene.store.deliveries(seqs[1])] == before

    def test_store_is_usable_after_a_failed_commit(self, scene: Scenario) -> None:
        queue, group = scene.queue_and_group()
        (first,) = scene.put(queue)
        self.fail_after(scene, DeclareQueue("mail", QueuePolicy()))
        (second,) = scene.put(queue)
        assert second > first
        assert scene.queue("mail") != queue
        scene.start(group, first, second)
        assert scene.ack(group, first, second) == 2

    def test_the_same_batch_may_be_committed_again(self, scene: Scenario) -> None:
        queue, group = scene.queue_and_group()
        seqs = scene.put(queue, 3)
        scene.start(group, *seqs)
        scene.move_to_dead(group, seqs[2])
        (letter,) = scene.letters(queue)
        rows = PutRows(queue, PUT_AT, [row(dedup_key="a", dedup_until=9_999)])
        cancel, redrive = Cancel(queue, seqs[1:2]), Redrive(queue, [letter.id], ["o"], PUT_AT)
        ack, put = Ack(group, ENDED, seqs[:1]), plain(queue, b"again")
        batch = (rows, cancel, redrive, ack, put)
        self.fail_after(scene, *batch)
        scene.commit(*batch)
        assert (rows.stored, cancel.removed, ack.removed) == ([0], seqs[1:2], 1)
        assert scene.seqs(queue) == [rows.seqs[0], redrive.seqs[0], put.first]

    def test_failed_put_does_not_reserve_its_dedup_key(self, scene: Scenario) -> None:
        queue = scene.queue()
        self.fail_after(scene)
        put = scene.do(PutRows(queue, PUT_AT, [row(dedup_key="explosive", dedup_until=9_999)]))
        assert put.stored == [0]

    def test_unknown_operation_fails_the_commit(self, scene: Scenario) -> None:
        class UnknownOp(Op):
            """An unsupported operation."""

        queue = scene.queue()
        with pytest.raises((LookupError, TypeError, ValueError, EmbedqError), match="UnknownOp"):
            scene.store.commit([plain(queue, b"x"), UnknownOp()])
        assert scene.seqs(queue) == []

    def test_an_empty_commit_is_allowed(self, scene: Scenario) -> None:
        scene.commit()
        assert scene.put(scene.queue()) == [1]
