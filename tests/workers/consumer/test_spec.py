"""Consumer option validation and registration."""

from datetime import timedelta

import pytest

from embedq.errors import DuplicateConsumer, InvalidName, InvalidOption
from embedq.policy import RetryPolicy
from embedq.workers.calling.batches import Batch
from embedq.workers.consumer.registry import Consumers
from embedq.workers.consumer.spec import ConsumerSpec
from embedq.workers.consumer.spec_factory import make_spec


def ship(order: int) -> None: ...


def audit(order: str) -> None: ...


def load(batch: Batch[int]) -> None: ...


async def async_handler(order: int) -> None: ...


def spec_for(function=ship, **options) -> ConsumerSpec:
    return make_spec(function, queue="orders", **options)


def test_defaults():
    spec = spec_for()
    assert (spec.group, spec.name, spec.pool_options.concurrency) == ("default", "ship", 1)
    assert (spec.options.timeout, spec.options.batch, spec.options.linger, spec.options.retry) == (
        None,
        None,
        0.0,
        None,
    )
    assert spec.body_type is int


def test_durations_become_seconds():
    spec = spec_for(load, timeout=timedelta(minutes=1), batch=5, linger="200ms")
    assert (spec.options.timeout, spec.options.linger) == (60.0, 0.2)


def test_queue_type_applies_to_an_unannotated_handler():
    assert spec_for(lambda order: order, type=float).body_type is float
    assert spec_for(type=float).body_type is int
    assert spec_for(lambda order: order, type=object).body_type is object


def test_unsupported_queue_type_is_refused():
    with pytest.raises(InvalidOption, match=r"'orders'.*complex") as caught:
        spec_for(lambda order: order, type=complex)
    assert caught.value.details == {"argument": "type"}
    assert spec_for(type=complex).body_type is int


@pytest.mark.parametrize(
    ("options", "argument"),
    [
        ({"concurrency": 0}, "concurrency"),
        ({"concurrency": True}, "concurrency"),
        ({"concurrency": 1001}, "concurrency"),
        ({"timeout": 0}, "timeout"),
        ({"timeout": "soon"}, "timeout"),
        ({"batch": 0}, "batch"),
        ({"linger": 1}, "linger"),
        ({"pool": "fibre"}, "pool"),
        ({"retry": 3}, "retry"),
        ({"compete": 1}, "compete"),
        ({"name": ""}, "name"),
    ],
)
def test_a_wrong_option_is_named(options: dict, argument: str):
    with pytest.raises(InvalidOption, match=argument) as caught:
        spec_for(**options)
    assert caught.value.hint


def test_async_handler_cannot_use_the_thread_pool():
    assert spec_for(pool="process").uses_processes
    assert spec_for(async_handler, pool="process").uses_processes
    assert not spec_for(pool="thread").uses_processes
    assert spec_for(pool="thread").pool_options.concurrency == 1
    with pytest.raises(InvalidOption, match="pool"):
        spec_for(async_handler, pool="thread")


@pytest.mark.parametrize(
    "options",
    [
        {"max_messages": 0},
        {"max_messages": True},
        {"max_rss": "lots"},
        {"max_rss": "1MB"},
        {"max_age": "0.5s"},
        {"concurrency": 257},
    ],
    ids=str,
)
def test_bounds_of_worker_processes_are_checked(options: dict):
    (name,) = options
    with pytest.raises(InvalidOption, match=name):
        spec_for(pool="process", **options)


def test_recycling_options_are_parsed():
    spec = spec_for(pool="process", max_messages=9, max_rss="1.5 GiB", max_age="1h")
    assert (
        spec.pool_options.max_messages,
        spec.pool_options.max_rss,
        spec.pool_options.max_age,
    ) == (9, 3 << 29, 3600.0)


def test_async_consumers_allow_higher_concurrency():
    assert spec_for(async_handler, concurrency=5000).pool_options.concurrency == 5000


@pytest.mark.parametrize("names", [{"queue": ""}, {"queue": "q", "group": "a\nb"}])
def test_names_are_checked(names: dict):
    with pytest.raises(InvalidName):
        make_spec(ship, **names)


def test_duplicate_consumer_error_names_both_handlers():
    consumers = Consumers()
    consumers.add(spec_for())
    with pytest.raises(DuplicateConsumer, match=r"ship.*test_spec\.py.*audit"):
        consumers.add(spec_for(audit))
    consumers.add(spec_for(audit, group="audit"))
    assert len(consumers) == 2


def test_both_consumers_must_set_compete():
    consumers = Consumers()
    consumers.add(spec_for())
    with pytest.raises(DuplicateConsumer) as caught:
        consumers.add(spec_for(audit, compete=True))
    assert "both" in str(caught.value)
    consumers.add(spec_for(compete=True))
    consumers.add(spec_for(audit, compete=True))
    assert [spec.name for spec in consumers] == ["ship", "audit"]


def test_registering_a_function_again_replaces_it():
    consumers = Consumers()
    consumers.add(spec_for())
    consumers.add(spec_for(concurrency=3))
    assert [spec.pool_options.concurrency for spec in consumers] == [3]


def test_a_module_run_again_replaces_its_functions():
    consumers = Consumers()
    for _ in range(2):
        space: dict = {"__name__": "app"}
        exec("def ship(order): ...", space)
        consumers.add(spec_for(space["ship"]))
    assert len(consumers) == 1


def test_functions_made_in_a_loop_are_different_ones():
    consumers = Consumers()
    first, second = [lambda order, n=n: n for n in range(2)]
    consumers.add(spec_for(first))
    with pytest.raises(DuplicateConsumer):
        consumers.add(spec_for(second))


def test_the_policy_of_the_consumer_is_kept():
    policy = RetryPolicy(max_attempts=2)
    assert spec_for(retry=policy).options.retry is policy


class Service:
    def handle(self, order): ...


def test_method_of_a_new_object_replaces_the_consumer_with_a_warning(caplog):
    consumers = Consumers()
    first, second = spec_for(Service().handle), spec_for(Service().handle)
    consumers.add(first)
    assert consumers.add(second) == [first]
    assert list(consumers) == [second]
    assert "compete=True" in caplog.text
