"""A pytest plugin that selects tests by their measured duration. `tools/dev.py test` loads it.

Each test function gets the same time budget. A function that exceeds it runs as many of its
parameter sets as fit, evenly spread, and possibly none. `durations.txt` has the measurements.

Of the default tests, Windows runs its own, and the first case of each other function that fits in
a budget under Wine.
"""

import os
import sys
import time
from collections import Counter, defaultdict
from pathlib import Path

import pytest

DURATIONS = Path("tests", "durations.txt")
WINDOWS_DURATIONS = Path("tests", "durations-windows.txt")
WINDOWS = sys.platform == "win32"
HEADER = "# Seconds per case. Update with: python3 tools/dev.py test --all --record-durations\n"
#: Seconds per test function.
BUDGETS = {"default": 0.5, "fast": 0.2}
WINDOWS_BUDGET = 0.2
#: Until it is measured, a test with one of these marks counts as exceeding every budget.
LONG_MARKS = ("slow", "reliability", "spark")
#: The options with which the user selects tests, which replace the default selection.
SELECTING_OPTIONS = ("keyword", "markexpr", "lf")


def pytest_addoption(parser):
    parser.addoption("--tier", choices=(*BUDGETS, "remaining", "all"), default="all")
    parser.addoption("--record-durations", action="store_true", help="update the durations")


def pytest_configure(config):
    config.pluginmanager.register(Selection(config))
    if config.getoption("record_durations"):
        config.pluginmanager.register(Recorder(config))


def function_of(nodeid):
    return nodeid.partition("[")[0]


def read_durations(file):
    lines = file.read_text().splitlines()
    rows = (line.split(" ") for line in lines if not line.startswith("#"))
    return {name: float(seconds) for name, seconds in rows}


def is_long(item):
    return any(item.get_closest_marker(name) for name in LONG_MARKS)


def select(items, durations, budget):
    """Return the items that fit in the budget of their function."""
    functions, selected = defaultdict(list), set()
    for item in items:
        if function_of(item.nodeid) in durations or not is_long(item):
            functions[function_of(item.nodeid)].append(item)
    for name, cases in functions.items():
        seconds = durations.get(name)
        count = min(len(cases), int(budget / seconds)) if seconds else len(cases)
        selected.update(cases[number * len(cases) // count] for number in range(count))
    return selected


def fast_tier(items, root):
    durations = read_durations(root / DURATIONS)
    return select([each for each in items if not is_long(each)], durations, BUDGETS["fast"])


def default_tier(items, root):
    portable = [each for each in items if not each.get_closest_marker("system")]
    essential, counts = set(), Counter()
    for each in portable:
        mark = each.get_closest_marker("essential")
        if mark and (not WINDOWS or mark.kwargs.get("windows", True)):
            name = function_of(each.nodeid)
            counts[name] += 1
            if counts[name] <= mark.kwargs.get("cases", len(portable)):
                essential.add(each)
    # Whichever Spark test runs first has to start a JVM, so their durations say little.
    others = [each for each in portable if not each.get_closest_marker("spark")]
    selected = select(others, read_durations(root / DURATIONS), BUDGETS["default"])
    if WINDOWS:
        selected = windows_subset([each for each in others if each in selected], root)
    return essential | selected


def windows_subset(items, root):
    first = {function_of(each.nodeid): each for each in reversed(items)}
    selected = select(first.values(), read_durations(root / WINDOWS_DURATIONS), WINDOWS_BUDGET)
    return selected | {
        each
        for each in items
        if any(mark.kwargs.get("reason") == "only on Windows" for mark in each.iter_markers())
    }


class Selection:
    """Deselects the tests of other tiers, and reports them."""

    def __init__(self, config):
        self.root = config.rootpath
        self.tier = config.getoption("tier")
        has_selection = config.args_source is pytest.Config.ArgsSource.ARGS or any(
            config.getoption(name, None) for name in SELECTING_OPTIONS
        )
        if self.tier == "default" and has_selection:
            self.tier = "all"
        self.summary = []

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_modifyitems(self, config, items):
        if self.tier == "all":
            return
        tier = fast_tier if self.tier == "fast" else default_tier
        selected = tier(items, self.root)
        if self.tier == "remaining":
            selected = set(items) - selected
        left_out = [each for each in items if each not in selected]
        items[:] = [each for each in items if each in selected]
        config.hook.pytest_deselected(items=left_out)
        if self.tier != "remaining":
            self.summary = describe(left_out)
        getattr(config, "workeroutput", {})["left_out"] = self.summary

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node):
        self.summary = getattr(node, "workeroutput", {}).get("left_out", self.summary)

    def pytest_terminal_summary(self, terminalreporter):
        if self.summary:
            terminalreporter.section("left out")
            for line in self.summary:
                terminalreporter.line(line)


def describe(left_out):
    areas = Counter(each.nodeid.split("/")[1] for each in left_out)
    system = sum(bool(each.get_closest_marker("system")) for each in left_out)
    return [
        f"{len(left_out) - system} slower tests, and {system} that need system packages:",
        ", ".join(f"{area} {count}" for area, count in sorted(areas.items())),
        "Run them too with: python3 tools/dev.py test --all",
    ]


class Recorder:
    """Measures each test: its wall time, or its CPU time with its subprocesses if that is more."""

    def __init__(self, config):
        self.config = config
        self.started = (0.0, 0.0)
        self.seconds = defaultdict(dict)
        self.long, self.incomplete = set(), set()

    @staticmethod
    def now():
        return time.perf_counter(), sum(os.times()[:4])

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_logstart(self):
        self.started = self.now()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item):
        report = yield
        report.cost = max(b - a for a, b in zip(self.started, self.now(), strict=True))
        report.is_long = is_long(item)
        return report

    def pytest_runtest_logreport(self, report):
        name = function_of(report.nodeid)
        if report.passed:
            self.seconds[name][report.nodeid] = report.cost
        else:
            self.incomplete.add(report.nodeid)
        if getattr(report, "is_long", False):
            self.long.add(name)

    def pytest_sessionfinish(self):
        if hasattr(self.config, "workerinput"):
            return
        root = self.config.rootpath
        file = root / (WINDOWS_DURATIONS if WINDOWS else DURATIONS)
        durations = read_durations(file)
        for name, cases in self.seconds.items():
            if costs := [cost for case, cost in cases.items() if case not in self.incomplete]:
                durations[name] = sum(costs) / len(costs)
                if sum(costs) <= min(BUDGETS.values()) and name not in self.long:
                    del durations[name]
        write_durations(root, file, durations)


def write_durations(root, file, durations):
    lines = [
        f"{name} {float(f'{seconds:.2g}'):g}\n"
        for name, seconds in sorted(durations.items())
        if exists(root, name)
    ]
    file.write_text(HEADER + "".join(lines), newline="\n")


def exists(root, name):
    """Return whether the file of a test function exists and, unless inherited, defines it."""
    path, *classes, function = name.split("::")
    file = root / path
    return file.exists() and (bool(classes) or function in file.read_text("utf-8"))
