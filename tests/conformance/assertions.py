"""Imported first by every file that runs the suite: failed assertions then show their values."""

from pathlib import Path

import pytest

_NAMES = {path.stem for path in Path(__file__).parent.glob("*.py")} - {"assertions"}

pytest.register_assert_rewrite(*(f"tests.conformance.{name}" for name in sorted(_NAMES)))
