"""Prefetching must not change which messages are delivered, or in which order."""

from __future__ import annotations

import asyncio
import contextvars
import errno
from collections import Counter

import pytest

from embedq import RetryPolicy
from embedq.broker.claims.recalls import Recalls
from embedq.broker.dispositions import RELEASED, Nack
from embedq.broker.maintenance.purge import purge_group, purge_queue
from embedq.errors import InvalidOption, StoreBusy
from embedq.ipc.progress.shared_recalls import share_recalls
from embedq.ipc.progress.table import SLOTS, ProgressTable
from embedq.ipc.runtime_dir import resolve_runtime_dir
from embedq.message import Draft
from embedq.workers.claiming import prefetch
from embedq.workers.consumer.spec_factory import make_spec
from tests.workers.prefetching import BLOCKED, JSON, TOTAL, consumer, deterministic_sizes, env
from tests.workers.process_app import App, until

__all__ = ["consumer", "deterministic_sizes", "env"]  # fixtures


def test_fast_handler_shares_commits_and_frees_its_slots(env, consumer):
    consumer.start_prefetched()
    before = env.engine.writer.commits
    assert consumer.finish() == list(range(TOTAL))
    assert env.engine.writer.commits - before < 20
    env.until(lambda: consumer.manager._prefetcher.tracker.free_slots() == SLOTS)


def test_urgent_message_overtakes_prefetched_ones(consumer):
    consumer.start_prefetched()
    consumer.put([99], lambda _: {"priority": 1})
    assert consumer.finish() == [*range(BLOCKED + 1), 99, *range(BLOCKED + 1, TOTAL)]
    assert consumer.attempts == {1}


def test_put_with_the_same_priority_recalls_nothing(env, consumer):
    consumer.start_prefetched(lambda _: {"priority": 5})
    consumer.put([TOTAL], lambda _: {"priority": 5})
    assert consumer.finish() == list(range(TOTAL + 1))
    assert env.count("released") == 0
    assert BLOCKED in consumer.leased[BLOCKED + 1]  # still the same claim


def test_pause_stops_prefetched_messages(env, consumer):
    consumer.start_prefetched()
    env.engine.pause(env.queue)
    consumer.resume.set()
    env.until(lambda: not env.group.leases)
    assert consumer.seen[-1] == BLOCKED
    env.engine.pause(env.queue, paused=False)
    assert consumer.finish() == list(range(TOTAL))


@pytest.mark.parametrize(("purge", "target"), [(purge_queue, "queue"), (purge_group, "group")])
def test_purge_stops_prefetched_messages(env, consumer, purge, target):
    consumer.start_prefetched()
    assert purge(env.engine, getattr(env, target)) == TOTAL - BLOCKED
    consumer.put([99])
    assert consumer.finish() == [*range(BLOCKED + 1), 99]


def test_prefetched_message_can_be_cancelled(env, consumer):
    consumer.start_prefetched()
    seq = consumer.first + BLOCKED + 1
    assert env.engine.cancel(env.queue, seq) == [seq]
    assert consumer.finish() == [n for n in range(TOTAL) if n != BLOCKED + 1]


@pytest.mark.parametrize("env", ["host", "client"], indirect=True)
def test_cancel_between_the_check_and_the_start_prevents_the_start(env, consumer, monkeypatch):
    consumer.start_prefetched()
    tracker, seq = consumer.manager._prefetcher.tracker, consumer.first + BLOCKED + 1
    started, cancelled = tracker.started, []

    def cancel_first(lease):
        if lease.seq == seq:
            cancelled.extend(env.engine.cancel(env.queue, seq))
        started(lease)

    monkeypatch.setattr(tracker, "started", cancel_first)
    assert consumer.finish() == [n for n in range(TOTAL) if n != BLOCKED + 1]
    assert cancelled == [seq]


def test_stats_count_only_the_running_message_and_recall_nothing(env, consumer):
    consumer.start_prefetched()
    stats = env.backend.admin.stats()
    (group,) = stats.queues[0].groups
    assert (group.acked, group.leased, group.waiting) == (BLOCKED, 1, TOTAL - BLOCKED - 1)
    assert stats.queues[0].length == TOTAL - BLOCKED
    assert stats.events["delivered"] == group.delivered == BLOCKED + 1
    assert len(env.group.leases) > 1
    assert env.group.acked < stats.events["acked"] == BLOCKED  # polling causes no commit
    assert consumer.finish() == list(range(TOTAL))
    assert env.group.acked == env.group.delivered == TOTAL


def test_stats_count_finished_messages_that_are_retained(env, consumer):
    env.engine.declare("orders", {"retain_ms": 60_000})
    consumer.start_prefetched(prefetch=16)
    stats = env.backend.admin.queue_stats("orders")
    assert (stats.length, stats.stored) == (TOTAL - BLOCKED, TOTAL)


def test_bound_that_is_declared_during_a_run_ends_prefetching(env, consumer):
    consumer.start_prefetched()
    env.engine.declare("orders", {"max_length": TOTAL - BLOCKED + 1, "when_full": "reject"})
    consumer.put([TOTAL])
    assert consumer.finish() == list(range(TOTAL + 1))
    assert all(consumer.leased[n] == [n] for n in range(BLOCKED + 1, TOTAL))


@pytest.mark.parametrize("disposition", [Nack(), RELEASED])
def test_message_that_another_consumer_returns_is_next(env, consumer, disposition):
    consumer.put([99])
    (lease,) = env.engine.claim(env.group)
    consumer.start_prefetched()
    env.engine.settle([(lease, disposition)])
    assert consumer.finish() == [*range(BLOCKED + 1), 99, *range(BLOCKED + 1, TOTAL)]


def test_close_without_a_drain_acknowledges_finished_messages(env, consumer):
    consumer.start_prefetched()
    env.backend.close()
    env.until(lambda: env.group.acked == BLOCKED)


def test_prefetched_message_can_be_settled_by_id(env, consumer):
    consumer.start_prefetched()
    env.engine.settle_by_id(env.group, consumer.first + BLOCKED + 1)
    assert consumer.finish() == [n for n in range(TOTAL) if n != BLOCKED + 1]


def test_prefetched_message_expires(env, consumer, monkeypatch):
    expires = env.engine.now_ms() + 600_000
    consumer.start_prefetched(lambda n: {"expires_at_ms": expires} if n == BLOCKED + 1 else {})
    for backend in {env.engine, env.backend}:
        monkeypatch.setattr(backend, "now_ms", lambda: expires + 1)
    assert consumer.finish() == [n for n in range(TOTAL) if n != BLOCKED + 1]


def test_ordering_keys_keep_their_order(consumer):
    consumer.start(lambda n: {"ordering_key": str(n % 7)}, prefetch=512)
    seen = consumer.finish()
    assert consumer.most_leased > 1
    for key in range(7):
        assert [n for n in seen if n % 7 == key] == list(range(key, TOTAL, 7))


@pytest.mark.parametrize("failures", [0, 1])
def test_slow_call_holds_only_its_own_message(env, consumer, monkeypatch, failures):
    consumer.start_prefetched()
    settle, errors = env.backend.settle, [StoreBusy("simulated")] * failures

    def fail_first(pairs):
        if errors:
            raise errors.pop()
        return settle(pairs)

    monkeypatch.setattr(env.backend, "settle", fail_first)
    consumer.pass_deadline()
    env.until(lambda: len(env.group.leases) == 1 and env.group.acked == BLOCKED)
    assert consumer.finish() == list(range(TOTAL))
    assert consumer.attempts == {1}
    assert env.count("consumer_error") == failures


def test_drain_releases_prefetched_messages(env, consumer):
    consumer.start_prefetched()
    (pool,) = consumer.manager.pools
    pool.close()
    env.until(lambda: pool.closed)
    consumer.resume.set()
    assert consumer.manager.drain().is_clean
    assert env.group.acked == BLOCKED + 1
    rest = env.engine.claim(env.group, TOTAL)
    assert [lease.attempt for lease in rest] == [1] * (TOTAL - BLOCKED - 1)


def test_no_handler_starts_after_a_halt(env, consumer):
    consumer.start_prefetched()
    consumer.manager.halt()
    consumer.resume.set()
    env.until(lambda: consumer.manager.pools[0].ended)
    assert consumer.seen[-1] == BLOCKED
    assert (env.group.acked, env.group.leases) == (BLOCKED + 1, {})


@pytest.mark.parametrize(("until_start", "running"), [(False, True), (True, False)])
def test_unique_key_follows_the_handler_and_not_the_lease(env, consumer, until_start, running):
    def options(number):
        return {"unique_key": str(number), "unique_until_start": until_start}

    consumer.start(options)
    assert (
        BLOCKED + 3 in consumer.leased[BLOCKED]
    ) != consumer.manager._prefetcher.tracker.is_remote
    drafts = [Draft(b"99", JSON, **options(BLOCKED + offset)) for offset in (-1, 0, 1)]
    receipts = env.engine.put_drafts(env.queue, drafts)
    assert [receipt.duplicate for receipt in receipts] == [False, running, True]


@pytest.mark.parametrize("env", ["client"], indirect=True)
def test_new_host_recalls_messages_of_the_previous_one(env, consumer):
    consumer.start_prefetched()
    share_recalls(Recalls(), resolve_runtime_dir(env.engine.path), env.engine.store.epoch + 1)
    env.until(lambda: len(env.group.leases) == 1)


def test_failure_is_committed_before_the_next_call(consumer):
    consumer.fails = BLOCKED - 1
    consumer.start_prefetched(retry=RetryPolicy(give_up_on=ValueError))
    assert consumer.leased[BLOCKED][0] == BLOCKED


def test_final_attempt_is_claimed_on_its_own(consumer):
    consumer.start(lambda n: {"max_attempts": 1} if n == BLOCKED else {})
    assert consumer.finish() == list(range(TOTAL))
    assert [n for n, leased in consumer.leased.items() if BLOCKED in leased] == [BLOCKED]
    assert consumer.leased[BLOCKED] == [BLOCKED]
    assert consumer.most_leased > 1


@pytest.mark.parametrize(
    ("options", "policy", "expected"),
    [
        ({"prefetch": 1}, {}, 1),
        ({"prefetch": 7}, {}, 7),
        ({"prefetch": 7, "retry": RetryPolicy(max_attempts=1)}, {}, 7),
        ({"rate": "10000/s"}, {}, 1),
        ({}, {"max_crashes": 1}, 1),
        ({}, {"retain_ms": 60_000}, 39),
        ({"prefetch": 7}, {"retain_ms": 60_000}, 7),
        ({}, {"max_length": 100, "when_full": "reject"}, 1),
        ({"prefetch": 7}, {"max_length": 100, "when_full": "block"}, 1),
        ({}, {"max_length": 100, "when_full": "drop_oldest"}, 1),
    ],
)
@pytest.mark.parametrize("env", ["host"], indirect=True)
def test_claim_size_follows_the_options(env, consumer, options, policy, expected):
    env.engine.declare("orders", policy)
    consumer.start(**options)
    consumer.finish()
    assert consumer.most_leased == expected


@pytest.mark.parametrize("limit", ["PREFETCH_S", "PREFETCH_BYTES"])
@pytest.mark.parametrize("env", ["host"], indirect=True)
def test_slow_handlers_and_large_bodies_are_not_prefetched(consumer, monkeypatch, limit):
    monkeypatch.setattr(prefetch, limit, 1e-6 if limit == "PREFETCH_S" else 1)
    consumer.start()
    assert consumer.most_leased == 1


@pytest.mark.parametrize("env", ["client"], indirect=True)
def test_client_does_not_prefetch_without_recall_counters(consumer, monkeypatch):
    monkeypatch.setattr("embedq.ipc.progress.tracker.open_recalls", lambda *_: None)
    consumer.start()
    assert consumer.most_leased == 1


@pytest.mark.parametrize("env", ["client"], indirect=True)
def test_host_does_not_prefetch_without_a_progress_table(env, consumer, monkeypatch, caplog):
    def disk_full(*_):
        raise OSError(errno.ENOSPC, "simulated")

    monkeypatch.setattr(ProgressTable, "persist", disk_full)
    with monkeypatch.context() as patch:
        patch.setattr(env, "backend", env.engine)
        consumer.start()
    assert consumer.most_leased == 1
    assert "simulated" in caplog.text


def test_concurrent_consumers_handle_each_message_once(consumer):
    consumer.start(concurrency=4)
    consumer.put(range(TOTAL, 1000))
    assert sorted(consumer.finish()) == list(range(1000))
    assert consumer.most_leased > 4


@pytest.mark.slow
def test_concurrent_recalls_neither_repeat_nor_lose_messages(env, consumer):
    consumer.start(concurrency=4)
    consumer.resume.set()
    first = consumer.put(range(TOTAL, 2000)) - TOTAL
    cancelled = []
    for _ in range(100):
        seqs = env.engine.cancel(env.queue, first + max(consumer.seen) + 2)
        cancelled += [seq - first for seq in seqs]
        env.engine.admin.stats()
    assert sorted(consumer.finish() + cancelled) == list(range(2000))
    assert consumer.attempts == {1}


TASK_FACTORIES = {"default": None, "custom": lambda loop, coro, **_: asyncio.Task(coro, loop=loop)}
if hasattr(asyncio, "eager_task_factory"):
    TASK_FACTORIES["eager"] = asyncio.eager_task_factory


@pytest.mark.parametrize("factory", TASK_FACTORIES)
def test_context_variables_do_not_reach_the_next_task(env, factory):
    variable = contextvars.ContextVar("variable", default=None)

    async def handle(number: int):
        asyncio.get_running_loop().set_task_factory(TASK_FACTORIES[factory])
        env.seen.append(variable.get())
        variable.set(number)

    env.put(*[b"1"] * TOTAL)
    env.consume(handle)
    env.until(env.drained)
    assert env.seen == [None] * TOTAL


@pytest.mark.parametrize(
    "options",
    [
        *({"prefetch": value} for value in (0, 513, True, "8")),
        {"prefetch": 2, "batch": 5},
        {"prefetch": 2, "rate": "5/s"},
    ],
)
def test_invalid_prefetch_is_refused(options):
    with pytest.raises(InvalidOption, match="prefetch"):
        make_spec(lambda _: None, queue="orders", **options)


#: Makes handlers in worker processes count as fast regardless of machine speed.
FAST = """from embedq.workers.claiming import prefetch
prefetch.PREFETCH_S = prefetch.HOLD_S = 1e6
"""
NUMBERS = """
numbers = broker.queue("numbers", int)

@numbers.consumer(pool="process")
def work(n: int, delivery: Delivery) -> None:
    note(n, delivery.attempt)
    if n == 50 and delivery.attempt == 1:
        (FOLDER / "leased").write_text(str(len(delivery.lease.group.leases)))
        {action}
"""


@pytest.mark.parametrize("name", ["SIGKILL", "SIGTERM"])
@pytest.mark.slow
def test_worker_exit_does_not_count_against_prefetched_messages(tmp_path, name):
    with App(tmp_path, NUMBERS.format(action=f"os.kill(os.getpid(), signal.{name})"), FAST) as app:
        app.put("numbers", *range(200))
        app.wait("numbers")
    handled = Counter((int(n), int(attempt)) for n, attempt in app.records())
    expected = [(n, 1) for n in range(200)]
    assert handled == Counter(expected if name == "SIGTERM" else [*expected, (50, 2)])
    assert int((tmp_path / "leased").read_text()) > 10
    assert len(app.events("worker_died")) == (name == "SIGKILL")


@pytest.mark.slow
def test_urgent_message_overtakes_in_a_worker_process(tmp_path):
    with App(tmp_path, NUMBERS.format(action="numbers.put(999, priority=9)"), FAST) as app:
        app.put("numbers", *range(200))
        app.wait("numbers")
    assert [int(n) for n, _ in app.records()] == [*range(51), 999, *range(51, 200)]
    assert int((tmp_path / "leased").read_text()) > 10


@pytest.mark.slow
def test_slow_call_in_a_worker_process_holds_only_its_own_message(tmp_path):
    source = NUMBERS.format(action='while not (FOLDER / "resume").exists(): time.sleep(0.01)')
    with App(tmp_path, source, FAST + "prefetch.HOLD_S = 0.2\n") as app:
        app.put("numbers", *range(200))
        (group,) = app.broker.backend.groups()
        until(lambda: group.acked == 50 and len(group.leases) == 1)
        (tmp_path / "resume").touch()


JOBS = """
@broker.job(name="text", pool="process")
def text(n: int) -> str:
    note(n)
    if n == 50 and not (FOLDER / "leased").exists():
        (FOLDER / "leased").write_text(str(len(broker.backend.held_leases)))
        os.kill(os.getpid(), signal.SIGKILL)
    return str(n) * (20_000 if n == 45 else 1)  # too large for the result file
"""


@pytest.mark.slow
def test_killed_worker_repeats_only_the_interrupted_job(tmp_path):
    app = App(tmp_path, JOBS, FAST)
    handles = [app.module.text.enqueue(n) for n in range(80)]
    with app:
        app.broker.join(60)
        results = [handle.result(0) for handle in handles]
    assert results == [str(n) * (20_000 if n == 45 else 1) for n in range(80)]
    assert Counter(int(n) for (n,) in app.records()) == Counter([*range(80), 50])
    assert int((tmp_path / "leased").read_text()) > 10
    assert not list(tmp_path.glob("*.ipc/*.results"))
