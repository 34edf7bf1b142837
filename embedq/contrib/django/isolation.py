"""Stops and closes the brokers of Django's start-up when its test environment begins."""

from django.core import checks
from django.db.backends.signals import connection_created

from embedq.workers.integrations.django_databases import is_test_process


def watch_test_environment() -> None:
    """Register the callbacks. Idempotent."""
    # A test runner connects to create its databases, and runs the checks before the tests.
    connection_created.connect(_on_connection)
    checks.register(_on_checks)


def _on_connection(**_: object) -> None:
    _isolate_tests(has_databases=False)


def _on_checks(**_: object) -> list[object]:
    _isolate_tests(has_databases=True)
    return []


def _isolate_tests(*, has_databases: bool) -> None:
    if is_test_process():
        from embedq.testing.isolation import isolate_django_test  # noqa: PLC0415  # lazy import

        isolate_django_test(has_databases=has_databases)
