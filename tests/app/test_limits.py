"""Each field of `Limits` takes effect, or causes a warning."""

import dataclasses
import re
import subprocess
import sys
from pathlib import Path

import pytest

import embedq
from embedq import Broker, EmbedqError, RetryPolicy, current_job
from embedq.broker.host import open_engine
from embedq.limits import FIXED, LIMITS, MIB, RAISE_ONLY, Limits
from embedq.testing import Crash, Sandbox
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

DAY = 86_400


@pytest.fixture(params=["host", "client"])
def create(request, path):
    """Create a broker with limits. The host of a client has none, unless they are `shared`."""
    brokers = []

    def make(*, shared=False, **fields):
        if request.param == "client":
            limits = Limits(**fields) if shared else LIMITS
            brokers.append(Broker(path, limits=limits, durability="normal"))
            brokers[-1].queue("other").stats()
        brokers.append(Broker(path, limits=Limits(**fields), durability="normal"))
        return brokers[-1]

    yield make
    for broker in reversed(brokers):
        broker.stop()


def put(**options):
    return lambda broker: broker.queue("q").put(b"x", **options)


def job(broker, name="j"):
    return broker.job(lambda *_: None, name=name)


def enqueue(**options):
    return lambda broker: job(broker).using(**options).enqueue()


def enqueue_many(**options):
    return lambda broker: broker.jobs.enqueue_many([job(broker, "many").using(**options).call()])


def delivered(action):
    def call(broker):
        broker.queue("q").put(b"x")
        action(broker.queue("q").get(timeout=TIMEOUT_S))

    return call


#: A field, a stricter value, and calls that exceed it.
REFUSALS = [
    ("body_bytes", 50, [lambda b: b.queue("q").put(b"x" * 51, priority=1)]),
    ("batch_messages", 2, [lambda b: b.queue("q").put_many([b""] * 3)]),
    ("batch_bytes", 1000, [lambda b: b.queue("q").put_many([b"x" * 600] * 2)]),
]
IGNORED = [
    ("headers_count", 1, [put(headers={"a": "", "b": ""})]),
    ("header_bytes", 5, [put(headers={"a": "12345"})]),
    ("headers_bytes", 5, [put(headers={"a": "12", "b": "12"})]),
    (
        "name_bytes",
        40,
        [
            lambda b: b.queue("n" * 41),
            lambda b: b.queue("q").group("n" * 41),
            lambda b: b.queue("q").consumer(group="n" * 41)(lambda _: None),
            put(headers={"n" * 41: ""}),
        ],
    ),
    ("key_bytes", 2, [put(dedup_key="abc"), put(ordering_key="abc"), enqueue(unique_key="abc")]),
    (
        "priority_max",
        2,
        [
            put(priority=3),
            enqueue(priority=3),
            enqueue_many(priority=3),
            lambda b: b.schedule("@daily")(b.job(lambda: None, name="s", priority=3)),
        ],
    ),
    (
        "attempts_max",
        6,
        [
            put(max_attempts=7),
            lambda b: b.queue("a", max_attempts=7),
            lambda b: b.queue("a", retry=RetryPolicy(7)),
        ],
    ),
    (
        "delay_max_s",
        60,
        [
            delivered(lambda d: d.nack(delay=61)),
            put(delay=61),
            put(ttl=61),
            lambda b: b.queue("q").put(b"", at=b.backend.now_ms() / 1000 + DAY),
            enqueue_many(delay=61),
        ],
    ),
    ("lease_min_s", 5, [lambda b: b.queue("a", lease=4), delivered(lambda d: d.extend(4))]),
    ("lease_max_s", 60, [lambda b: b.queue("a", lease=61), delivered(lambda d: d.extend(61))]),
]
#: A field, a value, and the queue setting that it determines.
DEFAULTS = [
    ("max_crashes", 10, "max_crashes", 10),
    ("dedup_window_s", 5, "dedup_window_ms", 5_000),
    ("lease_default_s", 7, "lease_ms", 7_000),
]


@pytest.mark.slow
def test_every_field_is_read_from_the_limits_of_a_broker():
    files = Path(embedq.__file__).parent.rglob("*.py")
    source = "".join(each.read_text() for each in files)
    fields = {field.name for field in dataclasses.fields(Limits)}
    assert fields - set(re.findall(r"\b_?limits\.(\w+)", source)) <= set(FIXED)
    assert {case[0] for case in IGNORED} == {*FIXED, *RAISE_ONLY}
    # A field that is also read from the defaults needs a test of its behaviour in this module.
    tested = {case[0] for case in REFUSALS + IGNORED + DEFAULTS} | {"error_bytes", "attempts_kept"}
    # Commands have no broker.
    commands = {"busy_timeout_s", "disk_watermark_bytes", "signal_bytes", "wal_limit_bytes"}
    assert fields & set(re.findall(r"\bLIMITS\.(\w+)", source)) <= tested | commands


@pytest.mark.parametrize(("field", "value", "calls"), REFUSALS, ids=[c[0] for c in REFUSALS])
def test_stricter_limit_refuses_a_call(create, field, value, calls):
    broker = create(**{field: value})
    with Broker(":memory:") as unlimited:
        for call in calls:
            call(unlimited)
            with pytest.raises(EmbedqError) as caught:
                call(broker)
            assert caught.type in {embedq.LimitExceeded, embedq.InvalidName, embedq.InvalidOption}


@pytest.mark.parametrize(("field", "value", "calls"), IGNORED, ids=[c[0] for c in IGNORED])
def test_ignored_limit_warns_and_refuses_no_call(create, caplog, field, value, calls):
    broker = create(**{field: value})
    (warning,) = caplog.records
    assert f"Limits.{field} " in warning.getMessage()
    for call in calls:
        call(broker)


@pytest.mark.parametrize("create", ["client"], indirect=True)
def test_host_checks_the_puts_of_a_client(create):
    broker = create(header_bytes=MIB, headers_bytes=MIB)
    with pytest.raises(embedq.LimitExceeded):
        put(headers={"large": "x" * 200_000})(broker)


def test_unsupported_values_apply_to_no_process(create):
    broker = create(shared=True, priority_max=2, attempts_max=6, key_bytes=2, headers_count=1)
    put(priority=3, max_attempts=7, dedup_key="abc", headers={"a": "", "b": ""})(broker)


def test_unsupported_value_keeps_the_stored_queue_defaults(path):
    for limits in (Limits(max_crashes=10), Limits(key_bytes=2)):
        with Broker(path, limits=limits, durability="normal") as broker:
            assert broker.queue("q").policy.max_crashes == 10


def test_higher_limits_accept_a_put(create):
    fields = {"headers_count": 70, "header_bytes": MIB, "headers_bytes": MIB}
    queue = create(shared=True, delay_max_s=800 * DAY, **fields).queue("q")
    headers = {str(n): "" for n in range(69)} | {"large": "x" * 100_000}
    queue.put(b"", headers=headers, ttl=700 * DAY)
    queue.put(b"", delay=700 * DAY)
    delivery = queue.get(timeout=TIMEOUT_S)
    assert delivery.headers == headers
    delivery.nack(delay=400 * DAY)


def test_short_delay_limit_does_not_restrict_the_dedup_window(create):
    create(delay_max_s=1).queue("q").put(b"", dedup_key="a")


@pytest.mark.parametrize("limit", [200, 20_000])
@pytest.mark.parametrize("consumer", [False, True])
def test_error_bytes(create, limit, consumer):
    broker = create(shared=True, error_bytes=limit)
    broker.override(redact=["secret"])
    queue = broker.queue("q", max_attempts=1)
    queue.put(b"")

    def fail(_):
        raise ValueError("x" * 50_000)

    if consumer:
        queue.consumer(fail)
        broker.start()
    else:
        queue.get(timeout=TIMEOUT_S).nack(error="x" * 50_000)
    wait_until(queue.dead.list)
    assert limit - 50 < len(queue.dead.list()[0].attempts[-1].error.encode()) <= limit


def test_attempts_kept(create):
    queue = create(shared=True, attempts_kept=2).queue("q", max_attempts=4)
    queue.put(b"")
    for _ in range(4):
        queue.get(timeout=TIMEOUT_S).nack(delay=0)
    assert [each.attempt for each in queue.dead.list()[0].attempts] == [3, 4]


def settings(path, setting, **fields):
    with Broker(path, limits=Limits(**fields), durability="normal") as broker:
        names = broker.backend.admin.queues()
        return {name: getattr(broker.queue(name).policy, setting) for name in names}


@pytest.mark.parametrize(("field", "value", "setting", "stored"), DEFAULTS)
def test_default_applies_to_new_and_existing_queues(
    create, path, *, field, value, setting, stored
):
    with Broker(path, durability="normal") as before:
        before.queue("old", max_attempts=2).stats()
    broker = create(**{field: value})
    queues = [broker.queue("old"), broker.queue("new"), broker.queue("partial", retain="1h")]
    assert [getattr(queue.policy, setting) for queue in queues] == [stored] * 3
    assert queues[0].policy.max_attempts == 2


def test_own_setting_survives_every_change_of_the_default(path):
    with Broker(path, durability="normal") as broker:
        for name, options in {"a": {}, "b": {"max_crashes": 3}, "c": {"max_crashes": 7}}.items():
            broker.queue(name, **options).stats()
    for default in (7, 10, 3):
        assert settings(path, "max_crashes", max_crashes=default) == {"a": default, "b": 3, "c": 7}


def test_process_that_omits_a_default_keeps_the_stored_one(path):
    settings(path, "max_crashes", max_crashes=10)
    with Broker(path, limits=Limits(body_bytes=9), durability="normal") as broker:
        assert broker.queue("q").policy.max_crashes == 10


def test_lease_range_does_not_change_the_default_lease():
    with Broker(":memory:", limits=Limits(lease_max_s=10)) as broker:
        assert broker.queue("q").policy.lease_ms == 30_000


def test_engine_applies_defaults():
    with open_engine(":memory:", limits=Limits(max_crashes=10)) as engine:
        assert engine.queue("q").policy.max_crashes == 10


def test_defaults_in_the_sandbox():
    broker = Broker("app.db", limits=Limits(max_crashes=10, dedup_window_s=3600))

    @broker.job(retry=RetryPolicy(max_attempts=20))
    def crash():
        if current_job().attempt < 6:
            raise Crash

    with Sandbox() as sandbox:
        handle = crash.using(dedup_key="a").enqueue()
        sandbox.advance("50m")
        assert handle.status().state == "succeeded"
        assert crash.using(dedup_key="a").enqueue().id == handle.id
        sandbox.advance("11m")
        assert crash.using(dedup_key="a").enqueue().id != handle.id


WORKER_PROGRAM = """
import os
from embedq import Broker, RetryPolicy
from embedq.limits import Limits

broker = Broker("q.db", limits=Limits(max_crashes=1, batch_messages=2, headers_count=70))

@broker.job(pool="process", concurrency=1, retry=RetryPolicy(2, base=0))
def work(crash):
    if crash:
        os._exit(1)
    broker.queue("q").put(b"", headers={str(n): "" for n in range(70)})
    return len(broker.queue("q").get_many(3, timeout=60))

if __name__ == "__main__":
    with broker:
        assert work.enqueue(False).result(60) == 1
        handle = work.enqueue(True)
        broker.join(60)
        assert (handle.status().state, handle.status().attempts) == ("failed", 1)
"""


@pytest.mark.slow
def test_worker_process_applies_only_raised_limits(tmp_path):
    (tmp_path / "app.py").write_text(WORKER_PROGRAM)
    subprocess.run([sys.executable, "app.py"], cwd=tmp_path, check=True, timeout=3 * TIMEOUT_S)


@pytest.mark.slow
def test_sidecar_applies_limits(path):
    with Broker(path, sidecar=True, limits=Limits(max_crashes=10, attempts_kept=1)) as broker:
        queue = broker.queue("q", max_attempts=2)
        queue.put(b"")
        for _ in range(2):
            queue.get(timeout=TIMEOUT_S).nack(delay=0)
        assert (queue.policy.max_crashes, len(queue.dead.list()[0].attempts)) == (10, 1)


@pytest.mark.parametrize(
    ("field", "value", "used"),
    [
        ("max_crashes", 1000, 255),
        ("max_crashes", None, 3),
        ("lease_default_s", 0, 0.1),
        ("dedup_window_s", float("inf"), 365 * DAY),
    ],
)
def test_unsupported_value_is_replaced_with_a_warning(caplog, field, value, used):
    limits = Limits(**{field: value})
    with Broker(":memory:", limits=limits) as broker:
        assert (getattr(limits, field), len(caplog.records)) == (used, 1)
        broker.queue("q").put(b"")


def test_one_warning_lists_every_unsupported_value(caplog):
    values = {"name_bytes": 999, "headers_count": None, "delay_max_s": float("inf")}
    with Broker(":memory:", limits=Limits(body_bytes=9, max_crashes=-1, **values)) as broker:
        broker.queue("q").put(b"", headers={"a": ""}, delay=400 * DAY)
    (warning,) = caplog.records
    assert set(re.findall(r"Limits\.(\w+)", warning.getMessage())) == {"max_crashes", *values}
