"""The Spark consumer harness, without a JVM."""

from __future__ import annotations

import threading

import pytest

from embedq import Broker, Delivery, InvalidOption
from embedq.workers.calling.invocation import Invocation

pytestmark = pytest.mark.spark  # PySpark is imported


@pytest.fixture
def orders(tmp_path):
    with Broker(tmp_path / "q.db") as broker:
        yield broker.queue("orders")


def factory():
    raise AssertionError("the factory must not be called before there is a message")


def test_async_handlers_and_process_pools_are_rejected(orders):
    async def handle(body: int) -> None: ...

    with pytest.raises(InvalidOption, match="spark"):
        orders.consumer(spark=factory)(handle)
    with pytest.raises(InvalidOption, match="pool"):
        orders.consumer(spark=factory, pool="process")(lambda body: None)
    orders.consumer(spark=factory)(lambda body: None)
    with pytest.raises(InvalidOption, match=r"[Ss]park"):
        orders.broker.consumers.move_to_processes(2)


@pytest.mark.parametrize("place", ["last", "middle", "only", "named", "default"])
def test_session_is_passed_to_the_spark_parameter_in_any_position(place):
    from embedq.spark.consumers.harness import SparkHarness
    from embedq.workers.consumer.signature import read_signature

    def last(body: int, delivery: Delivery[int], spark) -> object:
        return body, delivery, spark

    def middle(body: int, spark: NoSuchName, delivery: Delivery[int]) -> object:  # type: ignore[name-defined]  # noqa: F821
        return body, delivery, spark

    def only(spark) -> object:
        return 1, "delivery", spark

    def named(body: int, delivery: Delivery[int], *, spark) -> object:
        return body, delivery, spark

    def default(body: int, delivery: Delivery[int], more: int = 5, spark=None) -> object:
        assert more == 5
        return body, delivery, spark

    harness = SparkHarness(factory)
    harness._local.session = "session"
    handler = {f.__name__: f for f in (last, middle, only, named, default)}[place]
    signature = read_signature(harness.adapt(handler))
    assert signature.call(1, "delivery") == (1, "delivery", "session")
    assert signature.type in (int, None)


def test_limiter_blocks_until_a_slot_is_free_or_the_run_is_cancelled():
    from embedq.spark.consumers.harness import ConcurrencyLimiter

    limiter = ConcurrencyLimiter()
    first, second, waiting, cancelled = [Invocation([], None) for _ in range(4)]
    cancelled.cancel("drain")
    assert limiter.enter(2, first)
    assert limiter.enter(2, second)
    assert not limiter.enter(2, cancelled)
    entered = threading.Event()

    def enter() -> None:
        if limiter.enter(2, waiting):
            entered.set()

    third = threading.Thread(target=enter)
    third.start()
    limiter.leave(first)
    assert entered.wait(60)
    third.join()


def test_abandoned_call_frees_its_slot_once():
    from embedq.spark.consumers.harness import ConcurrencyLimiter

    limiter = ConcurrencyLimiter()
    abandoned, second, third = [Invocation([], None) for _ in range(3)]
    for each in (second, third):
        each.cancel("drain")  # so that `enter` does not wait
    assert limiter.enter(1, abandoned)
    abandoned.take()
    assert limiter.enter(1, second)
    limiter.leave(abandoned)
    assert not limiter.enter(1, third)


def test_error_classification():
    from py4j.protocol import Py4JNetworkError
    from pyspark.errors import AnalysisException, PySparkTypeError, PythonException

    from embedq.spark.consumers.harness import is_permanent, is_session_lost

    network = Py4JNetworkError("Answer from Java side is empty")
    wrapped = RuntimeError("clean-up failed")
    wrapped.__context__ = network
    assert is_session_lost(network)
    assert is_session_lost(wrapped)
    assert is_session_lost(RuntimeError("Job 3 cancelled because SparkContext was shut down"))
    assert not is_session_lost(ConnectionRefusedError("the user's own database"))
    assert not is_session_lost(ValueError("x"))
    assert is_permanent(AnalysisException("no such table"))
    assert is_permanent(PySparkTypeError("x"))
    assert not is_permanent(PythonException("x"))
    assert not is_permanent(TypeError("x"))


def test_third_jvm_death_counts_as_a_failed_attempt(orders):
    from py4j.protocol import Py4JNetworkError

    from embedq.broker.dispositions import RELEASED, Nack
    from embedq.spark.consumers.harness import SparkHarness
    from embedq.workers.calling.runner import Runner
    from embedq.workers.consumer.spec_factory import make_spec

    errors: list[str] = []
    orders.broker.on("spark_lost", lambda notice: errors.append(str(notice.fields["error"])))
    orders.put_many([1, 2])
    killer, other = orders.get_many(2, 60)
    harness = SparkHarness(factory)
    engine, group = orders.broker.backend, killer.lease.group
    runner = Runner(engine, group, make_spec(lambda body: None, queue="orders", spark=factory))
    error = Py4JNetworkError("Answer from Java side is empty")

    def end(delivery: Delivery[int]) -> object:
        ((_, disposition),) = harness._on_jvm_death(
            runner, runner.new_invocation([delivery.lease]), error
        )
        return disposition

    assert end(killer) is RELEASED
    assert end(other) is RELEASED
    assert end(killer) is RELEASED
    assert isinstance(end(killer), Nack)
    assert end(killer) is RELEASED  # the count restarts
    orders.broker.stop()
    assert errors == ["py4j.protocol.Py4JNetworkError: Answer from Java side is empty"] * 5
