"""A pytest plugin that selects a release's tests, and applies the accepted differences.

It is copied beside those tests, where `tests` is their package.
"""

import tomllib

import pytest

SLOW_MARKS = ("slow", "reliability", "spark", "system")
#: The tests that run the documentation's examples. The others in their folder check its text.
EXAMPLES = {
    "tests/docs/test_console.py::test_console_blocks_print_the_documented_output",
    "tests/docs/test_deployment_page.py::test_example_applications_handle_messages[fastapi]",
    "tests/docs/test_deployment_page.py::test_example_applications_handle_messages[wsgi]",
    "tests/docs/test_examples.py::test_example_prints_its_expected_output",
    "tests/docs/test_operations_page.py::test_service_stops_cleanly_on_sigterm",
    "tests/docs/test_pages.py::test_python_blocks_print_the_documented_output",
    "tests/docs/test_tutorial.py::test_every_block_of_the_tutorial_works_in_order",
}


def names_of(item):
    return {item.nodeid, item.nodeid.partition("[")[0]}


def is_selected(item):
    if item.nodeid.startswith("tests/docs/"):
        return bool(names_of(item) & EXAMPLES) and not item.get_closest_marker("system")
    return not any(item.get_closest_marker(name) for name in SLOW_MARKS)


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
    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item)])
    items[:] = filter(is_selected, items)
    differences = read_differences(config)
    for item in items:
        for name in names_of(item) & differences.keys():
            item.add_marker(pytest.mark.xfail(reason=differences[name], strict=True))
    collected = {name for item in items for name in names_of(item)}
    missing = {*EXAMPLES, *differences} - collected
    if missing and config.args_source is not pytest.Config.ArgsSource.ARGS:
        raise pytest.UsageError(
            f"the last release has no selected test named {', '.join(sorted(missing))}; correct "
            "differences.toml, or EXAMPLES in selection.py, in tests/last_release"
        )
