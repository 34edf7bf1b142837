"""Operation classes and the encoding of put results."""

from __future__ import annotations

import pytest

from embedq.storage import ops
from embedq.storage.ops import Cancel, Op, Redrive
from tests.conformance import oracle

KINDS = [
    kind
    for name, kind in vars(ops).items()
    if getattr(kind, "__name__", "") == name
    and isinstance(kind, type)
    and issubclass(kind, Op)
    and kind is not Op
]


@pytest.mark.parametrize("kind", KINDS)
def test_operation_has_no_instance_dict(kind: type[Op]) -> None:
    assert hasattr(kind, "__slots__")
    assert "__dict__" not in dir(kind)


@pytest.mark.parametrize("kind", KINDS)
def test_oracle_implements_every_operation(kind: type[Op]) -> None:
    assert oracle.apply.dispatch(kind) is not oracle.apply.dispatch(Op)


def test_operations_do_not_share_result_lists() -> None:
    first, second = Cancel(1, []), Cancel(1, [])
    first.removed.append(7)
    assert second.removed == []
    assert Redrive(1, [], [], 0).seqs is not Redrive(1, [], [], 0).seqs
