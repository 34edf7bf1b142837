"""A pytest plugin that selects a release's tests, and applies the accepted differences.

It is copied beside those tests, where `tests` is their package.
"""

import tomllib
from collections import defaultdict

import pytest

SLOW_MARKS = ("slow", "reliability", "spark", "system")
#: The folders of consumers and listeners, whose slow tests run too.
SLOW_FOLDERS = ("tests/workers/", "tests/transports/", "tests/interop/")
#: The parameters with which a fixture uses PostgreSQL.
POSTGRES_PARAMETERS = {"storage": "postgres", "env": "postgres", "route": "database"}
#: These need the git history, or a program that the stage does not install.
UNAVAILABLE_FIXTURES = {"release_envs", "pgbouncer"}
#: These check that the release's own tests cover everything, so any addition would fail them.
COVERAGE_CHECKS = {"tests/cli/test_postgres.py::test_every_command_has_a_case"}
#: These cases depend on timing, and fail on the release's own code too if a thread is delayed.
#: The current suite runs a repaired version of each, with the same assertions.
REPAIRED_RACES = {
    (
        "tests/net/test_callback_errors.py"
        "::test_message_is_redelivered_if_the_deliver_callback_raises"
    ),
    (
        "tests/transports/tmq/test_disconnects.py"
        "::test_pull_just_before_a_disconnect_consumes_nothing[end of file]"
    ),
}
#: The number of test functions that each area must have in the selection.
MINIMUM_FUNCTIONS = {
    "tests/workers/": 85,
    "tests/interop/": 30,
    "tests/transports/mmqp/": 55,
    "tests/transports/phpmq/": 45,
    "tests/transports/sspq/": 30,
    "tests/transports/tmq/": 110,
    "tests/transports/zbus/": 130,
    "PostgreSQL": 130,
}
#: The tests that run the documentation's examples. The others in their folder check its text.
EXAMPLES = {
    "tests/docs/test_console.py::test_console_blocks_print_the_documented_output",
    "tests/docs/test_deployment_page.py::test_example_applications_handle_messages[fastapi]",
    "tests/docs/test_deployment_page.py::test_example_applications_handle_messages[wsgi]",
    "tests/docs/test_examples.py::test_example_prints_its_expected_output",
    "tests/docs/test_operations_page.py::test_service_stops_cleanly_on_sigterm",
    "tests/docs/test_pages.py::test_python_blocks_print_the_documented_output",
    "tests/docs/test_project_layout.py::test_the_documented_fastapi_test_passes",
    "tests/docs/test_project_layout.py::test_the_fastapi_application_runs_its_jobs",
    "tests/docs/test_project_layout.py::test_the_worker_runs_a_job_of_another_module",
    "tests/docs/test_recipes.py::test_a_waiting_order_is_charged_once",
    "tests/docs/test_tutorial.py::test_every_block_of_the_tutorial_works_in_order",
}


def function_of(item):
    return item.nodeid.partition("[")[0]


def names_of(item):
    return {item.nodeid, function_of(item)}


def has_mark(item, *names):
    return any(item.get_closest_marker(name) for name in names)


def uses_postgres(item):
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    return "postgres" in item.fixturenames or any(
        parameters.get(name) == value for name, value in POSTGRES_PARAMETERS.items()
    )


def select_cases(cases):
    """Return the cases of one function that run."""
    if function_of(cases[0]) in COVERAGE_CHECKS:
        return []
    if cases[0].nodeid.startswith("tests/docs/"):
        return [
            each for each in cases if names_of(each) & EXAMPLES and not has_mark(each, "system")
        ]
    selected = [each for each in cases if not has_mark(each, *SLOW_MARKS)]
    others = [
        each
        for each in cases
        if each not in selected and not has_mark(each, "reliability", "spark")
    ]
    if cases[0].nodeid.startswith(SLOW_FOLDERS):
        selected += [each for each in others if not has_mark(each, "system")][:2]
    return selected + [each for each in others if uses_postgres(each)][:1]


def select(items):
    functions = defaultdict(list)
    for item in items:
        is_available = UNAVAILABLE_FIXTURES.isdisjoint(item.fixturenames)
        if is_available and item.nodeid not in REPAIRED_RACES:
            functions[function_of(item)].append(item)
    return {case for cases in functions.values() for case in select_cases(cases)}


def check_areas(items):
    """Raise UsageError if too few tests of an area are selected."""
    problems = []
    for area, minimum in MINIMUM_FUNCTIONS.items():
        functions = {
            function_of(item)
            for item in items
            if (uses_postgres(item) if area == "PostgreSQL" else item.nodeid.startswith(area))
        }
        if len(functions) < minimum:
            problems.append(f"{area} has {len(functions)}, expected at least {minimum}")
    if problems:
        raise pytest.UsageError(
            f"too few test functions of the last release are selected: {'; '.join(problems)}. "
            "If a shared fixture uses an undocumented name, adapt it in "
            "tests/last_release/harness.py"
        )


def read_differences(config):
    differences = tomllib.loads((config.rootpath / "differences.toml").read_text("utf-8"))
    for name, reason in differences.items():
        if not (isinstance(reason, str) and reason.strip()):
            raise pytest.UsageError(
                f"differences.toml gives no reason for {name}; "
                "expected a string with the wrong result that the change corrects"
            )
    return differences


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    selected = select(items)
    config.hook.pytest_deselected(items=[item for item in items if item not in selected])
    items[:] = [item for item in items if item in selected]
    differences = read_differences(config)
    for item in items:
        for name in names_of(item) & differences.keys():
            item.add_marker(pytest.mark.xfail(reason=differences[name], strict=True))
    if config.args_source is pytest.Config.ArgsSource.ARGS:
        return
    check_areas(items)
    collected = {name for item in items for name in names_of(item)}
    missing = {*EXAMPLES, *differences} - collected
    if missing:
        raise pytest.UsageError(
            f"the last release has no selected test named {', '.join(sorted(missing))}; correct "
            "differences.toml, or EXAMPLES in selection.py, in tests/last_release"
        )
