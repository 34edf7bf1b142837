"""The pytest fixtures of embedq.

pytest loads this package in every run. It defines no hooks, and imports embedq only when a test
requests a fixture.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from embedq.testing import Sandbox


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
