"""Starting, adding and monitoring consumers."""

import threading

from embedq.broker.host import open_engine
from embedq.clock import VirtualClock
from embedq.policy import RetryPolicy
from embedq.workers.consumer.spec_factory import make_spec
from embedq.workers.manager import ConsumerManager
from tests.workers.process_app import until


def test_a_consumer_may_be_added_while_the_others_run(env):
    manager = env.consume(lambda order: env.seen.append(("default", order)))
    late = make_spec(
        lambda order: env.seen.append(("audit", order)), queue="orders", group="audit"
    )
    manager.add(late)
    env.put(b"1")
    env.until(lambda: len(env.seen) == 2)
    assert sorted(env.seen) == [("audit", 1), ("default", 1)]
    assert env.count("consumer_registered") == 2


def test_a_consumer_added_before_the_start_waits_for_it(env):
    manager = ConsumerManager(env.backend)
    env.managers.append(manager)
    env.put(b"1")
    manager.add(make_spec(env.seen.append, queue="orders"))
    assert not manager.pools
    manager.start()
    manager.start()
    env.until(env.drained)
    assert env.seen == [1]
    assert len(manager.pools) == 1


def test_a_consumer_added_after_the_drain_does_not_start(env):
    manager = env.consume(env.seen.append)
    manager.drain(1)
    manager.add(make_spec(env.seen.append, queue="orders", group="audit"))
    assert len(manager.pools) == 1


def test_competing_consumers_share_the_messages(env):
    both = threading.Barrier(2)

    def first(order):
        both.wait(60)
        env.seen.append(("first", order))

    def second(order):
        both.wait(60)
        env.seen.append(("second", order))

    env.consume(first, compete=True)
    env.consume(second, compete=True)
    env.put(b"1", b"2")
    env.until(env.drained)
    assert sorted(name for name, _ in env.seen) == ["first", "second"]


def test_max_attempts_precedence_is_message_then_consumer_then_queue(env):
    from embedq.message import draft

    def handle(order):
        env.seen.append(order)
        raise ValueError

    env.consume(handle, retry=RetryPolicy(max_attempts=7, base=0, cap=0))
    env.put(b"0")
    env.engine.put_drafts(env.queue, [draft(b"1", kind=2, max_attempts=2)])
    env.until(lambda: len(env.dead()) == 2)
    assert (env.seen.count(0), env.seen.count(1)) == (7, 2)


def test_monitor_uses_the_broker_clock():
    clock = VirtualClock()
    release = threading.Event()
    started = threading.Event()

    def handle(order):
        started.set()
        release.wait(20)

    with open_engine(":memory:", clock=clock, maintenance=False) as engine:
        queue = engine.queue("orders")
        group = engine.group(queue)
        spec = make_spec(handle, queue="orders", timeout="1h", retry=RetryPolicy(base=60, cap=60))
        manager = ConsumerManager(engine, [spec])
        manager.start()
        engine.put(queue, b"0", 2)
        assert started.wait(20)
        manager.monitor.check_all()
        clock.advance(3599)
        manager.monitor.check_all()
        assert manager.stuck == 0
        clock.advance(1)
        manager.monitor.check_all()
        until(lambda: not group.leases and group.waiting == 1)  # The monitor thread may be first.
        assert manager.stuck == 1
        release.set()
        manager.stop()


def test_failing_check_does_not_skip_other_pools(env, caplog):
    class Broken:
        busy = False

        def check(self, now: float) -> None:
            raise RuntimeError("no")

    never = threading.Event()
    manager = env.consume(lambda order: never.wait(60), timeout=0.05)
    manager.monitor.add(Broken(), None)
    env.put(b"0")
    env.until(lambda: manager.stuck)
    never.set()
    env.until(lambda: "RuntimeError: no" in caplog.text)


def test_thread_pool_survives_an_internal_error(env, monkeypatch):
    monkeypatch.setattr("embedq.workers.calling.runner._INTERNAL_ERROR_DELAY_S", 0.1)
    left = [1]
    manager = env.consume(env.seen.append)
    run = manager.pools[0].runner.run

    def defect(under_way):
        if left[0]:
            left[0] -= 1
            raise RuntimeError("internal error")
        return run(under_way)

    monkeypatch.setattr(manager.pools[0].runner, "run", defect)
    env.put(b"0")
    env.until(lambda: env.seen == [0])
    env.until(env.drained)
    assert env.count("consumer_error") == 1
