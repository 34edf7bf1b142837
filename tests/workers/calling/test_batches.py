"""The Batch API."""

import pytest

from embedq.broker.dispositions import ACK, Disposition, Nack, Rejected
from embedq.decisions import Reject, Retry
from embedq.envelope.lifecycle import Reason
from embedq.errors import InvalidOption
from embedq.policy import RetryPolicy
from embedq.workers.calling.batches import Batch
from embedq.workers.outcomes import AttemptInfo, OutcomePolicy

POLICY = OutcomePolicy(RetryPolicy(jitter="none"))


def dispositions(batch: Batch, end: object = None, *, raised: bool = False) -> list[object]:
    case = AttemptInfo(1, 5, 0.0)

    def rest(_: int) -> Disposition:
        if raised:
            assert isinstance(end, BaseException)
            return POLICY.raised(end, case)
        return POLICY.returned(end, case)

    return list(batch.dispositions([case] * len(batch), POLICY, rest))


def test_a_batch_is_a_sequence_of_bodies():
    batch = Batch(["a", "b", "c"])
    assert (len(batch), batch[1], batch[-1], list(batch[1:])) == (3, "b", "c", ["b", "c"])
    assert list(batch) == ["a", "b", "c"]
    assert "b" in batch


def test_unmarked_messages_are_acked_on_return():
    batch = Batch([1, 2, 3, 4])
    batch.retry(1, "5s")
    batch.reject(2, "broken")
    first, second, third, fourth = dispositions(batch)
    assert first is fourth is ACK
    assert isinstance(second, Nack)
    assert second.delay_s == 5.0
    assert isinstance(third, Rejected)
    assert (third.reason, third.detail) == (Reason.REJECTED, "broken")


def test_explicit_acks_survive_an_exception():
    batch = Batch([1, 2, 3])
    batch.ack(0, 2)
    found = dispositions(batch, ValueError("x"), raised=True)
    assert found[0] is found[2] is ACK
    assert isinstance(found[1], Nack)


def test_fail_applies_the_retry_policy_to_one_message():
    batch = Batch([1, 2])
    batch.fail(0, ValueError("this one"))
    found = dispositions(batch)
    assert isinstance(found[0], Nack)
    assert found[0].error is not None
    assert found[0].error.message == "this one"
    assert found[1] is ACK


def test_batch_wide_decision_keeps_explicit_outcomes():
    batch = Batch([1, 2])
    batch.ack(0)
    assert isinstance(dispositions(batch, Retry(3))[1], Nack)
    found = dispositions(batch, Reject("all"), raised=True)
    assert found[0] is ACK
    assert isinstance(found[1], Rejected)


@pytest.mark.parametrize("index", [-1, 2, True, "0"])
def test_invalid_index_raises(index: object):
    with pytest.raises(IndexError, match="out of range"):
        Batch([1, 2]).ack(index)  # type: ignore[arg-type]


def call_method(batch: Batch, verb: str, value: object) -> None:
    getattr(batch, verb)(0, value)


@pytest.mark.parametrize(
    ("verb", "value", "expected"),
    [
        ("fail", "why", "error.*'why'"),
        ("fail", ValueError, "error.*ValueError"),
        ("retry", "soon", "delay.*'soon'"),
        ("retry", -1, "delay.*-1"),
        ("retry", "4000d", "delay.*'4000d'"),
        ("reject", None, "reason.*None"),
        ("reject", ValueError("no"), "reason.*ValueError"),
    ],
)
def test_invalid_argument_is_named(verb: str, value: object, expected: str):
    batch = Batch([1])
    with pytest.raises(InvalidOption, match=expected) as caught:
        call_method(batch, verb, value)
    assert caught.value.hint
    assert dispositions(batch) == [ACK]


def test_a_batch_made_by_hand_has_no_deliveries():
    with pytest.raises(InvalidOption, match="deliveries"):
        _ = Batch([1]).deliveries
