"""The checker of the cluster tests reports repeated work that no interruption explains."""

import pytest

from tests.reliability.cluster.checker import Entry
from tests.reliability.cluster.repeats import Interruption, problems


def entry(at, machine, event, detail):
    """Return an entry of a run that started half a second earlier."""
    return Entry(at, machine, event, "thread", "1:charge", detail, at - 0.5)


def killed(machine, start, end):
    return Interruption(machine, start, end, died=True)


def frozen(machine, start, end):
    return Interruption(machine, start, end, died=False)


def found(entries, *interruptions):
    return [each.partition(":")[0] for each in problems(entries, interruptions)]


FIRST = entry(10, "a", "effect", "first")
FIRST_RETURNS = entry(11, "a", "returned", "first")
SECOND = [entry(20, "b", "effect", "second"), entry(21, "b", "returned", "second")]
REPEATED = ["step was repeated"]


def test_replayed_step_is_not_a_repetition():
    assert found([FIRST, FIRST_RETURNS, entry(20, "b", "returned", "first")]) == []


@pytest.mark.parametrize(
    ("interruptions", "expected"),
    [
        pytest.param([], REPEATED, id="no interruption"),
        pytest.param([killed("a", 12, 13)], [], id="its process died"),
        pytest.param([frozen("a", 12, 30)], [], id="its process froze"),
        pytest.param([killed("c", 12, 13)], REPEATED, id="another process died"),
        pytest.param([frozen("b", 12, 30)], REPEATED, id="the second process froze"),
        pytest.param([killed("a", 1, 2)], REPEATED, id="an earlier process died"),
        pytest.param([killed("a", 25, 26)], REPEATED, id="its process died too late"),
    ],
)
def test_only_an_interruption_of_the_discarded_execution_permits_another(interruptions, expected):
    assert found([FIRST, *SECOND], *interruptions) == expected


def test_one_death_permits_one_repetition():
    entries = [FIRST, entry(15, "a", "effect", "after the restart"), *SECOND]
    assert found(entries, killed("a", 12, 13)) == REPEATED


def test_step_that_has_returned_is_not_repeated_after_a_death():
    entries = [FIRST, FIRST_RETURNS, *SECOND]
    assert found(entries, killed("a", 12, 13)) == ["step returned different results", *REPEATED]
    assert found(entries[:-1], killed("b", 20, 22)) == REPEATED


def test_process_can_start_a_step_late_after_a_freeze():
    late = entry(30, "a", "effect", "late")._replace(started=10)
    assert found([*SECOND, late], frozen("a", 12, 31)) == []
    assert found([*SECOND, late]) == REPEATED


def test_finished_job_is_repeated_only_after_an_interruption():
    entries = [entry(10, "a", "ran", "id"), entry(20, "b", "ran", "id")]
    assert found(entries, killed("a", 12, 13)) == found(entries, frozen("b", 5, 22)) == []
    assert found(entries) == found(entries, killed("b", 22, 23)) == ["finished job was repeated"]


@pytest.mark.parametrize(
    ("error", "interruptions", "is_permitted"),
    [
        ("StaleLease", [frozen("a", 5, 12)], True),
        ("StaleLease", [frozen("b", 5, 12)], False),
        ("StaleLease", [], False),
        ("NoHost", [frozen("a", 5, 12)], False),
        ("StoreBusy", [], False),
    ],
)
def test_job_sees_only_the_loss_of_its_lease(error, interruptions, is_permitted):
    reported = found([entry(10, "a", "raised", f"{error}: message")], *interruptions)
    assert reported == ([] if is_permitted else ["job saw an error"])
