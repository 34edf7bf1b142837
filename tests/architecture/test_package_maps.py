"""The docstring of each large package lists its modules and subpackages by subject."""

import pkgutil
import re
from collections import Counter
from importlib import import_module

PACKAGES = ["embedq.app", "embedq.broker", "embedq.jobs", "embedq.storage", "embedq.workers"]


def map_errors(docstring, modules):
    listed = Counter(re.findall(r"`([^`]+)`", docstring.partition("Modules by subject:")[2]))
    return [
        *(f"{name} is not listed" for name in modules if name not in listed),
        *(f"{name} does not exist" for name in listed if name not in modules),
        *(f"{name} is listed more than once" for name, count in listed.items() if count > 1),
    ]


def test_each_map_lists_exactly_the_modules_of_its_package():
    errors = []
    for package in map(import_module, PACKAGES):
        modules = [module.name for module in pkgutil.iter_modules(package.__path__)]
        errors += [f"{package.__name__}.{error}" for error in map_errors(package.__doc__, modules)]
    assert errors == [], "update the docstring in the package's __init__.py"


def test_planted_errors_are_detected():
    docstring = "See `claim`.\n\nModules by subject:\n\n- Puts: `put`, `removed`,\n  `put`."
    assert map_errors(docstring, ["claim", "put"]) == [
        "claim is not listed",
        "removed does not exist",
        "put is listed more than once",
    ]
