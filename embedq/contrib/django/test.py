"""A test runner that keeps `manage.py test` from writing to the project's queues."""

from typing import Any

from django.test import runner

from embedq.testing import temporary_databases


class DiscoverRunner(runner.DiscoverRunner):  # type: ignore[misc]
    """Django's test runner, with a temporary database for every broker. Set it as TEST_RUNNER."""

    def run_tests(self, *args: Any, **kwargs: Any) -> Any:  # noqa: ANN401
        """Run the tests and return the number of failures."""
        with temporary_databases():
            return super().run_tests(*args, **kwargs)
