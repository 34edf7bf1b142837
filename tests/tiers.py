"""A pytest plugin that runs one tier of the tests and measures it. `tools/dev.py test` loads it.

The tiers `default`, `slow` and `remaining` together contain every test once. `fast` is for other
versions of Python and the dependencies. `unmeasured` has the tests without a recorded duration.
`tests/budgets.py` selects the tests, and `tests/durations.py` stores their durations.
"""

import os
import sys
import time
from collections import Counter, defaultdict
from statistics import mean

import pytest

from tests import budgets, durations

WINDOWS = sys.platform == "win32"
TIERS = ("default", "slow", "remaining", "fast", "unmeasured", "all")
SLOW_MARKS = ("slow", "reliability", "spark")
#: The assumed duration of a new test, without and with one of those marks.
NEW_SECONDS, NEW_SLOW_SECONDS = 0.04, 1.5
#: How much longer a test is assumed to take under Wine, until it is measured there.
WINE_FACTOR = 5
#: The options with which the user selects tests, which replace the selection of two tiers.
SELECTING_OPTIONS = ("keyword", "markexpr", "lf")


def pytest_addoption(parser):
    parser.addoption("--tier", choices=TIERS, default="all")
    parser.addoption(
        "--check-budgets", action="store_true", help="check the time budgets, and run no tests"
    )


def pytest_configure(config):
    tier = config.getoption("tier")
    has_selection = config.args_source is pytest.Config.ArgsSource.ARGS or any(
        config.getoption(name, None) for name in SELECTING_OPTIONS
    )
    is_replaced = has_selection and tier in {"default", "unmeasured"}
    selection = Selection(config, "all" if is_replaced else tier)
    config.pluginmanager.register(selection)
    if tier == "unmeasured":
        if any("[" in each.partition("::")[2] for each in config.args):
            raise pytest.UsageError("cannot measure a single case; name its function instead")
        config.pluginmanager.register(Recorder(config, selection, durations.RECORDED))
    elif tier in {"default", "slow", "remaining"} and not has_selection:
        config.pluginmanager.register(Recorder(config, selection, durations.MEASURED))


def function_of(nodeid):
    return nodeid.partition("[")[0]


def marks_of(item, index):
    """Return the marks that affect the selection. See `budgets.Case`."""
    marks = set()
    for mark in item.iter_markers():
        if mark.name in SLOW_MARKS:
            marks.add("slow")
        if mark.name in {"spark", "system"}:
            marks.add(mark.name)
        if mark.kwargs.get("reason") == "only on Windows":
            marks.add("windows")
    if mark := item.get_closest_marker("essential"):
        is_included = index < mark.kwargs.get("cases", index + 1)
        if is_included and (not WINDOWS or mark.kwargs.get("windows", True)):
            marks.add("essential")
    return frozenset(marks)


def look_up(recorded, count):
    """Return the duration and its source for each of the `count` cases of a function."""
    known = [each for each in recorded if each]
    fallback = (mean(known), "estimated") if known else (None, "new")
    if len(recorded) != count:
        return [fallback] * count
    return [fallback if each is None else (each, "measured") for each in recorded]


def cases_of(functions, root):
    """Return the item of each case, given the items of each function."""
    recorded = durations.read(root / durations.RECORDED / durations.FILE)
    wine = durations.read(root / durations.RECORDED / durations.WINDOWS_FILE) if WINDOWS else {}
    items = {}
    for name, group in functions.items():
        native = look_up(recorded.get(name, []), len(group))
        emulated = look_up(wine.get(name, []), len(group))
        for index, item in enumerate(group):
            marks, (seconds, source) = marks_of(item, index), native[index]
            if seconds is None:
                seconds = NEW_SLOW_SECONDS if "slow" in marks else NEW_SECONDS
            if WINDOWS:
                under_wine = emulated[index][0]
                seconds = seconds * WINE_FACTOR if under_wine is None else under_wine
            items[budgets.Case(name, index, seconds, source, marks)] = item
    return items


def select(tier, cases):
    if tier == "fast":
        return budgets.fast_tier(cases)
    if tier == "unmeasured":
        return {each for each in cases if each.source != "measured"}
    default = budgets.windows_tier(cases) if WINDOWS else budgets.default_tier(cases)
    if tier == "default":
        return default
    slow = budgets.slow_tier(cases, default)
    return slow if tier == "slow" else set(cases) - default - slow


class Selection:
    """Deselects the tests of other tiers, and reports them."""

    def __init__(self, config, tier):
        self.config = config
        self.tier = tier
        #: The items of each function, before any plugin has reordered or deselected them.
        self.functions = defaultdict(list)
        self.summary = []

    def pytest_itemcollected(self, item):
        self.functions[function_of(item.nodeid)].append(item)

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_modifyitems(self, config, items):
        if self.tier == "all":
            return
        cases = cases_of(self.functions, config.rootpath)
        selected = {cases[each] for each in select(self.tier, cases)}
        left_out = [each for each in items if each not in selected]
        items[:] = [each for each in items if each in selected]
        config.hook.pytest_deselected(items=left_out)
        if self.tier in {"default", "fast"}:
            self.summary = describe(left_out)
        getattr(config, "workeroutput", {})["left_out"] = self.summary

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session):
        if not self.config.getoption("check_budgets") or session.testsfailed:
            return
        if WINDOWS:
            pytest.exit("the budgets are not checked on Windows, which collects fewer tests", 0)
        lines, problems = budgets.check(cases_of(self.functions, self.config.rootpath))
        self.summary = []
        self.config.get_terminal_writer().line("\n".join(lines + problems))
        pytest.exit(f"{len(problems)} problems with the budgets", int(bool(problems)))

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node):
        self.summary = getattr(node, "workeroutput", {}).get("left_out", self.summary)

    def pytest_sessionfinish(self, session, exitstatus):
        may_be_empty = self.tier in {"remaining", "unmeasured"}
        if may_be_empty and exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK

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


def cores_per_worker(config):
    workers = getattr(config, "workerinput", {}).get("workercount", 1)
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    return min(1, cores / workers)


class Recorder:
    """Measures the wall time of each test, multiplied by its worker's share of a core.

    The durations of a run thus add up to its wall time on all cores. Unlike CPU time, this
    includes waiting, and the work of servers and JVMs.
    """

    def __init__(self, config, selection, folder):
        self.config = config
        self.functions = selection.functions
        self.file = (
            config.rootpath / folder / (durations.WINDOWS_FILE if WINDOWS else durations.FILE)
        )
        self.started = 0.0
        self.measured = {}
        self.incomplete, self.skipped = set(), set()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_logstart(self):
        self.started = time.perf_counter()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item, call):
        report = yield
        if call.when == "teardown":
            group = self.functions[function_of(item.nodeid)]
            seconds = (time.perf_counter() - self.started) * cores_per_worker(self.config)
            report.measurement = [group.index(item), len(group), seconds]
        return report

    def pytest_runtest_logreport(self, report):
        if report.skipped and "only on " in str(report.longrepr):
            self.skipped.add(report.nodeid)
        elif not report.passed and not hasattr(report, "wasxfail"):
            self.incomplete.add(report.nodeid)
        if hasattr(report, "measurement") and report.nodeid not in self.incomplete:
            index, count, seconds = report.measurement
            cases = self.measured.setdefault(function_of(report.nodeid), [None] * count)
            cases[index] = 0 if report.nodeid in self.skipped else seconds

    def pytest_sessionfinish(self):
        if self.measured and not hasattr(self.config, "workerinput"):
            durations.update(self.config.rootpath, self.file, self.measured)
