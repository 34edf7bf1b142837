"""Marks that limit an outbox test to one kind of application database."""

import pytest

only_sqlite = pytest.mark.parametrize("database", ["sqlite"], indirect=True)
only_postgresql = pytest.mark.parametrize(
    "database",
    [pytest.param("postgresql", marks=[pytest.mark.slow, pytest.mark.system])],
    indirect=True,
)
