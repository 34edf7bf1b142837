"""A test runner that gives each test class its own queues under `--parallel`."""

import os
from typing import Any

from django.test import runner

from embedq.node.settings import TEST_DIRECTORY
from embedq.testing import temporary_databases
from embedq.workers.integrations import django_databases


def _run_subsuite(arguments: object) -> object:
    with temporary_databases():
        return runner.ParallelTestSuite.run_subsuite(arguments)


class _ParallelTestSuite(runner.ParallelTestSuite):  # type: ignore[misc]
    """Separates the queues of test processes, each of which has its own Django databases."""

    run_subsuite = _run_subsuite


class DiscoverRunner(runner.DiscoverRunner):  # type: ignore[misc]
    """Django's test runner, with new temporary databases for each parallel test class."""

    parallel_test_suite = _ParallelTestSuite

    def run_tests(self, *args: Any, **kwargs: Any) -> Any:  # noqa: ANN401
        """Run the tests and return the number of failures."""
        with temporary_databases():
            return super().run_tests(*args, **kwargs)

    def run_suite(self, *args: Any, **kwargs: Any) -> Any:  # noqa: ANN401
        """Run a suite, whose test databases exist by now."""
        if directory := os.environ.get(TEST_DIRECTORY):
            django_databases.save(directory)
        return super().run_suite(*args, **kwargs)
