"""Operation classes and the encoding of put results."""

from __future__ import annotations

import pytest
from hypothesis import given, strategies as st

from embedq.storage import ops
from embedq.storage.ops import Cancel, Op, Redrive
from tests.conformance import oracle

KINDS = [
    kind
    for kind in vars(ops).values()
    if isinstance(kind, type) and issubclass(kind, Op) and kind is not Op
]
#: The oracle has no step history, failures, redaction rules, awaited sessions or `run_now`.
NOT_MODELLED = {ops.StartStep, ops.EndStep, ops.StopAwaiting, ops.DeleteFailures, ops.MakeDue}
NOT_MODELLED |= {ops.AddRedactionRules, ops.ClearRedactionRules}
#: It has no job signatures, which only searches read.
NOT_MODELLED |= {ops.SaveJobSignatures}
#: Workflows are tested in tests/jobs/workflows.
NOT_MODELLED |= {kind for kind in KINDS if kind.__module__ == ops.workflows.__name__}
#: It has no history of queues and jobs, and no imported dead letters.
NOT_MODELLED |= {ops.AddHistory, ops.AddDeadLetters}
#: It has no parents of sessions.
NOT_MODELLED |= {ops.UnlinkParent}
ORACLE_KINDS = [kind for kind in KINDS if kind not in NOT_MODELLED]


@pytest.mark.parametrize("kind", KINDS)
def test_operation_has_no_instance_dict(kind: type[Op]) -> None:
    assert hasattr(kind, "__slots__")
    assert "__dict__" not in dir(kind)


@pytest.mark.parametrize("kind", ORACLE_KINDS)
def test_oracle_implements_every_operation(kind: type[Op]) -> None:
    assert oracle.apply.dispatch(kind) is not oracle.apply.dispatch(Op)


def test_operations_do_not_share_result_lists() -> None:
    first, second = Cancel(1, []), Cancel(1, [])
    first.removed.append(7)
    assert second.removed == []
    assert Redrive(1, [], [], 0).seqs is not Redrive(1, [], [], 0).seqs


NUMBERS = st.integers(0, (1 << 63) - 1)
RESULTS = st.tuples(NUMBERS, NUMBERS) | st.tuples(st.lists(NUMBERS), st.lists(NUMBERS))


@pytest.mark.slow
@given(st.dictionaries(NUMBERS, RESULTS))
def test_put_results_round_trip(results: dict[int, ops.PutResult]) -> None:
    assert ops.decode_put_results(ops.encode_put_results(results.items())) == results


@pytest.mark.slow
@given(st.binary(max_size=40))
def test_damaged_put_results_do_not_raise(data: bytes) -> None:
    for first, second in ops.decode_put_results(data).values():
        assert type(first) is type(second)


def test_empty_or_inconsistent_put_results_are_ignored() -> None:
    assert ops.decode_put_results(None) == ops.decode_put_results(b"") == {}
    assert ops.decode_put_results(b"\x91\x93\x01\x02\x90") == {}  # half plain, half rows


@pytest.mark.parametrize("kind", KINDS)
def test_operation_implements_execute(kind: type[Op]) -> None:
    assert kind.execute is not Op.execute
