"""`linger` collects early retries and what a rate admits, and starts other old messages at once.

The consumers' clock is ahead by more than their `linger`, which exceeds every wait of a test.
"""

from contextlib import ExitStack

import pytest

from embedq import Broker, NoHost, RetryPolicy
from embedq.workers.claiming.linger import LingerRules
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

AGE_MS = 3_600_000


@pytest.fixture
def old_messages(monkeypatch):
    """Make messages seem an hour old when a consumer collects them."""
    for name in ("remaining_s", "must_stay_apart"):

        def later(*args, method=getattr(LingerRules, name)):  # noqa: B008
            return method(*args[:-1], args[-1] + AGE_MS)

        monkeypatch.setattr(LingerRules, name, later)
    monkeypatch.setattr("embedq.workers.consumer.options._LINGER_MAX_S", 600.0)


@pytest.fixture(params=["host", pytest.param("client", marks=pytest.mark.slow)])
def rows(request, location, old_messages):
    with ExitStack() as stack:
        broker = stack.enter_context(Broker(location, durability="normal"))
        if request.param == "client":
            broker = stack.enter_context(Broker(location, role="client"))
        yield broker.queue("rows", int)


def consume(rows, size, failures=0, **options):
    """Start a consumer whose first calls fail, and return the list of its batches."""
    batches = []

    @rows.consumer(batch=size, linger="10m", **options)
    def upload(values: list[int]):
        batches.append(sorted(values))
        if len(batches) <= failures:
            raise ConnectionError("unavailable")

    return batches


def put_for_attempt(rows, attempt, **options):
    rows.put(0, **options)
    for _ in range(1, attempt):
        rows.get(timeout=TIMEOUT_S).nack(delay=0)


@pytest.mark.parametrize("limit", [5, None])
def test_failed_batch_returns_whole(rows, limit):
    rows.put_many(range(30))
    batches = consume(rows, 30, failures=2, retry=RetryPolicy(limit, base="100ms"))
    rows.join(TIMEOUT_S)
    assert batches == [list(range(30))] * 3


@pytest.mark.parametrize(
    "limit", [{"rate": "1/5ms"}, {"rate_per_key": "1/5ms", "key_header": "k"}]
)
def test_batch_collects_what_a_rate_admits(rows, limit):
    rows.put_many(range(20), headers={"k": "a"})
    batches = consume(rows, 10, **limit)
    rows.join(TIMEOUT_S)
    assert batches == [list(range(10)), list(range(10, 20))]


@pytest.mark.parametrize(
    "limit", [{"rate": "2/50ms"}, {"rate_per_key": "2/50ms", "key_header": "k"}]
)
def test_batch_starts_when_a_rate_withholds_no_more_messages(rows, limit):
    rows.put_many(range(4), headers={"k": "a"})
    rows.put(4, delay="1d")
    batches = consume(rows, 10, **limit)
    assert wait_until(lambda: batches) == [[0, 1, 2, 3]]


@pytest.mark.parametrize("limit", [{"rate": "200/s"}, {"rate": "3/5m"}, {"rate_per_key": "3/5m"}])
def test_batch_does_not_wait_for_a_blocked_ordering_key(rows, limit):
    rows.put_many([7, 8], ordering_key="a")
    rows.get(timeout=TIMEOUT_S).nack(delay="1d")
    rows.put_many(range(3))
    batches = consume(rows, 10, **limit)
    assert wait_until(lambda: batches) == [[0, 1, 2]]


@pytest.mark.parametrize(
    "limit",
    [
        {"rate": "6/h"},
        {"rate_per_key": "6/h"},
        {"rate": "1/5ms", "rate_per_key": "6/h"},
        {"rate_per_key": "6/h", "key_header": "k", "fair": True},
    ],
)
def test_batch_starts_with_the_remainder_of_a_quota(rows, limit):
    rows.put_many(range(9))
    batches = consume(rows, 4, **limit)
    wait_until(lambda: len(batches) == 2)
    assert batches == [[0, 1, 2, 3], [4, 5]]


def test_batch_starts_when_its_queue_is_paused(rows):
    rows.put_many(range(2))
    batches = consume(rows, 10, rate="1/m")
    wait_until(lambda: rows.stats().groups[0].leased)
    rows.pause()
    assert wait_until(lambda: batches) == [[0]]


@pytest.mark.usefixtures("old_messages")
def test_backlog_starts_at_once_if_the_host_does_not_report_its_rates(broker, monkeypatch):
    def fail(*_):
        raise NoHost("the host is unavailable")

    monkeypatch.setattr(broker.backend.admin, "rate_delays", fail)
    rows = broker.queue("rows", int)
    rows.put_many(range(3))
    batches = consume(rows, 10, rate="2/m")
    assert wait_until(lambda: batches) == [[0, 1]]


def test_batch_starts_when_it_has_the_quota_of_a_long_period(rows):
    rows.put_many(range(4))
    batches = consume(rows, 10, rate="3/h")
    assert wait_until(lambda: batches) == [[0, 1, 2]]


@pytest.mark.parametrize(
    ("attempt", "message", "consumer"),
    [
        (1, {}, {}),
        (1, {}, {"rate": "200/s"}),
        (1, {"ordering_key": "a"}, {"rate": "200/s"}),
        (1, {"max_attempts": 1}, {"rate": "200/s"}),
        (1, {}, {"rate": "200/s", "retry": RetryPolicy(give_up_on=ValueError)}),
        (1, {}, {"rate": "200/s", "retry": RetryPolicy(retry_on=OSError)}),
        (1, {"ttl": "90m"}, {"rate": "200/s"}),
        (2, {}, {"rate": "1/h"}),
        (2, {"ordering_key": "a"}, {}),
        (2, {"headers": {"k": "a"}}, {"concurrency_per_key": 5, "key_header": "k"}),
        (2, {}, {"retry": RetryPolicy(None, max_age="90m")}),
        (2, {"max_attempts": 3}, {}),
        (4, {}, {}),
        (4, {}, {"retry": RetryPolicy(None)}),
    ],
)
def test_other_old_message_starts_at_once(rows, attempt, message, consumer):
    put_for_attempt(rows, attempt, **message)
    batches = consume(rows, 10, **consumer)
    assert wait_until(lambda: batches) == [[0]]


@pytest.mark.parametrize("limit", [{}, {"rate": "200/s"}])
def test_last_attempt_does_not_join_collected_retries(rows, limit):
    put_for_attempt(rows, 2)
    batches = consume(rows, 10, failures=1, retry=RetryPolicy(base="1h", jitter="none"), **limit)
    wait_until(lambda: rows.stats().groups[0].leased)
    rows.put(1, max_attempts=1)
    wait_until(lambda: any(1 in each for each in batches))
    assert batches == [[0], [1]]
