"""A timeline tracks exactly which range of due times is in memory."""

from __future__ import annotations

import pytest
from hypothesis import Phase, given, settings, strategies as st

from embedq.broker.claims.ready import START, Timeline


def bounded(limit: int = 2, *waiting: tuple[int, int]) -> Timeline:
    """Return a fully loaded timeline with the given messages."""
    timeline = Timeline(limit)
    timeline.loaded(timeline.request(), complete=True)
    for due, seq in waiting:
        assert timeline.covers(due, seq)
        timeline.add(due, seq)
    return timeline


def test_a_new_timeline_covers_nothing_and_must_be_loaded_at_once() -> None:
    timeline = Timeline(2)
    assert not timeline.covers(0, 0)
    assert timeline.needs_load(0)
    assert timeline.next_due() == 0
    assert timeline.request() == START


def test_messages_come_in_the_order_of_their_times_then_of_their_seqs() -> None:
    timeline = bounded(9, (20, 1), (10, 7), (10, 3), (30, 2))
    assert [timeline.pop_due(20) for _ in range(4)] == [3, 7, 1, None]
    assert timeline.next_due() == 30
    assert timeline.pop_due(29) is None
    assert timeline.pop_due(30) == 2
    assert timeline.next_due() is None


def test_latest_messages_are_evicted_at_twice_the_limit() -> None:
    timeline = bounded(2, (10, 1), (40, 4), (20, 2), (30, 3))
    assert timeline.complete
    assert timeline.add(25, 5) == [5, 3, 4]
    assert (timeline.after, timeline.complete) == ((20, 2), False)
    assert timeline.covers(20, 2)
    assert not timeline.covers(20, 3)


def test_evicted_messages_are_loaded_when_due() -> None:
    timeline = bounded(1, (10, 1), (20, 2), (30, 3))
    assert not timeline.needs_load(99)  # the heap is not empty
    assert timeline.pop_due(10) == 1
    assert not timeline.needs_load(9)
    assert timeline.needs_load(10)
    assert timeline.next_due() == 10
    timeline.loaded((20, 2), complete=False)
    assert not timeline.needs_load(19)
    timeline.loaded((30, 3), complete=True)
    assert not timeline.needs_load(99)


def test_an_unbounded_timeline_keeps_everything() -> None:
    timeline = Timeline(None)
    assert not timeline.needs_load(99)
    assert [far for seq in range(1000) for far in timeline.add(seq, seq)] == []
    assert timeline.covers(10**9, 1)


def test_load_stops_before_a_message_skipped_during_the_read() -> None:
    timeline = Timeline(9)
    timeline.request()
    timeline.note_skipped(30, 7)
    timeline.note_skipped(20, 5)
    timeline.note_skipped(25, 6)
    timeline.loaded((40, 4), complete=True)
    assert (timeline.after, timeline.complete) == ((20, 4), False)
    assert timeline.request() == (20, 4)
    timeline.loaded((40, 4), complete=True)
    assert timeline.complete


def test_message_skipped_beyond_the_chunk_leaves_the_timeline_incomplete() -> None:
    timeline = Timeline(9)
    timeline.request()
    timeline.note_skipped(50, 5)
    timeline.loaded((40, 4), complete=True)
    assert (timeline.after, timeline.complete) == ((40, 4), False)


def test_message_skipped_before_the_read_is_in_the_chunk() -> None:
    timeline = Timeline(9)
    timeline.note_skipped(20, 5)
    timeline.request()
    timeline.loaded((40, 4), complete=True)
    assert timeline.complete


def test_a_discarded_message_does_not_come() -> None:
    timeline = bounded(9, (10, 1), (10, 2), (20, 3))
    timeline.discard(1)
    timeline.discard(8)
    assert [timeline.pop_due(99) for _ in range(3)] == [2, 3, None]


Positions = st.lists(st.tuples(st.integers(0, 9), st.integers(1, 99)), unique_by=lambda p: p[1])


def simulate(
    kind: type[Timeline],
    stored: list[tuple[int, int]],
    added: list[tuple[int, int]],
    limit: int,
    chunk: int,
) -> None:
    """Read chunks during concurrent additions; every message must be delivered once."""
    added = [(due, seq + 100) for due, seq in added]
    everything = sorted([*stored, *added])
    store, timeline, delivered = sorted(stored), kind(limit), []
    now = 0
    while now < 12:
        if timeline.needs_load(now):
            after = timeline.request()
            found = [position for position in store if position > after]
            if added:  # stored during the read
                position = added.pop()
                store = sorted([*store, position])
                if timeline.covers(*position):
                    timeline.add(*position)
                else:
                    timeline.note_skipped(*position)
            last = found[:chunk][-1] if found else after
            timeline.loaded(last, complete=len(found) <= chunk)
            for position in found[:chunk]:
                if timeline.covers(*position):
                    timeline.add(*position)
        elif (seq := timeline.pop_due(now)) is not None:
            delivered.append(seq)
            assert seq > 100 or (now, seq) in stored  # the initial messages are on time
            store = [position for position in store if position[1] != seq]
        else:
            due = timeline.next_due()
            assert due is None or due > now
            now += 1
    left = {seq for _, seq in added}
    assert sorted([*delivered, *left]) == sorted(seq for _, seq in everything)
    assert len(timeline.heap) <= 2 * limit


drawn = given(stored=Positions, added=Positions, limit=st.integers(1, 4), chunk=st.integers(1, 3))


@drawn
@pytest.mark.slow
def test_nothing_is_lost_between_memory_and_store(stored, added, limit: int, chunk: int) -> None:
    simulate(Timeline, stored, added, limit, chunk)


class LossyTimeline(Timeline):
    """Ignores messages that are skipped during a read."""

    def note_skipped(self, due: int, seq: int) -> None:
        pass


def test_simulation_detects_a_lost_message() -> None:
    @settings(database=None, derandomize=True, phases=[Phase.generate])
    @drawn
    def forgotten(stored, added, limit: int, chunk: int) -> None:
        simulate(LossyTimeline, stored, added, limit, chunk)

    with pytest.raises(AssertionError):
        forgotten()
