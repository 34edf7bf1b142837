"""Tests share code through support modules and conftest.py, and never import a test module."""

import re

import pytest

from tests.checkout import ROOT

#: These search the text, so that they also find the imports of programs in strings.
FROM_IMPORT = re.compile(r"from (tests(?:\.\w+)*) import (\([^)]*\)|[\w, ]+)")
DOTTED_NAME = re.compile(r"tests(?:\.\w+)+")
#: A docstring can name the command with which a developer runs its own module.
OWN_COMMAND = "`python -m {}`"


def referenced_test_modules(source):
    """Return the test modules that some source code imports, patches or runs."""
    names = DOTTED_NAME.findall(source)
    for package, imported in FROM_IMPORT.findall(source):
        names += [f"{package}.{name}" for name in re.findall(r"\w+", imported)]
    matches = (re.match(r"tests(\.\w+)*?\.test_\w+", name) for name in names)
    return {match[0] for match in matches if match}


def test_no_file_imports_a_test_module():
    found = []
    for path in sorted([*(ROOT / "tests").rglob("*.py"), *(ROOT / "tools").rglob("*.py")]):
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
        source = path.read_text("utf-8").replace(OWN_COMMAND.format(module), "")
        found += [f"{module} uses {name}" for name in sorted(referenced_test_modules(source))]
    assert found == [], "move the shared code to a support module, or a fixture to conftest.py"


@pytest.mark.parametrize(
    "template",
    [
        "from {package}.{module} import helper",
        "from {package} import {module}",
        "from {package} import (\n    support,\n    {module} as other,\n)",
        "import {package}.{module}",
        'PROGRAM = "import sys; from {package} import support, {module}"',
        'command = [sys.executable, "-m", "{package}.{module}"]',
        'monkeypatch.setattr("{package}.{module}.LIMIT", 1)',
    ],
)
def test_planted_import_of_a_test_module_is_found(template):
    package, module = "tests.ipc.client", "test_engine"
    planted = template.format(package=package, module=module)
    assert referenced_test_modules(planted) == {f"{package}.{module}"}
    assert referenced_test_modules(template.format(package=package, module="support")) == set()
