"""The time budgets of the test runs, and the selection of the cases that fit in them.

A case costs its recorded duration, in seconds of one core. A budget is the wall time on two cores.
"""

import re
from collections import defaultdict
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from itertools import accumulate

CORES = 2
#: Pays for shared fixtures, and for cases that were selected because they ran unusually fast once.
MARGIN = 1.1
#: The names of the tests that check a harness by planting a fault.
PLANTED = re.compile("plant|mutant|detect")
#: The default tier leaves those that take longer to the slow tier, unless they are essential.
PLANTED_SECONDS = 4
#: The check fails if more test functions than this lack a duration for some case.
MAX_UNMEASURED = 200


@dataclass(frozen=True)
class Budget:
    seconds: int
    #: The time for starting the workers, collecting the tests and waiting for the last worker.
    overhead: int

    @property
    def capacity(self):
        """The total duration of the cases that fit."""
        return (self.seconds - self.overhead) * CORES / MARGIN

    def estimate(self, cases):
        """Return the wall time of a run."""
        return self.overhead + total(cases) * MARGIN / CORES


#: In a fresh clone, collection also compiles every module.
DEFAULT = Budget(240, overhead=65)
FAST = Budget(180, overhead=30)
#: All of `.ci/run`, without installation.
CI_SECONDS = 20 * 60
#: Its stages static, macos, windows, newest and lowest.
SHORT_STAGES_SECONDS = 40 + 40 + 30 + 35 + 30
SLOW = Budget(CI_SECONDS - DEFAULT.seconds - SHORT_STAGES_SECONDS, overhead=35)
#: A function that is marked slow counts as slow if its fastest case takes longer than this.
SLOW_FUNCTION_SECONDS = 0.3
SPARK_CLUSTER = "tests/spark/test_cluster.py::"


@dataclass(frozen=True)
class Case:
    """One parameter set of a test function."""

    function: str
    index: int
    seconds: float
    #: "measured", "estimated" from other cases of the function, or "new".
    source: str = "measured"
    #: Some of "essential", "slow", "spark", "system" and "windows" (runs only there).
    marks: frozenset = frozenset()

    @property
    def area(self):
        return self.function.split("/")[1]


def total(cases):
    # Integers, so that the order of a set cannot change the result through rounding.
    return sum(round(each.seconds * 1e6) for each in cases) / 1e6


def by_function(cases):
    """Group the cases by function. Each list starts with the fastest case."""
    functions = defaultdict(list)
    for each in sorted(cases, key=lambda each: (each.function, each.seconds, each.index)):
        functions[each.function].append(each)
    return functions


def one_case_of_each(cases, selected):
    """Return the fastest case of each function that has none in `selected`."""
    # A case that takes no time is skipped on this platform, so it does not count.
    covered = {each.function for each in selected if each.seconds}
    functions = by_function(each for each in cases if each.seconds)
    return {group[0] for name, group in functions.items() if name not in covered}


def fill(required, candidates, budget):
    """Return `required` and as many candidates as fit in the budget.

    The areas take turns, so that each gets time in proportion to its number of functions. Within
    an area, the next case is the one that leaves its function with the lowest total duration.
    """
    pending, weights = defaultdict(list), defaultdict(int)
    for name, group in by_function(set(candidates) - required).items():
        totals = accumulate(each.seconds for each in group)
        pending[group[0].area] += [
            ((seconds, name, each.index), each)
            for seconds, each in zip(totals, group, strict=True)
        ]
        weights[group[0].area] += 1
    for entries in pending.values():
        entries.sort(reverse=True)
    turns = [(0.0, area) for area in pending]
    heapify(turns)
    selected, left = set(required), budget.capacity - total(required)
    while turns:
        used, area = heappop(turns)
        _, case = pending[area].pop()
        if case.seconds <= left:
            selected.add(case)
            left -= case.seconds
            used += case.seconds / weights[area]
        if pending[area]:
            heappush(turns, (used, area))
    return selected


def portable(cases):
    """Return the cases that need neither a system package nor a JVM."""
    return [each for each in cases if not each.marks & {"system", "spark"}]


def essential(cases):
    return {each for each in cases if "essential" in each.marks and "system" not in each.marks}


def new_and_fast(cases):
    return {each for each in cases if each.source == "new" and "slow" not in each.marks}


def default_required(cases):
    required = essential(cases) | new_and_fast(portable(cases))
    planted = [each for each in portable(cases) if PLANTED.search(each.function.split("::")[-1])]
    planted = [each for each in planted if each.seconds <= PLANTED_SECONDS]
    return required | one_case_of_each(planted, required)


def default_tier(cases):
    return fill(default_required(cases), portable(cases), DEFAULT)


def windows_tier(cases):
    """Replaces the default tier on Windows. It adds only the first case of a function."""
    required = essential(cases) | {each for each in portable(cases) if "windows" in each.marks}
    return fill(required, [each for each in portable(cases) if each.index == 0], DEFAULT)


def without_spark(cases):
    return {each for each in cases if "spark" not in each.marks}


def slow_required(cases, default):
    """Return a case of each slow or new function, and of the Spark cluster."""
    return {
        each
        for each in one_case_of_each(cases, default)
        if each.source == "new"
        or each.function.startswith(SPARK_CLUSTER)
        or (each.marks & {"slow", "spark"} == {"slow"} and each.seconds > SLOW_FUNCTION_SECONDS)
    }


def slow_tier(cases, default):
    """Return the cases that `.ci/run` adds to the default tier: first those of other functions."""
    others = without_spark(cases)
    selected = fill(slow_required(cases, default), one_case_of_each(others, default), SLOW)
    return fill(selected, others - default, SLOW)


def fast_tier(cases):
    return fill(set(), [each for each in cases if "slow" not in each.marks], FAST)


def check(cases):
    """Return a description of the budgets, and one of each problem."""
    default = default_tier(cases)
    slow = slow_tier(cases, default)
    lines, problems = [], []
    for name, budget, required, selected in (
        ("default", DEFAULT, default_required(cases), default),
        ("slow", SLOW, slow_required(cases, default), slow),
    ):
        lines.append(
            f"{name} tier: {len(selected)} of {len(cases)} cases, "
            f"{budget.estimate(selected):.0f} s (budget: {budget.seconds} s); "
            f"its {len(required)} required cases need {budget.estimate(required):.0f} s"
        )
        if budget.estimate(required) > budget.seconds:
            slowest = sorted(required, key=lambda each: (-each.seconds, each.function))[:5]
            problems.append(
                f"the required cases of the {name} tier need {budget.estimate(required):.0f} s; "
                f"expected at most {budget.seconds} s. Make some of them faster, such as:"
                + "".join(f"\n  {each.function} ({each.seconds:g} s)" for each in slowest)
            )
    seconds = DEFAULT.estimate(default) + SHORT_STAGES_SECONDS + SLOW.estimate(slow)
    lines.append(f".ci/run: {seconds / 60:.1f} minutes (budget: {CI_SECONDS // 60})")
    unmeasured = len({each.function for each in cases if each.source != "measured"})
    lines.append(f"{unmeasured} test functions lack durations")
    if unmeasured > MAX_UNMEASURED:
        problems.append(
            f"{unmeasured} test functions lack durations; expected at most {MAX_UNMEASURED}. "
            "Run: python3 tools/dev.py test --measure"
        )
    return lines, problems
