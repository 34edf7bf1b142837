"""Group commit: batching, error reporting, recovery and shutdown."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from embedq.errors import (
    EmbedqError,
    InvalidOption,
    StorageError,
    StoreBusy,
    StoreClosed,
    StoreCorrupt,
    StoreFailed,
    StoreFull,
)
from embedq.storage.ops import Op
from embedq.storage.writer import Writer
from tests.polling import wait_until
from tests.storage.writer_fakes import (
    TIMEOUT_S,
    Caller,
    ExclusiveStep,
    FakeListener,
    FakeStore,
    Interrupt,
    Sent,
    Step,
    make,
    put,
    queue_together,
)


@pytest.fixture
def store() -> FakeStore:
    return FakeStore()


@pytest.fixture
def listener() -> FakeListener:
    return FakeListener()


@pytest.fixture
def writer(store: FakeStore, listener: FakeListener) -> Iterator[Writer]:
    one = make(store, listener)
    yield one
    store.fail = lambda _: None
    store.checkpoint_error = None
    one.close()


def test_uncontended_caller_commits_inline(writer: Writer, store: FakeStore) -> None:
    task = Step(1)
    writer.run(task)
    writer.put(put(2), lambda _: None)
    assert store.commits == [[1], [2]]
    assert set(store.threads) == {threading.get_ident()}
    assert task.log == ["prepare", "apply"]
    assert not writer._serving.locked()


def test_concurrent_callers_share_a_commit_on_the_writer_thread(
    writer: Writer, store: FakeStore
) -> None:
    callers = queue_together(
        writer,
        lambda: writer.run(Step(1)),
        lambda: writer.run(Step(2)),
        lambda: writer.run(Step(3)),
    )
    assert [caller.wait() for caller in callers] == [None] * 3
    assert store.commits == [[1, 2, 3]]
    assert store.threads[0] != threading.get_ident()


def test_contended_put_declines_the_fast_path(writer: Writer, store: FakeStore) -> None:
    with writer.lock:
        assert not writer.put(put(1), lambda _: pytest.fail("it was not stored"))
    assert store.tried == []
    assert writer.put(put(2), lambda _: None)
    assert store.commits == [[2]]


def test_callers_queue_until_a_batch_has_one_task(writer: Writer, store: FakeStore) -> None:
    here = threading.get_ident()
    Sent(writer, Step(1), Step(2))
    writer.run(Step(3))
    with writer.lock:
        pass
    writer.run(Step(4))
    assert store.commits == [[1, 2], [3], [4]]
    assert [thread == here for thread in store.threads] == [False, False, True]


def test_send_calls_back_on_the_writer_thread(writer: Writer, store: FakeStore) -> None:
    reported: list[int] = []
    writer.send(Step(1), lambda: reported.append(threading.get_ident()))
    wait_until(lambda: bool(reported))
    assert reported == store.threads
    assert reported != [threading.get_ident()]


def test_batch_is_limited_by_count_and_size(store: FakeStore, listener: FakeListener) -> None:
    writer = make(store, listener, max_tasks=3, max_bytes=100)
    Sent(writer, *[Step(number) for number in range(5)])
    assert store.commits == [[0, 1, 2], [3, 4]]
    Sent(writer, Step(5, 60), Step(6, 60), Step(7, 60))
    assert store.commits[2:] == [[5, 6], [7]]
    writer.close()


def test_tasks_without_operations_commit_nothing(writer: Writer, store: FakeStore) -> None:
    class Nothing(Step):
        def prepare(self) -> Sequence[Op]:
            return ()

    task = Nothing(1)
    writer.run(task)
    assert (store.tried, task.log) == ([], ["apply"])


def test_exclusive_task_runs_after_earlier_tasks_are_applied(
    writer: Writer, store: FakeStore
) -> None:
    order: list[str] = []

    class Watched(Step):
        def prepare(self) -> Sequence[Op]:
            order.append(f"prepare {self.number}")
            return super().prepare()

        def apply(self) -> None:
            order.append(f"apply {self.number}")

    class WatchedExclusive(Watched):
        exclusive = True

    Sent(writer, Watched(1), Watched(2), WatchedExclusive(3), WatchedExclusive(4), Watched(5))
    assert store.commits == [[1, 2], [3], [4], [5]]
    together = ["prepare 1", "prepare 2", "apply 1", "apply 2"]
    assert order == together + [f"{what} {n}" for n in (3, 4, 5) for what in ("prepare", "apply")]


def test_checkpoint_runs_after_callers_are_notified(writer: Writer, store: FakeStore) -> None:
    answered: list[int] = []

    class Tidy(Step):
        def apply(self) -> None:
            answered.append(store.checkpoints)

    Sent(writer, Tidy(1), Tidy(2))
    writer.run(Step(3))
    assert answered == [0, 0]
    assert store.checkpoints == 2
    writer.put(put(4), lambda _: None)
    assert store.checkpoints == 2  # the store requested no checkpoint
    store.needs_checkpoint = True
    writer.put(put(5), lambda _: None)
    assert store.checkpoints == 3


@pytest.fixture
def long_linger(writer: Writer) -> None:
    writer._recent_batch_size, writer._commit_s = 3, 2 * TIMEOUT_S


@pytest.mark.usefixtures("long_linger")
def test_writer_lingers_for_recent_callers(writer: Writer, store: FakeStore) -> None:
    writer.send(Step(1))
    wait_until(lambda: writer._awaited == 3)
    writer.send(Step(2))
    writer.send(Step(3))
    wait_until(lambda: bool(store.commits))
    assert store.commits == [[1, 2, 3]]


def test_linger_ends_if_callers_do_not_return(writer: Writer, store: FakeStore) -> None:
    writer._recent_batch_size, writer._commit_s = 3, 0.002
    writer.send(Step(1))
    wait_until(lambda: store.commits == [[1]])


def test_no_linger_for_fast_commits_that_have_work(writer: Writer) -> None:
    writer._commit_s = 0.0001
    assert (writer.linger_s(), writer.linger_s(has_work=False)) == (0, 0.0001)


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("embedq.storage.writer._MAX_LEAD_S", TIMEOUT_S)


@pytest.mark.usefixtures("patient")
def test_leader_commits_the_tasks_of_other_threads_before_its_own(
    writer: Writer, store: FakeStore
) -> None:
    writer.lead()
    writer.send(Step(1))
    with ThreadPoolExecutor(1) as pool:
        assert not pool.submit(writer.put, put(9), print).result()
        waiting = pool.submit(writer.run, Step(2))
        wait_until(lambda: len(writer._tasks) == 2)
        assert writer.try_run([Step(3)])
        waiting.result(TIMEOUT_S)
    assert store.commits == [[1, 2, 3]]
    assert set(store.threads) == {threading.get_ident()}


@pytest.mark.parametrize("end", [Writer.resign, Writer.close, lambda writer: writer.run(Step(2))])
def test_tasks_that_the_leader_leaves_are_committed(writer: Writer, store: FakeStore, end) -> None:
    writer.lead()
    writer.send(Step(1))
    end(writer)
    wait_until(lambda: store.commits and store.commits[0][0] == 1)


class LateStep(Step):
    wakes_late = True


@pytest.mark.usefixtures("patient")
def test_leader_wakes_a_prefetching_caller_at_its_next_sync(
    writer: Writer, store: FakeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer.lead()
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(writer.run, LateStep(1))
        wait_until(lambda: writer._tasks)
        assert writer.try_run([Step(2)])
        assert len(writer._gates) == 1
        last = Step(3)
        monkeypatch.setattr(last, "apply", lambda: waiting.result(TIMEOUT_S))
        assert writer.try_run([last])
    assert (store.commits, last.error) == ([[1, 2], [3]], None)


@pytest.mark.parametrize("has_committed", [False, True])
def test_caller_does_not_depend_on_a_leader_that_is_blocked(
    writer: Writer, store: FakeStore, *, has_committed: bool
) -> None:
    writer.lead()
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(writer.run, LateStep(1))
        if has_committed:
            wait_until(lambda: writer._tasks or store.commits)
            writer.try_run([])
        waiting.result(TIMEOUT_S)
    assert store.commits == [[1]]


def test_leader_declines_an_exclusive_task(writer: Writer, store: FakeStore) -> None:
    writer.lead()
    writer.send(ExclusiveStep(1))
    assert not writer.try_run([Step(2)])
    writer.resign()
    wait_until(lambda: store.commits == [[1]])


def test_leader_does_not_wait_for_a_long_commit(writer: Writer, store: FakeStore) -> None:
    def lead() -> bool:
        writer.lead()
        return writer.try_run([Step(1)])

    with ThreadPoolExecutor(1) as pool, writer.entry, writer.lock:
        assert not pool.submit(lead).result(TIMEOUT_S)
    assert store.tried == []


def test_try_run_commits_inline_and_sets_errors(writer: Writer, store: FakeStore) -> None:
    store.fail = lambda numbers: StorageError("cannot be stored") if 2 in numbers else None
    good, bad = Step(1), Step(2)
    assert writer.try_run([good, bad])
    assert (store.commits, good.error, type(bad.error)) == ([[1]], None, StorageError)
    assert set(store.threads) == {threading.get_ident()}


def test_try_run_declines_if_contended_oversized_or_closed(
    store: FakeStore, listener: FakeListener
) -> None:
    writer = make(store, listener, max_tasks=2, max_bytes=100)
    with writer.lock:
        assert not writer.try_run([Step(1)])
    assert not writer.try_run([Step(1), Step(2), Step(3)])
    assert not writer.try_run([Step(1, 60), Step(2, 60)])
    writer.close()
    assert not writer.try_run([Step(1)])
    assert store.tried == []


def test_one_bad_task_of_a_group_fails_alone(writer: Writer, store: FakeStore) -> None:
    store.fail = lambda numbers: StorageError("cannot be stored") if 2 in numbers else None
    sent = Sent(writer, Step(1), Step(2), Step(3))
    assert sent.errors == [None, "storage", None]
    assert store.tried == [[1, 2, 3], [1], [2], [3]]
    assert [task.log for task in sent.tasks] == [
        ["prepare", "undo", "prepare", "apply"],
        ["prepare", "undo", "prepare", "undo"],
        ["prepare", "undo", "prepare", "apply"],
    ]


@pytest.mark.parametrize("error", [StoreFull("full"), InvalidOption("one of them is wrong")])
def test_tasks_that_fit_are_committed_on_a_full_disk(
    writer: Writer, store: FakeStore, error: EmbedqError
) -> None:
    store.fail = lambda numbers: error if len(numbers) > 1 or 1 in numbers else None
    sent = Sent(writer, Step(1), Step(2), Step(3))
    assert sent.errors == [error.code, None, None]
    assert store.commits == [[2], [3]]


@pytest.mark.parametrize("kind", [StoreBusy, StoreFailed, StoreCorrupt, StoreClosed])
def test_store_wide_error_fails_the_whole_batch(
    writer: Writer, store: FakeStore, kind: type[StorageError]
) -> None:
    store.fail = lambda _: kind("planted")
    sent = Sent(writer, Step(1), Step(2))
    assert sent.errors == [kind.code] * 2
    assert store.tried == [[1, 2]]
    assert [task.log for task in sent.tasks] == [["prepare", "undo"]] * 2
    store.fail = lambda _: None
    writer.run(Step(3))
    assert store.commits == [[3]]
    assert store.settled == 0  # nothing was interrupted


def test_split_batches_do_not_share_errors(writer: Writer, store: FakeStore) -> None:
    store.fail = lambda numbers: StoreBusy("planted") if 1 in numbers else None
    sent = Sent(writer, Step(1), Step(2), ExclusiveStep(3))
    assert sent.errors == ["store_busy", "store_busy", None]


def test_a_caller_gets_the_error_of_its_own_task(writer: Writer, store: FakeStore) -> None:
    store.fail = lambda _: StoreBusy("planted")
    with pytest.raises(StoreBusy, match="planted"):
        writer.run(Step(1))
    with pytest.raises(StoreBusy, match="planted"):
        writer.put(put(1), lambda _: pytest.fail("it was not stored"))
    assert writer._inflight is None


@pytest.mark.parametrize("error", [ZeroDivisionError(), Interrupt()])
def test_prepare_error_triggers_recovery_on_the_next_call(
    writer: Writer, store: FakeStore, listener: FakeListener, error: BaseException
) -> None:
    task = Step(1)
    task.fail = error
    with pytest.raises(type(error)):
        writer.run(task)
    assert (store.settled, listener.interruptions) == (0, 0)
    writer.run(Step(2))
    assert (store.settled, listener.interruptions) == (1, 1)
    assert task.log == ["prepare", "undo"]
    writer.run(Step(3))
    assert listener.interruptions == 1
    assert store.commits == [[2], [3]]


def test_unexpected_error_fails_the_batch_and_triggers_recovery(
    writer: Writer, store: FakeStore, listener: FakeListener
) -> None:
    first, second, third = Step(1), Step(2), Step(3)
    second.fail = ZeroDivisionError("a defect")
    sent = Sent(writer, first, second, third)
    assert [type(task.error) for task in sent.tasks] == [ZeroDivisionError] * 3
    assert store.tried == []
    Sent(writer, Step(4))
    assert (store.settled, listener.interruptions, store.commits) == (1, 1, [[4]])
    assert [task.log for task in sent.tasks] == [
        ["prepare", "undo"],
        ["prepare", "undo"],
        ["undo"],
    ]


@pytest.mark.parametrize("way", ["run", "put"])
def test_interrupted_commit_is_recovered_before_the_next(
    writer: Writer, store: FakeStore, listener: FakeListener, way: str
) -> None:
    ways = {"run": lambda: writer.run(Step(1)), "put": lambda: writer.put(put(1), print)}
    store.fail = lambda _: Interrupt()
    with pytest.raises(Interrupt):
        ways[way]()
    store.fail = lambda _: None
    with writer.lock:
        writer.settle()
        writer.settle()
    assert (store.settled, listener.interruptions) == (1, 1)
    writer.put(put(2), lambda _: None)
    assert listener.interruptions == 1


def test_interruption_after_the_commit_is_recovered(
    writer: Writer, store: FakeStore, listener: FakeListener
) -> None:
    def interrupted(_op: object) -> None:
        raise Interrupt

    with pytest.raises(Interrupt):
        writer.put(put(1), interrupted)
    writer.put(put(2), lambda _: None)
    assert (store.commits, listener.interruptions) == ([[1], [2]], 1)


def test_failed_memory_update_triggers_recovery(writer: Writer, listener: FakeListener) -> None:
    with writer.lock:
        assert writer.change(lambda: 7) == 7
        writer.settle()
    assert listener.interruptions == 0
    with writer.lock, pytest.raises(ZeroDivisionError):
        writer.change(lambda: 1 // 0)
    writer.run(Step(1))
    assert listener.interruptions == 1


def test_writer_thread_failure_is_reported_to_all_callers(
    writer: Writer, store: FakeStore
) -> None:
    store.fail = lambda _: Interrupt("from outside")
    callers = queue_together(writer, lambda: writer.run(Step(1)), lambda: writer.run(Step(2)))
    for caller in callers:
        error = caller.wait()
        assert isinstance(error, StoreFailed)
        assert "Interrupt: from outside" in str(error)
        assert isinstance(error.__cause__, Interrupt)
    for late in (
        lambda: writer.run(Step(3)),
        lambda: writer.send(Step(3)),
        lambda: writer.put(put(3), lambda _: None),
    ):
        with pytest.raises(StoreFailed, match="Interrupt"):
            late()


def test_writer_thread_failure_does_not_affect_finished_tasks(
    writer: Writer, store: FakeStore
) -> None:
    store.checkpoint_error = Interrupt()
    assert Sent(writer, Step(1), Step(2)).errors == [None, None]
    caller = Caller(lambda: writer.run(Step(3)))
    assert isinstance(caller.wait(), StoreFailed)


def test_close_commits_queued_tasks_and_rejects_new_ones(writer: Writer, store: FakeStore) -> None:
    tasks = [Step(1), Step(2)]
    with writer.lock:
        for task in tasks:
            writer.send(task)
        closing = Caller(writer.close)
    assert closing.wait() is None
    assert store.commits == [[1, 2]]
    with pytest.raises(StoreClosed):
        writer.run(Step(3))
    assert not writer._serving.locked()
    writer.close()


def test_task_racing_with_close_is_rejected(writer: Writer, store: FakeStore) -> None:
    writer.close()
    answered = threading.Event()
    task = Step(1)
    task.done = answered.set
    writer._hand_over(task)  # passed the check before close
    assert answered.wait(TIMEOUT_S)
    assert isinstance(task.error, StoreClosed)
    assert store.tried == []


def test_refuse_still_commits_queued_tasks(writer: Writer, store: FakeStore) -> None:
    answered: list[int] = []
    with writer.lock:
        writer.send(Step(1), lambda: answered.append(1))
        writer.refuse(InvalidOption("this is a fork"))
    wait_until(lambda: bool(answered))
    refused: list[Callable[[], Any]] = [
        lambda: writer.run(Step(2)),
        lambda: writer.send(Step(2)),
        lambda: writer.put(put(2), lambda _: None),
    ]
    for call in refused:
        with pytest.raises(InvalidOption, match="fork"):
            call()
    assert store.commits == [[1]]


def test_failing_callback_stops_the_store_and_every_caller_is_notified(writer, store):
    def fail():
        raise MemoryError

    first, _, last = queue_together(
        writer,
        lambda: writer.run(Step(1)),
        lambda: writer.send(Step(2), fail),
        lambda: writer.run(Step(3)),
    )
    assert (first.wait(), last.wait()) == (None, None)
    wait_until(lambda: hasattr(store, "stopped"))
    assert isinstance(store.stopped.__cause__, MemoryError)
    with pytest.raises(StoreFailed):
        writer.run(Step(4))
