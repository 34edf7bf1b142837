"""Answers to puts, as they are kept with a session."""

from __future__ import annotations

from hypothesis import given, strategies as st

from embedq.storage import ops

NUMBERS = st.integers(0, (1 << 63) - 1)
ANSWERS = st.tuples(NUMBERS, NUMBERS) | st.tuples(st.lists(NUMBERS), st.lists(NUMBERS))


@given(st.dictionaries(NUMBERS, ANSWERS))
def test_put_results_round_trip(answers: dict[int, ops.PutResult]) -> None:
    assert ops.decode_put_results(ops.encode_put_results(answers.items())) == answers


@given(st.binary(max_size=40))
def test_damaged_put_results_do_not_raise(data: bytes) -> None:
    for first, second in ops.decode_put_results(data).values():
        assert type(first) is type(second)


def test_empty_or_inconsistent_put_results_are_ignored() -> None:
    assert ops.decode_put_results(None) == ops.decode_put_results(b"") == {}
    assert ops.decode_put_results(b"\x91\x93\x01\x02\x90") == {}  # half plain, half rows
