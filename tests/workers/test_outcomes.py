"""Mapping handler results and exceptions to dispositions."""

import pytest

from embedq.broker.dispositions import ACK, Nack, Rejected
from embedq.decisions import Reject, Retry
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.errors import InvalidPayload
from embedq.limits import LIMITS
from embedq.policy import RetryPolicy
from embedq.workers.outcomes import AttemptInfo, OutcomePolicy, describe_error

FIRST = AttemptInfo(attempt=1, max_attempts=5, age_s=0.0)
LAST = AttemptInfo(attempt=5, max_attempts=5, age_s=0.0)
ENDLESS = AttemptInfo(attempt=1000, max_attempts=0, age_s=1e9)


class Half:
    def random(self) -> float:
        return 0.5


def outcomes(**policy) -> OutcomePolicy:
    return OutcomePolicy(RetryPolicy(**policy), Half())


class Unprintable(Exception):
    def __str__(self) -> str:
        raise SystemExit(3)


@pytest.mark.parametrize("value", [None, 0, "text", b"", object(), ValueError("x"), [Retry()]])
def test_ordinary_return_value_acks(value: object):
    assert outcomes().returned(value, FIRST) is ACK


@pytest.mark.parametrize(
    "error", [ValueError("x"), SystemExit(1), KeyboardInterrupt(), Unprintable()]
)
def test_any_exception_nacks(error: BaseException):
    disposition = outcomes().raised(error, FIRST)
    assert isinstance(disposition, Nack)
    assert disposition.delay_s == 0.5
    assert disposition.error is not None
    assert type(error).__name__ in disposition.error.type


def test_failure_of_the_last_attempt_dead_letters():
    disposition = outcomes().raised(ValueError("x"), LAST)
    assert isinstance(disposition, Rejected)
    assert disposition.reason is Reason.MAX_ATTEMPTS
    assert isinstance(outcomes().raised(ValueError("x"), ENDLESS), Nack)


def test_delays_grow_with_the_attempts():
    attempts = [AttemptInfo(n, 0, 0.0) for n in range(1, 13)]
    found = [outcomes().raised(ValueError(), case) for case in attempts]
    delays = [disposition.delay_s for disposition in found if isinstance(disposition, Nack)]
    assert delays == [0.5 * min(600, 2**n) for n in range(12)]


def test_failure_past_max_age_dead_letters():
    old = AttemptInfo(attempt=2, max_attempts=5, age_s=61.0)
    disposition = outcomes(max_age="1m").raised(ValueError("x"), old)
    assert isinstance(disposition, Rejected)
    assert disposition.reason is Reason.AGE
    assert "61 seconds" in disposition.detail


def test_non_retryable_exception_dead_letters():
    disposition = outcomes(give_up_on=KeyError).raised(KeyError("k"), FIRST)
    assert isinstance(disposition, Rejected)
    assert (disposition.reason, disposition.error and disposition.error.type) == (
        Reason.REJECTED,
        "KeyError",
    )
    other = outcomes(retry_on=OSError).raised(KeyError("k"), FIRST)
    assert isinstance(other, Rejected)
    assert isinstance(outcomes(retry_on=OSError).raised(TimeoutError(), FIRST), Nack)


def test_retry_sets_the_delay_raised_or_returned():
    for disposition in (
        outcomes().raised(Retry("7s"), FIRST),
        outcomes().returned(Retry(7), FIRST),
    ):
        assert isinstance(disposition, Nack)
        assert disposition.delay_s == 7.0
    for disposition in (outcomes().raised(Retry(), FIRST), outcomes().returned(Retry, FIRST)):
        assert isinstance(disposition, Nack)
        assert disposition.delay_s == 0.5


def test_retry_does_not_go_beyond_the_attempts_or_the_age():
    assert isinstance(outcomes().raised(Retry(1), LAST), Rejected)
    assert isinstance(outcomes(max_age=1).raised(Retry(1), AttemptInfo(1, 5, 2.0)), Rejected)


@pytest.mark.parametrize("delay", ["soon", -1, float("nan"), 1e12, object()])
def test_invalid_retry_delay_falls_back_to_the_policy(delay: object):
    disposition = outcomes().raised(Retry(delay), FIRST)  # type: ignore[arg-type]
    assert isinstance(disposition, Nack)
    assert disposition.delay_s == 0.5
    assert disposition.error is not None
    assert "delay" in disposition.error.message


def test_reject_records_its_reason_and_cause():
    rejection = Reject("no such article")
    rejection.__cause__ = KeyError("sku")
    disposition = outcomes().raised(rejection, FIRST)
    assert isinstance(disposition, Rejected)
    assert (disposition.reason, disposition.detail) == (Reason.REJECTED, "no such article")
    assert disposition.error is not None
    assert disposition.error.type == "KeyError"
    returned = outcomes().returned(Reject("plainly"), FIRST)
    assert isinstance(returned, Rejected)
    assert returned.error is None


@pytest.mark.parametrize(
    "reason",
    [None, 3, Unprintable(), "x" * 50_000_000, "\ud800"],
    ids=range(5),
)
def test_reject_reason_is_converted_and_truncated(reason: object):
    disposition = outcomes().raised(Reject(reason), FIRST)  # type: ignore[arg-type]
    assert isinstance(disposition, Rejected)
    assert len(disposition.detail.encode()) <= 510


def test_huge_exception_is_truncated():
    info = describe_error(ValueError("x" * 50_000_000))
    assert len(info.encode()) <= LIMITS.error_bytes


def test_undecodable_body_is_not_retried():
    disposition = outcomes().undecodable(InvalidPayload("the body of 3 bytes is not Order"))
    assert isinstance(disposition, Rejected)
    assert (disposition.reason, disposition.detail) == (
        Reason.UNDECODABLE,
        "the body of 3 bytes is not Order",
    )


def test_timeout_has_outcome_timed_out():
    disposition = outcomes().timed_out(2.0, FIRST)
    assert isinstance(disposition, Nack)
    assert (disposition.outcome, disposition.error and disposition.error.type) == (
        Outcome.TIMED_OUT,
        "Timeout",
    )
    last = outcomes().timed_out(2.0, LAST)
    assert isinstance(last, Rejected)
    assert last.outcome is Outcome.TIMED_OUT


def test_jitter_spreads_retry_delays():
    drawn = OutcomePolicy(RetryPolicy(base="10s"))
    delays = []
    for _ in range(1000):
        disposition = drawn.raised(ValueError(), FIRST)
        assert isinstance(disposition, Nack)
        delays.append(disposition.delay_s)
    tenths = [sum(1 for d in delays if n <= d < n + 1) for n in range(10)]
    assert sum(tenths) == 1000
    assert min(tenths) > 40


def test_exception_group_of_decisions_counts_as_one_decision():
    group = ExceptionGroup("tasks", [Retry(3), ExceptionGroup("inner", [Reject("no")])])
    disposition = outcomes().raised(group, FIRST)
    assert isinstance(disposition, Rejected)
    assert disposition.detail == "no"
    again = outcomes().raised(ExceptionGroup("tasks", [Retry(3)]), FIRST)
    assert isinstance(again, Nack)
    assert again.delay_s == 3.0
    mixed = outcomes().raised(ExceptionGroup("tasks", [Reject("no"), ValueError()]), FIRST)
    assert isinstance(mixed, Nack)
    assert mixed.error is not None
    assert mixed.error.type == "ExceptionGroup"
