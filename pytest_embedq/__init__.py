"""The pytest fixtures of embedq.

pytest loads this package in every run. It imports embedq only when a test requests a fixture, and
its hooks act only after that or in Django's test environment.
"""

from __future__ import annotations

import sys
from collections.abc import Container, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from embedq import Broker
    from embedq.testing import Sandbox

#: `embedq.node.django_test_run` reads it, because this package must not import embedq in every
#: run.
_has_pytest_django = False
#: For each active fixture that several tests share, the brokers that preceded it.
_earlier_brokers: dict[object, Container[Broker]] = {}


def pytest_plugin_registered(plugin: object) -> None:
    """Record that pytest-django is active, before it starts Django."""
    global _has_pytest_django  # noqa: PLW0603
    if plugin is sys.modules.get("pytest_django.plugin"):
        _has_pytest_django = True


@pytest.hookimpl(tryfirst=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[object]) -> None:
    """Keep the fixtures of a Django test away from the real queues, and record earlier brokers."""
    _isolate_django_test(has_databases=False)
    if _may_share_brokers(fixturedef):
        from embedq.testing.discarded_brokers import known_brokers  # noqa: PLC0415

        _earlier_brokers[fixturedef] = known_brokers()


def pytest_fixture_post_finalizer(fixturedef: pytest.FixtureDef[object]) -> None:
    """Keep the brokers of a fixture that several tests shared out of later sandboxes."""
    if _may_share_brokers(fixturedef):
        from embedq.testing.discarded_brokers import record_end_of_fixture  # noqa: PLC0415

        record_end_of_fixture(_earlier_brokers.pop(fixturedef, ()))


def _may_share_brokers(fixturedef: pytest.FixtureDef[object]) -> bool:
    return fixturedef.scope != "function" and "embedq.testing" in sys.modules


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call() -> None:
    """Keep a Django test and its subprocesses away from the real queues."""
    _isolate_django_test(has_databases=True)


def _isolate_django_test(*, has_databases: bool) -> None:
    if "django.test.utils" in sys.modules and "embedq" in sys.modules:
        from embedq.testing.isolation import isolate_django_test  # noqa: PLC0415

        isolate_django_test(has_databases=has_databases)


@pytest.fixture
def embedq_sandbox() -> Iterator[Sandbox]:
    """Give every broker an empty database and virtual time; handlers run only on request."""
    from embedq.testing import Sandbox  # noqa: PLC0415

    with Sandbox() as sandbox:
        yield sandbox


@pytest.fixture
def embedq_tmp_databases() -> Iterator[Path]:
    """Give every broker an empty temporary database file, with real time and real pools."""
    from embedq.testing import temporary_databases  # noqa: PLC0415

    with temporary_databases() as directory:
        yield directory
