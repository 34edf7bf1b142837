"""The selection of test cases within a total time budget."""

import random
from collections import Counter

import pytest

from tests import budgets
from tests.budgets import DEFAULT, SLOW, Case

TOO_LONG = DEFAULT.capacity + 1


def cases(name, *seconds, area="area", source="measured", marks=()):
    function = f"tests/{area}/test_it.py::test_{name}"
    return [Case(function, *each, source, frozenset(marks)) for each in enumerate(seconds)]


@pytest.fixture(scope="module")
def suite():
    """More cases than fit in any budget."""
    draw = random.Random(0)
    return [
        case
        for number in range(500)
        for case in cases(number, *(draw.randint(1, 40) / 10 for _ in range(6)), area=number % 7)
    ]


def test_tiers_fill_their_budgets_and_do_not_overlap(suite):
    default = budgets.default_tier(suite)
    slow = budgets.slow_tier(suite, default)
    assert DEFAULT.seconds - 3 < DEFAULT.estimate(default) <= DEFAULT.seconds
    assert SLOW.seconds - 3 < SLOW.estimate(slow) <= SLOW.seconds
    assert not default & slow
    assert {each.function for each in default | slow} == {each.function for each in suite}
    assert budgets.check(suite)[1] == []


def test_selection_does_not_depend_on_the_order_of_the_cases(suite):
    shuffled = random.Random(1).sample(suite, len(suite))
    assert budgets.default_tier(shuffled) == budgets.default_tier(suite)


def test_area_of_fast_tests_does_not_displace_one_of_slow_tests():
    suite = [
        case
        for area, seconds in {"fast": 1, "slow": 10}.items()
        for number in range(1000)
        for case in cases(number, seconds, area=area)
    ]
    counts = Counter(each.area for each in budgets.default_tier(suite))
    assert counts["fast"] == pytest.approx(10 * counts["slow"], abs=20)


def test_function_with_many_cases_does_not_displace_another():
    [other] = cases("other", 5)
    assert other in budgets.default_tier([*cases("many", *[1] * 1000), other])


def test_default_tier_keeps_essential_new_and_planted_fault_tests():
    kept = [
        *cases("essential", TOO_LONG, marks={"essential"}),
        *cases("new", 1, source="new"),
        *cases("planted_fault_is_found", 1),
    ]
    left_out = [
        *cases("ordinary", 1),
        *cases("planted_fault_is_found_late", budgets.PLANTED_SECONDS + 1),
        *cases("new_and_slow", 1, source="new", marks={"slow"}),
        *cases("planted_fault_in_nginx", 1, marks={"essential", "system"}),
    ]
    assert budgets.default_tier(kept + left_out) == set(kept)
    [problem] = budgets.check(kept + left_out)[1]
    assert "default tier" in problem


def test_skipped_case_does_not_stand_for_its_function():
    skipped, slower, faster = suite = cases(
        "it", 0, SLOW.capacity + 2, SLOW.capacity + 1, marks={"slow"}
    )
    assert budgets.default_tier(suite) == {skipped}
    assert budgets.slow_tier([skipped, slower, faster], {skipped}) == {faster}


def test_slow_tier_keeps_slow_and_new_functions_and_the_spark_cluster():
    spark = {"slow", "spark"}
    slow, slower = cases("slow", SLOW.capacity, SLOW.capacity + 1, marks={"slow"})
    kept = [
        slow,
        Case(f"{budgets.SPARK_CLUSTER}test_it", 0, 100, marks=frozenset(spark)),
        *cases("new", 1, source="new", marks=spark),
    ]
    left_out = [*cases("spark", 1, marks=spark), *cases("fast", 0.1, marks={"slow", "system"})]
    assert budgets.slow_tier([*kept, slower, *left_out], set()) == set(kept)
    [problem] = budgets.check([*kept, *left_out])[1]
    assert "slow tier" in problem


@pytest.mark.parametrize("excess", [0, 1])
def test_check_limits_the_functions_without_a_duration(excess):
    names = range(budgets.MAX_UNMEASURED + excess)
    suite = [case for name in names for case in cases(name, 0.01, 0.01, source="estimated")]
    assert ["--measure" in each for each in budgets.check(suite)[1]] == [True] * excess
